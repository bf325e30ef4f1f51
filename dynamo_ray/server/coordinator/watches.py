"""Serves long polls that wait for a linearizable key to change (core/coordination/watches.py).

Polls bypass the coordinator's queues and limits, and do not count as requests in flight.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from dynamo_ray.core.coordination.watches import CoordinatorWatches, PollNode, WatchEffect
from dynamo_ray.core.messages.epochs import ANY_EPOCH
from dynamo_ray.core.messages.long_polls import POLL_TIMEOUT_S
from dynamo_ray.core.messages.watches import SUBSCRIBER_BYTES, ClientPoll
from dynamo_ray.process import runtime
from dynamo_ray.server.member_requests import ask
from dynamo_ray.server.member_server import MemberServer


class WatchRunner:
    def __init__(self, server: MemberServer) -> None:
        self._server = server
        # A coordinator's id is new for each process.
        self.machine = CoordinatorWatches(server.me.ljust(SUBSCRIBER_BYTES, b"\0"), server.ring)

    def ask(self, poll: ClientPoll, answer: Callable[[Any], None], may_hold: bool) -> None:
        self.machine.on_ring(self._server.ring)
        self.perform(self.machine.on_poll(answer, poll, runtime.monotonic(), may_hold))

    def on_suspicion(self) -> None:
        suspected = self._server.detector.suspected
        self.perform(self.machine.on_suspected(suspected, runtime.monotonic()))

    def on_tick(self, now: float) -> None:
        self.perform(self.machine.on_tick(now))

    def stop(self) -> None:
        self.perform(self.machine.on_stop(runtime.monotonic()))

    def perform(self, out: list[WatchEffect]) -> None:
        for effect in out:
            if isinstance(effect, PollNode):
                self._send(effect)
            else:
                answer: Any = effect.to
                answer(effect.message)

    def _send(self, effect: PollNode) -> None:
        peer, on_end = self._server.peers.get(effect.node), partial(self._on_end, effect)
        call = ask(peer, effect.poll, ANY_EPOCH, POLL_TIMEOUT_S, on_end)
        if call and peer is not None and peer.connection is not None:
            peer.connection.mark_long_poll(call)

    def _on_end(self, sent: PollNode, outcome: Any) -> None:
        self.perform(self.machine.on_polled(*sent, outcome, runtime.monotonic()))
