"""Client logic for exact keys: builds requests, and makes retries safe.

Each write has a timestamped operation id, which a key's owners apply at most once. Requests also
tell the owners which writes have finished, so that they can forget those ids.

The id for a retry depends on how the write failed:

- Outcome unknown: the same id, or the write could be applied twice. Only idempotent writes, such as
  those of the deduplication API `first_seen`, may take a new one.
- Temporarily refused: a new id is safe only if the write was sent just once. The Python client
  keeps the id, because it may have sent the write to several coordinators.
- Refused because the id's timestamp is too old or too far ahead: a new id, with a corrected time.

See the rule known-outcomes in docs/internals/invariants.md.
"""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Any, NamedTuple

from dynamo_ray.core.client.ids import CLIENT_BYTES, ID_BYTES, SET_BACK_MS, IdGenerator
from dynamo_ray.core.messages.exact import MAX_AHEAD_MS, ClientExact, ExactDone, Kind
from dynamo_ray.core.messages.messages import TRANSIENT, Code, Failure, Refused

MAX_KEYS = 250  # in one request
# The failures after which a write may have been applied. With TOO_LONG, only its reply was lost.
OUTCOME_UNKNOWN = frozenset({Code.UNKNOWN, Code.TOO_LONG})


def may_retry(code: int, is_write: bool) -> bool:
    """Return whether a retry with a new operation id is safe and useful after error `code`."""
    return not is_write if code in OUTCOME_UNKNOWN else code in TRANSIENT


def is_id_refused(failure: Failure) -> bool:
    """Return whether a write failed because its operation id's timestamp was out of range."""
    return failure.code == Code.EXPIRED


def usable_ms_in(failure: Failure) -> int:
    """Return the timestamp that a key wants in place of a refused id's, or 0 if it names none."""
    is_timestamp = failure.required > MAX_AHEAD_MS  # and not the size of a quorum
    return failure.required if is_timestamp and is_id_refused(failure) else 0


def failures_of(reply: ExactDone | Refused, count: int) -> Sequence[Failure]:
    """Return the failed operations in `reply`. If it is a refusal, all `count` have failed."""
    if isinstance(reply, Refused):
        return [Failure(at, reply.code, 0, 0, reply.text) for at in range(count)]
    return reply.failures


class ExactWrite(NamedTuple):
    """A write to an exact key. core/messages/exact.py defines `kind` and `condition`."""

    key: bytes
    value: bytes | None
    kind: int
    condition: int | None = None
    ttl_ms: int = 0


def read_request(keys: Sequence[bytes], kind: int = Kind.GET) -> ClientExact:
    """Return a request to read exact keys: values (GET) or also metadata (INSPECT)."""
    count = len(keys)
    id_ = b"" if kind == Kind.GET else bytes(ID_BYTES)
    nothing = [None] * count
    return ClientExact(keys, [int(kind)] * count, nothing, nothing, [0] * count, [id_] * count)


