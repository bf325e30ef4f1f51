"""The pace of hinted handoff: one block per tick, and more while a backlog remains."""

from dynamo_ray.core.messages.effects import Effect
from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.pace import RateLimiter
from dynamo_ray.core.replica.replica import Replica

BUSY_BACKLOG = 5  # blocks; with clients, fewer can wait for the next ticks


class Handoff:
    def __init__(self, replica: Replica, limiter: RateLimiter) -> None:
        self._replica, self._limiter = replica, limiter
        self._backlogs: dict[bytes, None] = {}  # the owners that can take their next block
        self._sent_ms: dict[bytes, int] = {}

    @property
    def delay_ms(self) -> int:
        """The time until the rate limiter allows the next block, or 0 if none waits for it."""
        return self._limiter.delay_ms if self._backlogs else 0

    def on_delivered(self, owner: bytes, block: Merge, now_ms: int) -> None:
        if (sent_ms := self._sent_ms.pop(owner, None)) is not None:
            self._limiter.spend(sum(map(len, block.states)), now_ms - sent_ms)
        hints = self._replica.hints
        if hints.count_for(owner) > (BUSY_BACKLOG if hints.is_busy else 1) * len(block.keys):
            self._backlogs[owner] = None

    def on_not_delivered(self, owner: bytes) -> None:
        self._sent_ms.pop(owner, None)

    def advance(self, now_ms: int, paused: set[bytes]) -> list[Effect]:
        """Send the next blocks to the owners that are not `paused`, if the rate limit allows it."""
        effects: list[Effect] = []
        while self._backlogs and self._limiter.allows(False):
            owner, _ = self._backlogs.popitem()
            if owner not in paused and (sent := self._replica.deliver(owner)):
                self._sent_ms[owner] = now_ms
                effects += sent
        return effects
