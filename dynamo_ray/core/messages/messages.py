"""The requests and replies of puts and gets, as immutable data.

A message covers a list of keys and has parallel lists (columns), whose i-th entries belong to the
i-th key. A request's deadline, epoch and call number are sent in the frame around the message.

Some fields have further rules:

- A put's `ttls_ms` are encoded as in core/versions/expiry.py.
- `Mint.overwrites` and `Merge.overwrites` are also sent for a put with a TTL, whose flag in a Merge
  is false if it has a context. The report that a node then sends of the replaced versions may have
  at most `limits.batch_bytes`.
- `Minted.states` has each key's new version, and a clock of the versions that it replaces. For a
  recognised retry, it has the key's whole state. The client may then need other clocks, which
  `contexts` carries.
- `now_ms` is set if a version with an expiry is dated over a second before it. `PutDone.ages_ms` is
  the difference.
- `copied_ms` is set for 10 × `times.timeout_max_s` after the node has copied the partition. The
  node may not know a put that is older.
- If an exact key refuses an operation id with EXPIRED, `Failure.required` is a timestamp that the
  key accepts, or 0.
- Despite its name, a `Refused` with the code UNKNOWN may have had an effect.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from enum import IntEnum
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
# The text of a put that has missed its window, with EXPIRED, or UNKNOWN if it may have been minted
# before. Do not reword: clients compare it.
LAPSED = "no node has answered the write in time, because the cluster is slow"
NO_SPACE_CODES = frozenset({Code.NO_MEMORY, Code.READ_ONLY, Code.OVERLOADED})


@value
class Mint:
    """A request that a node apply a batch of puts, creating a new version for each.

    The lists have one entry per put. A None in `values` deletes the key. A None in `contexts` (the
    causal contexts) overwrites whatever the node holds. If the node is a fallback replica,
    `hint_for` names the owner that it replaces. `again` is True if another node may already have
    applied these puts. `overwrites` is True if a put has no context or has a TTL, and asks for the
    optional fields of the reply. Unless `digest_above` is 0, the reply omits a put's own value from
    a state of more bytes (core/versions/digests.py). `may_spare` lets a resent put without a
    context leave its work to a second put (core/versions/taking_effect.py).
    """

    KIND: ClassVar[int] = 10
    keys: Sequence[bytes]
    partitions: Sequence[int]
    values: Sequence[bytes | None]
    contexts: Sequence[bytes | None]
    put_ids: Sequence[bytes]
    ttls_ms: Sequence[int]
    hint_for: bytes = b""
    again: bool = False
    overwrites: bool = False
    digest_above: int = 0
    may_spare: bool = False


@value
class Merge:
    """A request that a node merge these states into its own copies of the keys.

    If `durable` is set, the node fsyncs them before it replies, whatever its durability level.
    `overwrites` flags the states of puts without a context, for which the node must report what
    else it holds. It is empty if there are none, unless a put has a TTL. `is_needed` says that a
    put lacks W copies without this hinted one, which may therefore use all the room for hints.
    With `digest_reports`, a report that is too long is a digest instead of a bare clock.
    """

    KIND: ClassVar[int] = 11
    keys: Sequence[bytes]
    partitions: Sequence[int]
    states: Sequence[bytes]
    hint_for: bytes = b""
    durable: bool = False
    overwrites: Sequence[bool] = ()
    is_needed: bool = False
    digest_reports: bool = False


@value
class Fetch:
    """A request for keys' states. Unless `digest_above` is 0, larger ones come as digests."""

    KIND: ClassVar[int] = 12
    keys: Sequence[bytes]
    partitions: Sequence[int]
    digest_above: int = 0


COLUMNS: dict[type, tuple[str, ...]] = {
    Mint: ("keys", "partitions", "values", "contexts", "put_ids", "ttls_ms"),
    Merge: ("keys", "partitions", "states", "overwrites"),
    Fetch: ("keys", "partitions"),
}


def with_rows(message: Any, columns: Iterable[str], rows: Sequence[int]) -> Any:
    given = {name: column for name in columns if (column := getattr(message, name))}
    return replace(message, **{name: [one[row] for row in rows] for name, one in given.items()})


@value
class Minted:
    """A node's reply to a write: each key's new version (`states`) and new causal context.

    Both are None for a key that the node refused, and `codes` gives the reason. The last three
    fields are as in Merged.
    """

    KIND: ClassVar[int] = 20
    states: Sequence[bytes | None]
    contexts: Sequence[bytes | None]  # empty if each context equals the clock of its delta
    codes: Sequence[int] = ()  # empty if all keys are OK
    doubted: bool = False
    now_ms: int = 0
    copied_ms: int = 0

    @property
    def clocks(self) -> Sequence[bytes | None]:
        return self.contexts or [clock_of(state or b"") for state in self.states]


@value
class Merged:
    """A node's acknowledgement that it has merged and persisted all states of a request.

    The fields are set only if the request `overwrites`. `doubted` says that this owner may have
    lost writes. `reports` has a pair (row, state) for each such put that has not replaced all that
    the node has seen. A state that would make the reply too long becomes its clock or digest.
    `now_ms` is the node's time, if a version seems old to it (core/versions/dates.py).
    For a resent put, `copied_ms` is the time since the node copied the keys, if that was recently.
    """

    KIND: ClassVar[int] = 21
    doubted: bool = False
    reports: Sequence[tuple[int, bytes]] = ()
    now_ms: int = 0
    copied_ms: int = 0  # only in reply to `digest_reports` or `may_spare`


@value
class Fetched:
    """A node's reply to a read: the state of each key, or None if the node lacks the key.

    `complete` is False if the node is a fallback replica or may have lost writes. The reply then
    does not count towards the read quorum.
    """

    KIND: ClassVar[int] = 22
    states: Sequence[bytes | None]
    complete: bool = True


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

    An entry of `contexts` is the causal context from an earlier get or put. It may also be None to
    overwrite the key, or b"" to add a sibling.
    """

    KIND: ClassVar[int] = 40
    keys: Sequence[bytes]
    values: Sequence[bytes | None]
    contexts: Sequence[bytes | None]
    put_ids: Sequence[bytes]
    ttls_ms: Sequence[int]
    options: RequestOptions = NO_OPTIONS

    def with_options(self, options: RequestOptions) -> ClientPut:
        """Return a copy with other options, in a tenth of the time of `dataclasses.replace`."""
        return ClientPut(self.keys, self.values, self.contexts, self.put_ids, self.ttls_ms, options)


@value
class ClientGet:
    KIND: ClassVar[int] = 41
    keys: Sequence[bytes]
    options: RequestOptions = NO_OPTIONS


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

    `unfinished` lists the puts without a context that have left a survivor. The client must make
    each again with its new context, which covers the survivors (core/client/second_puts.py).
    `ages_ms` is empty, or says how long ago each put's lifetime began, with 0 for most puts. The
    client must fail a put that is older than its call (core/client/misdated_puts.py).
    `degraded` lists the successful puts that fewer than W owners took.
    """

    KIND: ClassVar[int] = 50
    contexts: Sequence[bytes | None]
    failures: Sequence[Failure] = ()
    unfinished: Sequence[int] = ()
    ages_ms: Sequence[int] = ()
    degraded: Sequence[int] = ()

    @property
    def ages(self) -> Sequence[int]:
        return self.ages_ms or [0] * len(self.contexts)

    @property
    def flags(self) -> Sequence[bool]:
        return _flags(self.unfinished, len(self.contexts))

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
