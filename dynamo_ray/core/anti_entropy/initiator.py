"""Anti-entropy: two nodes compare their copies of a partition and exchange what differs.

Receivers merge, so either copy may be the newer one. Comparisons run one at a time, rate-limited
and in the order that a schedule chooses. Those of schedule.py move data both ways. A rebuild
only pulls, and a transfer only pushes.
"""

from typing import Any, Protocol

from dynamo_ray.core.anti_entropy.base import (
    Comparison,
    ComparisonError,
    Direction,
    Steps,
    Traffic,
    Wait,
)
from dynamo_ray.core.anti_entropy.block_comparison import BlockComparison
from dynamo_ray.core.anti_entropy.schedule import ComparisonTask
from dynamo_ray.core.messages.effects import Effect, Send
from dynamo_ray.core.messages.unions import NodeRequest, PeerResult
from dynamo_ray.core.pace import NEVER, RateLimiter, transfer_ms, work_ms
from dynamo_ray.core.replica.blocks import BLOCK_BYTES
from dynamo_ray.core.replica.replica import Replica


class Schedule(Protocol):
    """Chooses the comparisons, and learns how each has ended."""

    @property
    def is_urgent(self) -> bool:
        """Whether anti-entropy should run without pauses, e.g. because an operator asked for it."""

    def next(self) -> ComparisonTask | None:
        """Return the comparison to begin now, if any."""

    def on_end(self, task: ComparisonTask, began_ms: int, is_done: bool) -> None:
        """Record the end of a comparison. Unless `is_done`, a receiver may still lack writes."""


class AntiEntropy:
    """The state machine that runs a node's comparisons, as chosen by `schedule`.

    A comparison is a generator (base.py), which this class resumes:

        idle ──next task──► paused ──`advance`, if the limiter allows──► running ──ends──► idle
                              ▲                                          │  │  ▲
                              └──────────────yields a Wait───────────────┘  │  │ `on_end`
                                                              yields a Send ▼  │
                                                                        awaiting a reply

    `current` and its generator `_steps` are None exactly while idle. `_request` is set exactly
    while a reply is awaited. This class sets no timer: its caller calls `advance` at each tick, and
    after `delay_ms`.
    """

    def __init__(
        self,
        replica: Replica,
        schedule: Schedule,
        limiter: RateLimiter,
        block_bytes: int = BLOCK_BYTES,
        direction: Direction = Direction.BOTH,
    ) -> None:
        self.traffic = Traffic(limiter)
        self.current: Comparison | None = None
        self._schedule = schedule
        self._direction = direction
        self._replica = replica
        self._limiter = limiter
        self._block_bytes = min(BLOCK_BYTES, block_bytes)
        self._steps: Steps[None] | None = None
        self._request: NodeRequest | None = None
        self._now_ms = NEVER
        self._sent_ms = NEVER  # when `_request` was sent
        self._moved_before = 0  # `traffic.bytes_moved` at the end of the last pause
        self._comparisons = 0  # that have ended, successfully or not

    @property
    def delay_ms(self) -> int:
        """The time until the rate limiter allows the next request, or 0 if none waits for it."""
        is_free = self._request is None and self.current is not None
        may_send = self._limiter.allows(self._schedule.is_urgent)
        return self._limiter.delay_ms if is_free and not may_send else 0

    def stop(self) -> None:
        """Forget the current comparison. A late reply to its request is ignored."""
        self.current = None
        self._steps = None
        self._request = None

    def abort(self) -> None:
        """End the current comparison, if any, as failed."""
        if self.current is not None:
            self._finish(self.current, is_done=False)

    def has_sent(self, request: NodeRequest) -> bool:
        return self._request is not None and request is self._request

    def on_end(self, reply: PeerResult, now_ms: int = NEVER) -> list[Effect]:
        """Pass the open request's outcome to the comparison, and charge the limiter its time."""
        assert self._request is not None and self.current is not None
        self._request = None
        self._now_ms = max(self._now_ms, now_ms)
        self._limiter.on_tick(self._now_ms)
        took_ms = self._now_ms - self._sent_ms
        is_urgent = self._schedule.is_urgent
        effects = self._resume(self.current, reply)
        counted_ms = transfer_ms if self._direction is Direction.PUSH else work_ms
        took_ms = counted_ms(took_ms, self.traffic.bytes_moved - self._moved_before)
        self._limiter.spend(0, 0 if is_urgent else took_ms)
        return self.advance() if effects is None else effects

    def status(self) -> dict[str, Any]:
        return {
            "running": None if self.current is None else self.current.task.partition,
            "comparisons": self._comparisons,
            "keys_received": self.traffic.keys_received,
            "keys_sent": self.traffic.keys_sent,
            "bytes": self.traffic.bytes_moved,
        }

    def advance(self, now_ms: int = NEVER) -> list[Effect]:
        """Run comparisons until one sends a request or has to wait, or none is left."""
        self._now_ms = max(self._now_ms, now_ms)
        while self._request is None:
            current = self.current or self._begin()
            if current is None or not self._limiter.allows(self._schedule.is_urgent):
                break
            self._moved_before = self.traffic.bytes_moved
            is_doubted = current.task.partition in self._replica.doubted
            if is_doubted and self._direction is not Direction.PULL:
                self._finish(current, is_done=False)  # rebuild.py must restore it first
            elif (effects := self._resume(current, None)) is not None:
                return effects
        return []

    def _begin(self) -> Comparison | None:
        task = self._schedule.next()
        if task is None:
            return None
        self.current = BlockComparison(
            self._replica, task, self._direction, self._block_bytes, self.traffic, self._now_ms
        )
        self._steps = self.current.steps()
        return self.current

    def _resume(self, current: Comparison, reply: PeerResult) -> list[Effect] | None:
        """Run a comparison's next step. Return its effects, or None if another step may follow."""
        assert self._steps is not None and self._request is None, "one request is open at a time"
        try:
            step = self._steps.send(reply)
        except StopIteration:
            # Anti-entropy must be repeated if the peer may lack writes, or a node refused keys.
            is_enough = current.is_peer_complete or self._direction is not Direction.BOTH
            self._finish(current, is_done=is_enough and not current.full)
            return None
        except ComparisonError:
            self._finish(current, is_done=False)
            return []  # continue at the next tick, so that requests cannot loop
        if isinstance(step, Send):
            self._request = step.message
            self._sent_ms = self._now_ms
            return [step]
        return [] if step is Wait.TICK else None

    def _finish(self, current: Comparison, is_done: bool) -> None:
        self._schedule.on_end(current.task, current.began_ms, is_done)
        self._comparisons += 1
        self.stop()
