"""Serves deduplication (`first_seen`) requests at a coordinator: the I/O for first_seen/logic/."""

import asyncio
from collections.abc import Hashable, Sequence
from functools import partial

from dynamo_ray.add_ons.first_seen.logic.cache import LogCache
from dynamo_ray.add_ons.first_seen.logic.checksummed_log import (
    ChecksummedLog,
    Effect,
    ReadChecksum,
    WriteChecksum,
)
from dynamo_ray.add_ons.first_seen.logic.keys import CHECKSUM
from dynamo_ray.add_ons.first_seen.logic.log import Append, Read, Reply
from dynamo_ray.add_ons.first_seen.logic.messages import DIGEST_BYTES, AddKeys
from dynamo_ray.add_ons.first_seen.logic.segments import Entry, segment_key
from dynamo_ray.core.client.exact import ExactClient, ExactWrite, read_request, usable_ms_in
from dynamo_ray.core.client.ids import CLIENT_BYTES
from dynamo_ray.core.coordination.activity import ClientName
from dynamo_ray.core.messages.exact import ClientExact, ExactDone, Kind, Outcome
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator.service import Answer, Handler, Service, ServiceHost

Access = Read | ReadChecksum | Append | WriteChecksum
SHARE = 0.8  # of a request's time-out, after which it is answered; the rest is for the reply
EVICT_S = 5.0


class FirstSeenRequests(Service):
    # A write holds the keys of several clients, so `activity` counts their requests instead.
    client_name, samples_own_clients = ClientName(program="first_seen"), True

    def __init__(self, coordinator: ServiceHost) -> None:
        self.cache = LogCache(coordinator.settings.limits.value_bytes)
        self._coordinator, self._ask = coordinator, partial(coordinator.ask, client=self)
        self._times = coordinator.settings.times
        self._client = ExactClient(runtime.random_bytes(CLIENT_BYTES), reports_ended=False)
        self._busy: dict[ChecksummedLog, None] = {}  # an ordered set
        self._is_scheduled = False
        self._evict_at = 0.0

    def handlers(self) -> dict[type, Handler]:
        return {AddKeys: self.ask}

    def metrics(self) -> dict[str, Rows]:
        return {"dynamo_first_seen_index_bytes": [[self.cache.size]]}

    def ask(self, message: AddKeys, expires: float, answer: Answer, client: Hashable) -> None:
        keys = len(message.digests) // DIGEST_BYTES
        self._coordinator.activity.on_writes(client, message.log, keys)
        now = runtime.monotonic()
        log = self.cache.use((message.log, message.version), now)
        deadline = now + SHARE * min(expires - now, self._times.timeout_max_s)
        entry = Entry(message.caller, message.digests)
        self._after_event(log, log.on_add_keys(answer, entry, deadline))

    @property
    def is_idle(self) -> bool:
        return not self._busy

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
            if isinstance(effect, Reply):
                effect.to(effect.message)
            else:
                self._send(log, effect, runtime.monotonic() + self._times.timeout_s)

    def _send(self, log: ChecksummedLog, effect: Access, expires: float) -> None:
        request = self._request_for(log.prefix, effect)
        self._ask(request, expires, partial(self._on_reply, log, effect, request, expires))

    def _request_for(self, log: bytes, effect: Access) -> ClientExact:
        if isinstance(effect, Read):
            return read_request([segment_key(log, effect.first + n) for n in range(effect.count)])
        if isinstance(effect, ReadChecksum):
            return read_request([log + CHECKSUM])
        if isinstance(effect, Append):
            put = ExactWrite(segment_key(log, effect.number), effect.segment, Kind.PUT, 0)
        else:
            put = ExactWrite(log + CHECKSUM, effect.record, Kind.PUT, effect.version)
        return self._client.start([put], runtime.wall_ms())

    def _on_reply(
        self,
        log: ChecksummedLog,
        effect: Access,
        request: ClientExact,
        expires: float,
        reply: ExactDone | Refused,
    ) -> None:
        if isinstance(effect, Append | WriteChecksum):
            self._client.finish(request.ids, reply, runtime.wall_ms())
        if isinstance(reply, ExactDone) and reply.failures:
            if usable_ms := usable_ms_in(reply.failures[0]):  # at once, before other replies come
                self._client.generator.on_refused([usable_ms], runtime.wall_ms())
                self._send(log, effect, expires)
                return
            reply = Refused(reply.failures[0].code, reply.failures[0].text)
        if isinstance(reply, Refused):
            is_checksum = isinstance(effect, WriteChecksum)
            replies = log.on_checksum_failed(reply) if is_checksum else log.on_failed(reply)
        elif isinstance(effect, Read):
            replies = log.on_read(list(reply.values))
        elif isinstance(effect, ReadChecksum):
            replies = log.on_checksum_read(reply.values[0], reply.versions[0])
        elif isinstance(effect, Append):
            replies = log.on_appended(reply.outcomes[0] == Outcome.DONE)
        else:
            is_stored = reply.outcomes[0] == Outcome.DONE
            replies = log.on_checksum_written(reply.versions[0] if is_stored else None)
        self._after_event(log, replies)
