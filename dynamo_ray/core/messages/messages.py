"""The requests and replies of puts and gets, as immutable data.

A message covers a list of keys and has parallel lists (columns), whose i-th entries belong to the
i-th key. A request's deadline, epoch and call number are sent in the frame around the message.

Some fields have further rules:

- A put's `ttls_ms` are encoded as in core/versions/expiry.py.
- A put id may be followed by the ticket of a put without a context (core/versions/tickets.py).
- `Minted.states` has each key's new version, and a clock of the versions that it replaces. For a
  recognised retry or an overtaken put, it has the key's whole state. The client then needs another
  clock, which `contexts` carries. An empty state means that an earlier row has the same one.
- `now_ms` is set if a version with an expiry is dated over a second before it. `PutDone.ages_ms` is
  the difference.
- If an exact key refuses an operation id with EXPIRED, `Failure.required` is a timestamp that the
  key accepts, or 0.
- Despite its name, a `Refused` with the code UNKNOWN may have had an effect.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from enum import IntEnum
from itertools import zip_longest
from typing import Any, ClassVar, NamedTuple

from dynamo_ray.core.messages.options import NO_OPTIONS, RequestOptions
from dynamo_ray.core.values import value
from dynamo_ray.core.versions.version import clock_of


class Code(IntEnum):
    OK = 0
    UNAVAILABLE = 1
    UNKNOWN = 2
    INVALID_CONTEXT = 3
    KEY_SIZE = 4
    VALUE_SIZE = 5
    TOO_MANY_SIBLINGS = 6
    OVERLOADED = 7
    EXPIRED = 8
    READ_ONLY = 9
    NOT_READY = 10
    OTHER_EPOCH = 11
    BAD_REQUEST = 12
    HINTS_FULL = 13
    FORBIDDEN = 14
    TOO_LONG = 15
    NO_MEMORY = 16


# Refusals that depend on the request alone, so earlier attempts were refused, too. After any other
# refusal, an earlier attempt may still have been applied.
ALWAYS_REFUSED = frozenset(
    {Code.INVALID_CONTEXT, Code.KEY_SIZE, Code.VALUE_SIZE, Code.BAD_REQUEST, Code.FORBIDDEN}
)
# Refusals because of load. Nothing was applied, and a retry may succeed a moment later.
BUSY = frozenset({Code.OVERLOADED, Code.EXPIRED})
# All refusals for which that holds. After OTHER_EPOCH, the sender first needs a newer view.
TRANSIENT = BUSY | {Code.NOT_READY, Code.OTHER_EPOCH}
NO_SPACE_CODES = frozenset({Code.NO_MEMORY, Code.READ_ONLY, Code.OVERLOADED})


@value
class Mint:
    """A request that a node apply a batch of puts, creating a new version for each.

    The lists have one entry per put. A None in `values` deletes the key. If the node is a fallback
    replica, `hint_for` names the owner that it replaces. `again` is True if another node may
    already have applied these puts. Unless `digest_above` is 0, the reply omits a put's own value
    from a state of more bytes (core/versions/digests.py).
    """

    KIND: ClassVar[int] = 10
    keys: Sequence[bytes]
    partitions: Sequence[int]
    values: Sequence[bytes | None]
    contexts: Sequence[bytes]
    put_ids: Sequence[bytes]
    ttls_ms: Sequence[int]
    hint_for: bytes = b""
    again: bool = False
    digest_above: int = 0


@value
class Merge:
    """A request that a node merge these states into its own copies of the keys.

    If `durable` is set, the node fsyncs them before it replies, whatever its durability level.
    `has_ttl` says that they are those of new puts, one of which has a TTL. `is_needed` says that a
    put lacks W copies without this hinted one, which may therefore use all the room for hints.
    """

    KIND: ClassVar[int] = 11
    keys: Sequence[bytes]
    partitions: Sequence[int]
    states: Sequence[bytes]
    hint_for: bytes = b""
    durable: bool = False
    has_ttl: bool = False
    is_needed: bool = False


@value
class Fetch:
    """A request for keys' states. Unless `digest_above` is 0, larger ones come as digests.

    With `only_clocks`, it asks for the states' clocks, and for tickets.
    """

    KIND: ClassVar[int] = 12
    keys: Sequence[bytes]
    partitions: Sequence[int]
    digest_above: int = 0
    only_clocks: bool = False


COLUMNS: dict[type, tuple[str, ...]] = {
    Mint: ("keys", "partitions", "values", "contexts", "put_ids", "ttls_ms"),
    Merge: ("keys", "partitions", "states"),
    Fetch: ("keys", "partitions"),
}


def with_rows(message: Any, columns: Iterable[str], rows: Sequence[int]) -> Any:
    given = {name: column for name in columns if (column := getattr(message, name))}
    return replace(message, **{name: [one[row] for row in rows] for name, one in given.items()})


@value
class Minted:
    """A node's reply to a write: each key's new version (`states`) and new causal context.

    Both are None for a key that the node refused, and `codes` gives the reason. `now_ms` is as in
    Merged.
    """

    KIND: ClassVar[int] = 20
    states: Sequence[bytes | None]
    contexts: Sequence[bytes | None]  # None for the clock of the state; empty if all are None
    codes: Sequence[int] = ()  # empty if all keys are OK
    now_ms: int = 0

    @property
    def clocks(self) -> Sequence[bytes | None]:
        pairs = zip_longest(self.contexts, self.states)
        return [context or (state and clock_of(state)) for context, state in pairs]


@value
class Merged:
    """A node's acknowledgement that it has merged and persisted all states of a request.

    If the request `has_ttl` and a version seems old to the node, `now_ms` is the node's time
    (core/versions/dates.py).
    """

    KIND: ClassVar[int] = 21
    now_ms: int = 0


@value
class Fetched:
    """A node's reply to a read: the state of each key, or None if the node lacks the key.

    `complete` is False if the node is a fallback replica or may have lost writes. The reply then
    does not count towards the read quorum. In a reply with clocks, `ticket` is the first key's, and
    the others follow it. It is empty if the node cannot issue any.
    """

    KIND: ClassVar[int] = 22
    states: Sequence[bytes | None]
    complete: bool = True
    ticket: bytes = b""


@value
class Frames:
    """A batch of replies that the C fast path has already serialized.

    `calls` holds the requests' ids, so that errors can be sent instead if logging the writes fails.
    """

    frames: bytes
    calls: Sequence[int] = ()


@value
class Refused:
    """The reply to a request that was refused without effect, with a code and an error message."""

    KIND: ClassVar[int] = 23
    code: int
    text: str = ""


@value
class AllRefused:
    """The error reply for several requests (with ids `calls`) whose writes could not be logged."""

    calls: Sequence[int]
    refused: Refused


@value
class ClientPut:
    """A client's batch of puts and deletes, as lists with one entry per key.

    An entry of `contexts` is the causal context from an earlier read or put, or b"" to add a
    sibling.
    """

    KIND: ClassVar[int] = 40
    keys: Sequence[bytes]
    values: Sequence[bytes | None]
    contexts: Sequence[bytes]
    put_ids: Sequence[bytes]
    ttls_ms: Sequence[int]
    options: RequestOptions = NO_OPTIONS


@value
class ClientGet:
    KIND: ClassVar[int] = 41
    keys: Sequence[bytes]
    options: RequestOptions = NO_OPTIONS


@value
class ClientClocks(ClientGet):
    """A client's read of the contexts for puts whose callers have given none.

    Its quorum is that of the puts. The reply is a GetDone, whose `states` are the tickets or None,
    and whose `macs` are the whole contexts (core/coordination/clock_read.py).
    """

    KIND: ClassVar[int] = 49


class Failure(NamedTuple):
    """The failure of the key at `index` of a request.

    For a missed quorum, `required` and `received` are numbers of replies. For a key or value that
    is too large, they are the allowed and the actual size in bytes.
    """

    index: int  # type: ignore[assignment]  # harmlessly shadows tuple.index
    code: int
    required: int
    received: int
    text: str = ""


@value
class PutDone:
    """The reply to a client's puts, with each key's new context (None if its put failed).

    `ages_ms` is empty, or says how long ago each put's lifetime began, with 0 for most puts. The
    client must fail a put that is older than its call (core/client/misdated_puts.py).
    `degraded` lists the successful puts that fewer than W owners took.
    """

    KIND: ClassVar[int] = 50
    contexts: Sequence[bytes | None]
    failures: Sequence[Failure] = ()
    ages_ms: Sequence[int] = ()
    degraded: Sequence[int] = ()

    @property
    def ages(self) -> Sequence[int]:
        return self.ages_ms or [0] * len(self.contexts)

    @property
    def degraded_flags(self) -> Sequence[bool]:
        return _flags(self.degraded, len(self.contexts))


@value
class GetDone:
    """The reply to a client's gets: each key's state, or None if it is absent or the get failed.

    `macs` holds a MAC for each key's causal context, so that clients cannot forge contexts.
    `degraded` flags keys that missed the read quorum, as a list of indexes or one bool for all.
    """

    KIND: ClassVar[int] = 51
    states: Sequence[bytes | None]
    macs: Sequence[bytes]
    degraded: bool | Sequence[int] = False
    failures: Sequence[Failure] = ()

    @property
    def flags(self) -> Sequence[bool]:
        rows, count = self.degraded, len(self.states)
        if isinstance(rows, bool):
            return [rows] * count
        return _flags(rows, count)


def _flags(rows: Iterable[int], count: int) -> list[bool]:
    return list(map(set(rows).__contains__, range(count)))


def degraded_of(flags: Sequence[bool]) -> bool | list[int]:
    rows = [row for row, flag in enumerate(flags) if flag]
    return rows if 0 < len(rows) < len(flags) else bool(rows)


@value
class ClientTraced:
    """Wraps a client's request, given as its `kind` and `fields`, to ask for a trace of it."""

    KIND: ClassVar[int] = 52
    kind: int
    fields: Sequence[Any]


@value
class Traced:
    """Wraps the reply to a traced request, and adds the trace as JSON in `steps`."""

    KIND: ClassVar[int] = 53
    kind: int
    fields: Sequence[Any]
    steps: str
