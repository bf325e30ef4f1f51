"""Makes the recovery of lost Paxos votes (acceptor_recovery.py) give way to clients."""

from collections import deque
from collections.abc import Callable

from dynamo_ray.core.messages.effects import Effect, Send, Wake
from dynamo_ray.core.messages.paxos import RecoveredRegisters, RecoverRegisters
from dynamo_ray.core.messages.unions import PeerResult
from dynamo_ray.core.pace import Pacer, RateLimiter


class RecoveryPace:
    """Asks each node for one page at a time, when the limiter allows it."""

    def __init__(self) -> None:
        self.limiter: RateLimiter | None = None
        self.unreachable: frozenset[bytes] = frozenset()
        self._queues: dict[bytes, deque[RecoverRegisters]] = {}
        self._open: dict[bytes, tuple[RecoverRegisters, int]] = {}  # with the time of sending
        self._replied_ms = 0
        self.pacer = Pacer()

    @property
    def share(self) -> float:
        """The share of the node's time that its clients leave."""
        return 1.0 if self.limiter is None else self.limiter.share

    def add(self, node: bytes, request: RecoverRegisters) -> None:
        self._queues.setdefault(node, deque()).append(request)

    def release(
        self, now_ms: int, is_wanted: Callable[[bytes, RecoverRegisters], bool]
    ) -> list[Effect]:
        out: list[Effect] = []
        for node, queue in list(self._queues.items()):
            # Requests to a node that hangs must not time out one after the other.
            is_paced = self.limiter is not None and node not in self.unreachable
            while queue and not (is_paced and (node in self._open or not self.allows(now_ms, out))):
                if is_wanted(node, request := queue.popleft()):
                    self._open[node] = request, now_ms
                    out.append(Send(node, request))
            if not queue:
                del self._queues[node]
        return out

    def allows(self, now_ms: int, out: list[Effect]) -> bool:
        """Return whether the recovery may continue now. If not, add a timer to `out`."""
        if self.limiter is None:
            return True
        self.limiter.on_tick(now_ms)
        if self.limiter.allows(False):
            return True
        if self.pacer.needs_timer(now_ms, self.limiter.delay_ms):
            out.append(Wake(self.limiter.delay_ms))
        return False

    def on_reply(
        self, node: bytes, request: RecoverRegisters, reply: PeerResult, now_ms: int
    ) -> None:
        sent, sent_ms = self._open.get(node, (None, 0))
        if sent is request:
            del self._open[node]
            if isinstance(reply, RecoveredRegisters) and reply.keys:  # else it only fsynced
                size = sum(map(len, reply.keys)) + sum(map(len, filter(None, reply.registers)))
                # The waits for several nodes overlap, and count once.
                self.spend(size, now_ms - max(sent_ms, self._replied_ms), now_ms)
                self._replied_ms = now_ms

    def spend(self, size: int, took_ms: int, now_ms: int) -> None:
        if self.limiter is not None:
            self.limiter.on_tick(now_ms)
            # Without clients, copying and logging overlap, and may each take all the time.
            self.limiter.spend(size, max(0, took_ms) if self.share < 1 else 0)
