"""Performs the steps of one repair at a time, at the pace of the rate limiter."""

from collections.abc import Callable

from dynamo_ray.core.exact_repair.steps import Ask, Pause, Steps
from dynamo_ray.core.messages.effects import Effect, Send, Wake
from dynamo_ray.core.messages.paxos import Ballots, ListRegisters, RegisterDigests, Vote, Voted
from dynamo_ray.core.messages.unions import NodeRequest, PeerResult
from dynamo_ray.core.pace import Pacer, RateLimiter


class Runner:
    def __init__(self, limiter: RateLimiter, get_next: Callable[[], Steps[None] | None]) -> None:
        self.now_ms = 0
        self.unreachable: frozenset[bytes] = frozenset()
        self._limiter, self._get_next = limiter, get_next
        self._steps: Steps[None] | None = None
        self._request: NodeRequest | None = None
        self._waits_for: set[bytes] = set()
        self._replies: dict[bytes, PeerResult] = {}
        self._asked_ms = self._resume_ms = 0
        self._pacer = Pacer()

    def stop(self) -> None:
        self._steps = self._request = None

    def has_sent(self, request: NodeRequest) -> bool:
        return request is self._request

    def on_peer(self, node: bytes, reply: PeerResult, now_ms: int) -> list[Effect]:
        self._waits_for.discard(node)
        self._replies[node] = reply
        return self.advance(now_ms)

    @property
    def is_idle(self) -> bool:
        return self._steps is None

    def advance(self, now_ms: int) -> list[Effect]:
        """Perform steps until one has to wait."""
        self.now_ms = max(self.now_ms, now_ms)
        out: list[Effect] = []
        while self._may_continue(out):
            assert self._steps is not None
            try:
                step = self._steps.send(self._replies)
                while not isinstance(step, Ask | Pause):
                    out.append(step)
                    step = self._steps.send({})
            except StopIteration:
                self._steps = None
                continue
            finally:
                self._replies = {}
            if isinstance(step, Pause):
                self._resume_ms = self.now_ms + step.ms
            else:
                nodes = [node for node in step.nodes if node not in self.unreachable]
                self._request, self._waits_for = step.request, set(nodes)
                self._asked_ms = self.now_ms
                out += [Send(node, step.request) for node in nodes]
        return out

    def _may_continue(self, out: list[Effect]) -> bool:
        if self._steps is None:
            self._steps = self._get_next()
            if self._steps is None:
                return False
            first = next(self._steps)
            assert first == Pause(), "all work begins by waiting for the limiter"
        limiter, now_ms = self._limiter, self.now_ms
        limiter.on_tick(now_ms)
        if self._request is not None:
            if not self._waits_for <= self.unreachable:
                return False
            replies = self._replies.values()
            # A wait for a node that does not answer takes nothing from clients.
            took_ms = 0 if self._waits_for or None in replies else now_ms - self._asked_ms
            size = len(replies) * _size_of(self._request) + sum(map(_size_of, replies))
            limiter.spend(size, took_ms)
            self._request = None
            return True
        delay_ms = max(self._resume_ms - now_ms, 0 if limiter.allows(False) else limiter.delay_ms)
        if self._pacer.needs_timer(now_ms, delay_ms):
            out.append(Wake(delay_ms))
        return not delay_ms

    def on_wake(self, now_ms: int) -> list[Effect]:
        return self.advance(now_ms) if self._pacer.on_wake(now_ms) else []


def _size_of(message: NodeRequest | PeerResult) -> int:
    """Return the approximate number of bytes in a message."""
    parts: list[bytes | None] = []
    if isinstance(message, Vote):
        parts = [*message.keys, *message.acceptor_ids, *message.accepted, *message.contents]
    elif isinstance(message, Voted):
        parts = [*message.promised, *message.accepted, *message.contents]
    elif isinstance(message, Ballots):
        parts = [*message.keys, *message.ballots]
    elif isinstance(message, RegisterDigests):
        parts = [*message.digests]
    elif isinstance(message, ListRegisters):
        parts = [message.leaves, message.known]
    return sum(map(len, filter(None, parts)))
