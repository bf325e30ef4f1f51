"""Verifies the log that stores a deduplication set, so that corruption causes no wrong answer.

The log lists the keys seen so far. The coordinator uses it to answer whether a key is new:

    read the checksum ─► load the log, and compare ─► append ─► store the new checksum ─► answer

A log alone cannot show that it was truncated or altered. So the coordinator delays each answer
until a separately stored checksum covers the entries that the answer depends on. The next append
may run meanwhile. See the rule checksummed-sets in docs/internals/invariants.md.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from dynamo_ray.add_ons.first_seen.logic.checksums import (
    ChecksumRecord,
    chained,
    decode_record,
    empty_record,
    encode_record,
)
from dynamo_ray.add_ons.first_seen.logic.keys import needs_checksum
from dynamo_ray.add_ons.first_seen.logic.log import MAX_PAGE, Append, Read, Reply, SeenLog, Waiter
from dynamo_ray.add_ons.first_seen.logic.messages import DAMAGED, KeysAdded
from dynamo_ray.add_ons.first_seen.logic.segments import Entry
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.values import value


@value
class ReadChecksum:
    """Tells the coordinator to read the log's stored checksum, and call `on_checksum_read`."""


@value
class WriteChecksum:
    """Tells the coordinator to compare-and-set the log's checksum and report the outcome."""

    record: bytes
    version: int


Respond = Callable[[KeysAdded | Refused], None]
Effect = Read | Append | ReadChecksum | WriteChecksum | Reply[Respond]


class _Held(NamedTuple):
    length: int  # of the log that the answer was computed from
    waiter: Waiter[Respond]
    answer: KeysAdded


