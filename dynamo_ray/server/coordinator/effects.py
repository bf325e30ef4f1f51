"""Runs a coordinator's state machine: performs its effects and feeds the results back to it."""

import asyncio
import math
from collections.abc import Callable, Hashable
from functools import partial
from itertools import chain
from typing import Any

from dynamo_ray.core.coordination.activity import SLOW_S
from dynamo_ray.core.coordination.base_coordinator import BaseCoordinator, CoordinatorEffect, ToNode
from dynamo_ray.core.coordination.steps import TraceRecorder
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import ExchangeViews
from dynamo_ray.core.messages.messages import Code, Mint, Refused
from dynamo_ray.process import runtime
from dynamo_ray.server.member_requests import ask, decoding
from dynamo_ray.server.member_server import MemberServer
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.errors import Failure

STRAGGLER_S = 1.0
FULL = Refused(Code.OVERLOADED, "the coordinator's queues to storage nodes are full; try again")


class EffectRunner:
    def __init__(
        self, server: MemberServer, machine: BaseCoordinator[Any, Any], max_unsent: float = math.inf
    ) -> None:
        self._server = server
        self.machine = machine
        self._max_unsent = max_unsent
        self._timer: asyncio.TimerHandle | None = None
        self._wakes_at = math.inf
        self._sent: dict[int, tuple[bytes, float]] = {}  # each open call's node and start
        self._late: dict[bytes, tuple[float, float]] = {}  # start and end of a node's last slow one

    def late_since(self, at: float, wait_s: float) -> set[bytes]:
        """Return the nodes at which a call has been open for `wait_s` since the time `at`."""
        now = runtime.monotonic()
        spans = chain(
            self._late.items(), ((node, (sent, now)) for node, sent in self._sent.values())
        )
        return {node for node, (sent, ended) in spans if ended - max(sent, at) >= wait_s}

    def ask(
        self,
        message: Any,
        expires: float,
        answer: Callable[[Any], None],
        client: Hashable = None,
        steps: TraceRecorder | None = None,
    ) -> None:
        begin, now = self.machine.on_request, runtime.monotonic()
        self.perform(
            begin(answer, message, expires, now, self._server.time.wall_ms(), client, steps)
        )

    def on_suspicion(self, suspected: frozenset[bytes], new: frozenset[bytes]) -> None:
        now = runtime.monotonic()
        self.perform(self.machine.on_suspected(suspected, new, now, self._server.time.wall_ms()))

    def on_ring(self, ring: Ring) -> None:
        self.perform(self.machine.on_ring(ring, runtime.monotonic(), self._server.time.wall_ms()))

    def on_exchanged(self, node: bytes) -> None:
        self.perform(
            self.machine.on_exchanged(node, runtime.monotonic(), self._server.time.wall_ms())
        )

    def on_tick(self, now: float) -> None:
        self.perform(self.machine.on_tick(now, self._server.time.wall_ms()))

    def perform(self, out: list[CoordinatorEffect]) -> None:
        for effect in out:
            if isinstance(effect, ToNode):
                self._send(effect)
            elif isinstance(effect, ExchangeViews):
                self._server.exchange(effect.node)
            else:
                answer: Any = effect.to
                answer(effect.message)
        wakes_at = self.machine.wakes_at()
        if wakes_at is not None and wakes_at < self._wakes_at:
            self._wake_at(wakes_at)

    def await_call(
        self, connection: Connection, call: int, effect: ToNode, timeout_s: float, began: float
    ) -> None:
        """Wait in Python for a node's reply to a request that the C fast path has sent.

        `call` is the request's id on `connection`, and `effect` is the request in the coordinator's
        state machine, which receives the reply.
        """
        on_end = partial(self._on_end, effect.node, effect.call)
        self._sent[effect.call] = effect.node, began
        connection.await_call(call, decoding(on_end), on_end, timeout_s + STRAGGLER_S)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._wakes_at = -math.inf

    def _send(self, effect: ToNode) -> None:
        peer = self._server.peers.get(effect.node)
        self._sent[effect.call] = effect.node, runtime.monotonic()
        on_end = partial(self._on_end, effect.node, effect.call)
        if peer is not None and peer.connection is not None:
            if self._server.awaits_exchange(effect.node):
                on_end(Failure.UNSENT)
                return
            if isinstance(effect.message, Mint) and peer.connection.unsent_bytes > self._max_unsent:
                on_end(Failure.OVERLOADED)
                return
        # It arrives in `NodeServer.on_message` (server/node/server.py).
        ask(
            peer,
            effect.message,
            effect.epoch,
            effect.timeout_s,
            on_end,
            STRAGGLER_S,
        )

    def _on_end(self, node: bytes, call: int, answer: Any) -> None:
        now = runtime.monotonic()
        if now - (sent := self._sent.pop(call, (node, now))[1]) >= SLOW_S / 2:
            self._late[node] = sent, now
        if isinstance(answer, Refused) and answer.code in (Code.EXPIRED, Code.HINTS_FULL):
            # If the node's clock was last read late, all deadlines are early until the next ping.
            # A ping also tells that the node's hints are full.
            if (peer := self._server.peers.get(node)) is not None:
                peer.listen()
        # A full send queue does not mean that the node is down, so treat it as a refusal.
        if answer is Failure.OVERLOADED:
            answer = FULL
        if isinstance(answer, Failure):
            self.perform(
                self.machine.on_failure(
                    call, answer.maybe_received, now, self._server.time.wall_ms()
                )
            )
        else:
            self.perform(self.machine.on_reply(call, answer, now, self._server.time.wall_ms()))

    def _wake_at(self, wakes_at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._wakes_at = wakes_at
        delay_s = max(0.0, wakes_at - runtime.monotonic())
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._wake)

    def _wake(self) -> None:
        self._wakes_at, self._timer = math.inf, None
        now, wall_ms = runtime.monotonic(), self._server.time.wall_ms()
        self.perform(self.machine.on_wake(now, wall_ms, partial(self._silence_s, now)))

    def _silence_s(self, now: float, node: bytes) -> float:
        peer = self._server.peers.get(node)
        connection = None if peer is None else peer.connection
        return math.inf if connection is None else now - connection.arrived_at
