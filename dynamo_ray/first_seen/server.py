"""Serves `exact.first_seen` at a coordinator: performs the effects of first_seen/logic/."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from dynamo_ray.core.client.exact import ExactClient, ExactWrite, read_request
from dynamo_ray.core.client.ids import CLIENT_BYTES
from dynamo_ray.core.messages.exact import ClientExact, ExactDone, Kind, Outcome
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.metrics.families import Rows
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
from dynamo_ray.server.coordinator.service import Answer, Service, ServiceHost

T = TypeVar("T")
Event = Callable[[T], Sequence[Effect]]
SHARE = 0.8  # of a request's time-out, after which it is answered; the rest is for the reply
EVICT_S = 5.0


class FirstSeenRequests(Service):
    def __init__(self, coordinator: ServiceHost) -> None:
        self.cache = LogCache(coordinator.settings.limits.value_bytes)
        self._ask = coordinator.ask
        self._times = coordinator.settings.times
        self._client = ExactClient(runtime.random_bytes(CLIENT_BYTES), reports_ended=False)
        self._busy: dict[ChecksummedLog, None] = {}  # an ordered set
        self._is_scheduled = False
        self._evict_at = 0.0

    def handlers(self) -> dict[type, Callable[[Any, float, Answer], None]]:
        return {AddKeys: self.ask}

    def metrics(self) -> dict[str, Rows]:
        return {"dynamo_first_seen_index_bytes": [[self.cache.size]]}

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
        # Requests that arrive in the same iteration of the event loop share a segment.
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
                put = ExactWrite(
                    segment_key(log.prefix, effect.number), effect.segment, Kind.PUT, 0
                )
                self._put(log, put, lambda new: log.on_appended(new is not None), log.on_failed)
            elif isinstance(effect, WriteChecksum):
                put = ExactWrite(log.prefix + CHECKSUM, effect.record, Kind.PUT, effect.version)
                self._put(log, put, log.on_checksum_written, log.on_checksum_failed)
            else:
                effect.to(effect.message)

    def _get(self, log: ChecksummedLog, keys: list[bytes], on_done: Event[ExactDone]) -> None:
        self._send(read_request(keys), partial(self._on_reply, log, on_done, log.on_failed))

    def _put(
        self,
        log: ChecksummedLog,
        put: ExactWrite,
        on_done: Event[int | None],
        on_failed: Event[Refused],
    ) -> None:
        """Make a conditional put. `on_done` gets the new version, or None if it was refused."""
        request = self._client.start([put], runtime.wall_ms())

        def on_reply(reply: ExactDone | Refused) -> None:
            self._client.finish(request.ids, reply, runtime.wall_ms())
            self._on_reply(log, lambda done: on_done(_new_version(done)), on_failed, reply)

        self._send(request, on_reply)

    def _send(self, request: ClientExact, on_reply: Answer) -> None:
        self._ask(request, runtime.monotonic() + self._times.timeout_s, on_reply)

    def _on_reply(
        self,
        log: ChecksummedLog,
        on_done: Event[ExactDone],
        on_failed: Event[Refused],
        reply: ExactDone | Refused,
    ) -> None:
        if isinstance(reply, ExactDone) and reply.failures:
            reply = Refused(reply.failures[0].code, reply.failures[0].text)
        self._after_event(log, on_failed(reply) if isinstance(reply, Refused) else on_done(reply))


def _new_version(reply: ExactDone) -> int | None:
    return reply.versions[0] if reply.outcomes[0] == Outcome.DONE else None