class ChecksummedLog:
    """A coordinator's checksum-verified copy of the deduplication set stored under `prefix`."""

    def __init__(self, prefix: bytes, id_version: int, value_bytes: int) -> None:
        self.prefix = prefix
        self._id_version, self._value_bytes = id_version, value_bytes
        self._held: deque[_Held] = deque()
        self._is_reading_record = False
        self._writing: ChecksumRecord | None = None
        self._start_over()

    def _start_over(self) -> None:
        self._log: SeenLog[Waiter[Respond]] = SeenLog(self._value_bytes, self._on_segment)
        self._record = empty_record(self.prefix)
        self._record_version = 0
        self._knows_record = self._is_damaged = False
        self._checksum = self._record.checksum
        self._checksums = {0: self._checksum}  # by length, from the checksum record's length on
        self._least_length = 0  # that the log had before the latest Read began
        self._probe: Read | None = None
        self._is_probed = False

    @property
    def size(self) -> int:
        return self._log.index.size

    @property
    def is_idle(self) -> bool:
        return self._log.is_idle and not self._held and not self._has_requests

    @property
    def _has_requests(self) -> bool:
        own = self._is_reading_record or self._writing is not None or self._probe is not None
        return own or self._log.has_request

    def on_add_keys(self, to: Respond, entry: Entry, deadline: float) -> list[Reply[Respond]]:
        return self._ask(Waiter(to, entry, deadline))

    def advance(self, now: float) -> list[Effect]:
        """Return the next I/O to do: reads and writes of the log or checksum, and client replies.

        Call this after the `on_*` methods, and periodically so that waiting requests can time out.
        """
        effects: list[Effect] = [*self._ready(self._log.expire(now))]
        if self._is_damaged or not self._knows_record:
            return effects if self._has_requests else [*effects, *self._start()]
        if self._probe is not None:
            return effects
        is_checked = self._record_version or self._is_probed
        if not (is_checked or self._log.is_behind or self._log.is_idle):
            # Without a checksum, only later segments can show that the log does not end at a gap.
            self._probe = Read(self._log.length, MAX_PAGE)
            return [*effects, self._probe]
        for effect in self._log.advance(now):
            effects += self._ready([effect]) if isinstance(effect, Reply) else [effect]
        if self._held and self._writing is None:
            assert self._log.length > self._record.length  # the record only ever grows
            self._writing = ChecksumRecord(self._log.length, self._checksum, self._id_version)
            encoded = encode_record(self.prefix, self._writing)
            effects.append(WriteChecksum(encoded, self._record_version))
        return effects

    def on_read(self, page: list[bytes | None]) -> list[Reply[Respond]]:
        if self._probe is not None:
            # The gets of a page are not one snapshot, so a gap counts only in the next read.
            first, self._probe, self._is_probed = self._probe.first, None, True
            if present := [at for at, segment in enumerate(page, 1) if segment is not None]:
                self._least_length = first + present[-1]
                self._log.catch_up()
            return []
        replies = self._log.on_read(page)
        if not self._log.is_behind and self._log.length < self._least_length:
            self._is_damaged = True
        return self._ready(replies)

    def on_appended(self, is_stored: bool) -> list[Reply[Respond]]:
        return self._ready(self._log.on_appended(is_stored))

    def on_failed(self, refusal: Refused) -> list[Reply[Respond]]:
        """Return error replies for the waiting requests, after a failed read or log append."""
        self._probe, self._is_reading_record = None, False
        return [*self._ready(self._log.on_failed(refusal)), *self._refuse_held(refusal)]

    def on_checksum_read(self, stored: bytes | None, version: int) -> list[Reply[Respond]]:
        assert self._is_reading_record and self._writing is None
        self._is_reading_record = False
        record = empty_record(self.prefix) if stored is None else decode_record(self.prefix, stored)
        is_missing = stored is None and (needs_checksum(self.prefix) or self._record_version > 0)
        if record is None or is_missing:
            self._is_damaged = True
            return []
        self._knows_record = True
        self._is_damaged |= self._checksums.get(record.length, record.checksum) != record.checksum
        self._adopt(record, version)
        if record.length <= self._log.length:
            return self._release()
        # Another coordinator is ahead, and its checksum can be checked only against its segments.
        self._least_length = record.length
        self._log.catch_up()
        held, self._held = self._held, deque()
        return [reply for one in held for reply in self._ask(one.waiter)]

    def on_checksum_written(self, version: int | None) -> list[Reply[Respond]]:
        """Handle the result of saving the log's checksum; return the replies that waited for it.

        `version` is the checksum key's new version, or None if the compare-and-set met a conflict.
        """
        assert self._writing is not None
        record, self._writing = self._writing, None
        if version is None:
            self._knows_record = False
            return []
        self._adopt(record, version)
        return self._release()

    def on_checksum_failed(self, refusal: Refused) -> list[Reply[Respond]]:
        """Handle a failed or unconfirmed save of the log's checksum: fail the waiting requests."""
        self._writing, self._knows_record = None, False
        return self._refuse_held(refusal)

    def _start(self) -> list[Effect]:
        if self._is_damaged:  # the next request loads the log again, which may have been mended
            replies = self.on_failed(DAMAGED)
            self._start_over()
            return [*replies]
        self._is_reading_record = not self.is_idle
        return [ReadChecksum()] if self._is_reading_record else []

    def _ask(self, waiter: Waiter[Respond]) -> list[Reply[Respond]]:
        return self._ready(self._log.on_add_keys(waiter, waiter.entry, waiter.deadline))

    def _on_segment(self, length: int, segment: bytes) -> None:
        self._checksum = chained(self._checksum, segment)
        if length >= self._record.length:
            self._checksums[length] = self._checksum
        if length == self._record.length and self._checksum != self._record.checksum:
            self._is_damaged = True

    def _adopt(self, record: ChecksumRecord, version: int) -> None:
        self._record, self._record_version = record, version
        self._checksums = {n: one for n, one in self._checksums.items() if n >= record.length}

    def _ready(self, replies: list[Reply[Waiter[Respond]]]) -> list[Reply[Respond]]:
        """Return the replies that may be sent now, and hold back the others.

        A successful reply is held until the log's stored checksum covers all appends made before
        it.
        """
        ready = []
        for reply in replies:
            if isinstance(reply.message, KeysAdded) and reply.message.flags is not None:
                self._held.append(_Held(self._log.length, reply.to, reply.message))
            else:
                ready.append(Reply(reply.to.to, reply.message))
        return ready + self._release()

    def _release(self) -> list[Reply[Respond]]:
        ready = []
        while self._held and not self._is_damaged and self._held[0].length <= self._record.length:
            _, waiter, answer = self._held.popleft()
            ready.append(Reply(waiter.to, answer))
        return ready

    def _refuse_held(self, refusal: Refused) -> list[Reply[Respond]]:
        # These requests are stored, but NO_MEMORY would tell callers that nothing was applied.
        if refusal.code == Code.NO_MEMORY:
            refusal = Refused(Code.UNKNOWN, refusal.text)
        held, self._held = self._held, deque()
        return [Reply(one.waiter.to, refusal) for one in held]
