"""Serves `exact.first_seen` at a coordinator: performs the effects of core/first_seen/log.py."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from dynamo_ray import runtime
from dynamo_ray.core.client.ids import CLIENT_BYTES, IdGenerator
from dynamo_ray.core.first_seen.cache import LogCache
from dynamo_ray.core.first_seen.log import Append, Effect, Read, SeenLog
from dynamo_ray.core.first_seen.segments import Claim, segment_key
from dynamo_ray.core.messages.claims import ClientClaim
from dynamo_ray.core.messages.exact import ClientExact, End, ExactDone, Kind
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.settings import Settings

Answer = Callable[[Any], None]
Ask = Callable[[Any, float, Answer], None]
"""Takes a request, its monotonic deadline, and the callback for the coordinator's reply."""
SHARE = 0.8  # of a claim's time-out, after which it is answered; the rest is for the reply
EVICT_S = 5.0


class ClaimRequests:
    def __init__(self, ask: Ask, settings: Settings) -> None:
        self.cache = LogCache(settings.limits.value_bytes)
        self._ask = ask
        self._times = settings.times
        self._ids = IdGenerator(runtime.random_bytes(CLIENT_BYTES))
        self._busy: dict[SeenLog, bytes] = {}  # with the prefix of each log's keys
        self._is_scheduled = False
        self._evict_at = 0.0

    def ask(self, message: ClientClaim, expires: float, answer: Answer) -> None:
        now = runtime.monotonic()
        log = self.cache.use((message.log, message.version), now)
        deadline = now + SHARE * min(expires - now, self._times.timeout_max_s)
        claim = Claim(message.claimant, message.digests)
        self._after_event(log, message.log, log.on_claim(answer, claim, deadline))

    def on_tick(self, now: float) -> None:
        if self._busy:
            self._schedule()
        if now >= self._evict_at:
            self._evict_at = now + EVICT_S
            self.cache.evict(now)

    def _after_event(self, log: SeenLog, prefix: bytes, effects: Sequence[Effect]) -> None:
        self._busy[log] = prefix
        self._perform(log, prefix, effects)
        self._schedule()

    def _schedule(self) -> None:
        # Claims that arrive in the same iteration of the event loop share a segment.
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._advance)

    def _advance(self) -> None:
        self._is_scheduled = False
        for log, prefix in list(self._busy.items()):
            effects = log.advance(runtime.monotonic())
            self._perform(log, prefix, effects)
            if log.is_idle:
                del self._busy[log]
            elif effects:
                self._schedule()

    def _perform(self, log: SeenLog, prefix: bytes, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, Read):
                self._read(log, prefix, effect)
            elif isinstance(effect, Append):
                self._append(log, prefix, effect)
            else:
                effect.to(effect.message)

    def _read(self, log: SeenLog, prefix: bytes, read: Read) -> None:
        count = read.count
        keys = [segment_key(prefix, read.first + n) for n in range(count)]
        nothing, zeros = [None] * count, [0] * count
        gets = ClientExact(keys, [int(Kind.GET)] * count, nothing, nothing, zeros, [b""] * count)
        self._ask(gets, self._deadline(), partial(self._on_read, log, prefix))

    def _on_read(self, log: SeenLog, prefix: bytes, reply: ExactDone | Refused) -> None:
        if isinstance(reply, ExactDone) and not reply.failures:
            self._after_event(log, prefix, log.on_read(reply.values))
        else:
            self._after_event(log, prefix, log.on_failed(_refusal(reply)))

    def _append(self, log: SeenLog, prefix: bytes, append: Append) -> None:
        key, ids = segment_key(prefix, append.number), self._ids.begin(runtime.wall_ms(), 1)
        put = ClientExact([key], [int(Kind.PUT)], [append.segment], [0], [0], ids)
        self._ask(put, self._deadline(), partial(self._on_appended, log, prefix, ids))

    def _on_appended(
        self, log: SeenLog, prefix: bytes, ids: list[bytes], reply: ExactDone | Refused
    ) -> None:
        self._ids.end(ids)
        if isinstance(reply, ExactDone):
            is_refused = any(failure.code == Code.EXPIRED for failure in reply.failures)
            self._ids.learn(reply.clock, runtime.wall_ms(), is_refused)
        if isinstance(reply, ExactDone) and not reply.failures:
            self._after_event(log, prefix, log.on_appended(reply.ends[0] == End.DONE))
        else:
            self._after_event(log, prefix, log.on_failed(_refusal(reply)))

    def _deadline(self) -> float:
        return runtime.monotonic() + self._times.timeout_s


def _refusal(reply: ExactDone | Refused) -> Refused:
    if isinstance(reply, Refused):
        return reply
    return Refused(reply.failures[0].code, reply.failures[0].text)
