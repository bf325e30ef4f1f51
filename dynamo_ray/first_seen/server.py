"""Serves `exact.first_seen` at a coordinator: performs the effects of first_seen/logic/."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from dynamo_ray.core.client.ids import CLIENT_BYTES, IdGenerator
from dynamo_ray.core.messages.exact import ClientExact, End, ExactDone, Kind
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.settings import Settings
from dynamo_ray.first_seen.logic.cache import LogCache
from dynamo_ray.first_seen.logic.checksummed_log import (
    ChecksummedLog,
    Effect,
    ReadChecksum,
    WriteChecksum,
)
from dynamo_ray.first_seen.logic.keys import CHECKSUM
from dynamo_ray.first_seen.logic.log import Append, Read
from dynamo_ray.first_seen.logic.messages import AddKeys
from dynamo_ray.first_seen.logic.segments import Entry, segment_key
from dynamo_ray.process import runtime

T = TypeVar("T")
Event = Callable[[T], Sequence[Effect]]
Answer = Callable[[Any], None]
Ask = Callable[[Any, float, Answer], None]
"""Takes a request, its monotonic deadline, and the callback for the coordinator's reply."""
SHARE = 0.8  # of a claim's time-out, after which it is answered; the rest is for the reply
EVICT_S = 5.0


class FirstSeenRequests:
    def __init__(self, ask: Ask, settings: Settings) -> None:
        self.cache = LogCache(settings.limits.value_bytes)
        self._ask = ask
        self._times = settings.times
        self._ids = IdGenerator(runtime.random_bytes(CLIENT_BYTES))
        self._busy: dict[ChecksummedLog, None] = {}  # an ordered set
        self._is_scheduled = False
        self._evict_at = 0.0

    def ask(self, message: AddKeys, expires: float, answer: Answer) -> None:
        now = runtime.monotonic()
        log = self.cache.use((message.log, message.version), now)
        deadline = now + SHARE * min(expires - now, self._times.timeout_max_s)
        entry = Entry(message.caller, message.digests)
        self._after_event(log, log.on_add_keys(answer, entry, deadline))

    def on_tick(self, now: float) -> None:
        if self._busy:
            self._schedule()
        if now >= self._evict_at:
            self._evict_at = now + EVICT_S
            self.cache.evict(now)

    def _after_event(self, log: ChecksummedLog, effects: Sequence[Effect]) -> None:
        self._busy[log] = None
        self._perform(log, effects)
        self._schedule()

    def _schedule(self) -> None:
        # Claims that arrive in the same iteration of the event loop share a segment.
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._advance)

    def _advance(self) -> None:
        self._is_scheduled = False
        for log in list(self._busy):
            effects = log.advance(runtime.monotonic())
            self._perform(log, effects)
            if log.is_idle:
                del self._busy[log]
            elif effects:
                self._schedule()

    def _perform(self, log: ChecksummedLog, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Read):
                keys = [segment_key(log.prefix, effect.first + n) for n in range(effect.count)]
                self._get(log, keys, lambda done: log.on_read(list(done.values)))
            elif isinstance(effect, ReadChecksum):
                keys = [log.prefix + CHECKSUM]
                self._get(
                    log, keys, lambda got: log.on_checksum_read(got.values[0], got.versions[0])
                )
            elif isinstance(effect, Append):
                row = segment_key(log.prefix, effect.number), effect.segment, 0
                self._put(log, row, lambda new: log.on_appended(new is not None), log.on_failed)
            elif isinstance(effect, WriteChecksum):
                row = log.prefix + CHECKSUM, effect.record, effect.version
                self._put(log, row, log.on_checksum_written, log.on_checksum_failed)
            else:
                effect.to(effect.message)

    def _get(self, log: ChecksummedLog, keys: list[bytes], on_done: Event[ExactDone]) -> None:
        def on_reply(reply: ExactDone | Refused) -> None:
            if isinstance(reply, ExactDone) and not reply.failures:
                self._after_event(log, on_done(reply))
            else:
                self._after_event(log, log.on_failed(_refusal(reply)))

        count = len(keys)
        nothing, zeros = [None] * count, [0] * count
        gets = ClientExact(keys, [int(Kind.GET)] * count, nothing, nothing, zeros, [b""] * count)
        self._ask(gets, self._deadline(), on_reply)

    def _put(
        self,
        log: ChecksummedLog,
        row: tuple[bytes, bytes, int],
        on_done: Event[int | None],
        on_failed: Event[Refused],
    ) -> None:
        """Put a key, value and expected version. `on_done` gets the new version, or else None."""

        def on_reply(reply: ExactDone | Refused) -> None:
            self._ids.end(ids)
            if isinstance(reply, ExactDone):
                is_refused = any(failure.code == Code.EXPIRED for failure in reply.failures)
                self._ids.learn(reply.clock, runtime.wall_ms(), is_refused)
            if isinstance(reply, ExactDone) and not reply.failures:
                version = reply.versions[0] if reply.ends[0] == End.DONE else None
                self._after_event(log, on_done(version))
            else:
                self._after_event(log, on_failed(_refusal(reply)))

        (key, value, expected), ids = row, self._ids.begin(runtime.wall_ms(), 1)
        put = ClientExact([key], [int(Kind.PUT)], [value], [expected], [0], ids)
        self._ask(put, self._deadline(), on_reply)

    def _deadline(self) -> float:
        return runtime.monotonic() + self._times.timeout_s


def _refusal(reply: ExactDone | Refused) -> Refused:
    if isinstance(reply, Refused):
        return reply
    return Refused(reply.failures[0].code, reply.failures[0].text)