class ExactClient:
    """Builds requests for writes of exact keys, each with a timestamped id for deduplication.

        begin ──ids──► request ──► on_reply ──► end
                          ▲───again───┘

    For writes that are sent only once, `start` does the first two steps, and `finish` the others.
    Owners may refuse an id after its `end`, so it must not be sent again.

    Owners refuse ids that are too old, so timestamps are adjusted to the cluster's time, as
    reported in replies. With `keeps_own_time` they follow the local clock instead, so that wrong
    clocks elsewhere cannot affect when this client's values expire.

    With `reports_ended`, requests tell owners which writes have finished, so that they can
    forget those ids early. Otherwise each id is kept until it expires, which suits keys that are
    rarely rewritten.
    """

    def __init__(
        self, client_id: bytes, *, keeps_own_time: bool = False, reports_ended: bool = True
    ) -> None:
        self._usual = IdGenerator(client_id)
        # Only `_corrected` learns the cluster's time. If `_usual` must not, the two need different
        # client ids, or the later timestamps of one would make the other's writes look finished.
        self._corrected = self._usual
        if keeps_own_time:
            self._corrected = IdGenerator(bytes(~byte & 0xFF for byte in client_id))
        self._keeps_own_time = keeps_own_time
        self._reports_ended = reports_ended
        self._wall_ms = 0  # at the last `on_time`

    @property
    def generator(self) -> IdGenerator:
        """The generator of operation ids, for callers that build their requests themselves."""
        assert not self._keeps_own_time
        return self._usual

    def on_time(self, wall_ms: int) -> None:
        """Switch to a new client id if the local clock, `wall_ms`, has jumped back.

        Operation ids contain timestamps, which must not decrease under one client id. Applies only
        if this client was configured to take those timestamps from the local clock.
        """
        if wall_ms < self._wall_ms - SET_BACK_MS and self._keeps_own_time:
            # One client's ids must not go back in time, so continue as another client.
            seed = self._usual.client + wall_ms.to_bytes(8, "big")
            self._usual = IdGenerator(blake2b(seed, digest_size=CLIENT_BYTES).digest())
        self._wall_ms = wall_ms

    def begin(self, count: int, wall_ms: int, is_corrected: bool = False) -> list[bytes]:
        """Return `count` new operation ids. Call `end(ids)` once the writes will not be resent.

        Each id contains a timestamp based on `wall_ms`. `is_corrected` adjusts it by the clock
        offset learned from replies, even in a client configured to trust its local clock.
        """
        return (self._corrected if is_corrected else self._usual).begin(wall_ms, count)

    def request(self, columns: Sequence[Sequence[Any]], again: bool = False) -> ClientExact:
        """Build a write request from the lists (keys, values, kinds, conditions, TTLs, ids).

        `again` marks a retry. It must be True if an owner may already have seen any of the ids.
        """
        keys, values, kinds, conditions, ttls_ms, ids = columns
        generator = self._generator_of(ids) if self._reports_ended else None
        settled_ms = 0 if generator is None else generator.settled_ms
        kinds = [*map(int, kinds)]
        return ClientExact(keys, kinds, values, conditions, ttls_ms, ids, settled_ms, again)

    def on_reply(self, reply: ExactDone, wall_ms: int, ids: Sequence[bytes] = ()) -> None:
        """Adjust the timestamps of future operation ids to the cluster's time in `reply`."""
        is_refused = bool(reply.failures) and any(map(is_id_refused, reply.failures))
        if not self._keeps_own_time:
            self._corrected.learn(reply.clock, wall_ms, is_refused)
        elif is_refused:
            # Only a refusal of its own ids may set a generator back, or they would look ended.
            self._corrected.learn(reply.clock, wall_ms, self._generator_of(ids) is self._corrected)

    def end(self, ids: Sequence[bytes]) -> None:
        """Mark writes as finished, never to be resent. `ids` must come from one `begin` call."""
        if (generator := self._generator_of(ids)) is not None:
            generator.end(ids)

    def start(
        self, writes: Sequence[ExactWrite], wall_ms: int, is_corrected: bool = False
    ) -> ClientExact:
        """Build a request that gives each write a new operation id. Pass its reply to `finish`.

        The caller must send it only once. With `is_corrected`, the ids are timestamped with the
        cluster's time even if this client normally uses its local clock.
        """
        ids = self.begin(len(writes), wall_ms, is_corrected)
        return self.request((*zip(*writes, strict=True), ids))

    def finish(self, ids: Sequence[bytes], reply: ExactDone | Refused, wall_ms: int) -> None:
        """End the writes that `start` began, and learn the cluster's time from their reply."""
        self.end(ids)
        if isinstance(reply, ExactDone):
            self.on_reply(reply, wall_ms, ids)

    def _generator_of(self, ids: Sequence[bytes]) -> IdGenerator | None:
        if not self._keeps_own_time:
            return self._usual
        for generator in (self._usual, self._corrected):
            if ids and generator.has_made(ids[0]):
                return generator
        return None  # `on_time` has replaced the generator of these ids
