"""Reads the nodes' clocks, from which core/membership/cluster_time.py derives the time."""

import json
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from math import isfinite
from typing import Any

from dynamo_ray.core.membership.cluster_time import TOLERANCE_S, ClusterTime, readings_in
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.kinds import STATUS, STATUS_CLOCK, STATUSED
from dynamo_ray.core.settings import Times
from dynamo_ray.process import runtime
from dynamo_ray.wire.peers import Peer

EVERY_S = 1.0  # one node is asked this often, whatever the cluster's size
TIMEOUT_S = 5.0


class TimeDriver:
    """A member's source of the cluster's time."""

    def __init__(self, me: bytes, times: Times, peers: Mapping[bytes, Peer]) -> None:
        self.machine = ClusterTime(me, times.purge_s)
        self.machine.update(runtime.monotonic(), _own_offset())
        self.on_report: Callable[[bytes, dict[str, Any]], None] = lambda node, report: None
        """Called with each node's answer, which may hold more than its clock."""
        self.on_update: Callable[[], None] = lambda: None
        self._peers = peers
        self._followed: tuple[object, object] = None, None
        self._turns: deque[bytes] = deque()  # the nodes to ask
        self._next_s = 0.0
        self._round = 0  # that of `machine` in which all nodes were last asked
        self._leads_s: dict[bytes, float] = {}  # each node's monotonic clock minus this one's

    def wall_ms(self) -> int:
        """Return the time by which versions are dated and expire."""
        return self.machine.wall_ms(runtime.wall_ms(), runtime.monotonic())

    @property
    def offset_s(self) -> float:
        """The cluster's time minus the monotonic time, for the C code, or 0 if it is unknown."""
        return self.machine.offset or 0.0

    @property
    def error_s(self) -> float:
        """How far this machine's clock is ahead of the cluster's time."""
        system_ms = runtime.wall_ms()
        return round((system_ms - self.machine.wall_ms(system_ms, runtime.monotonic())) / 1000, 1)

    def report(self) -> dict[str, Any]:
        """Return the answer to a member that asks for this one's clock."""
        left_s = max(0.0, self.machine.probation_until_s - runtime.monotonic())
        return {"clock_s": runtime.wall_s(), "settled_s": self._settled_s(), "probation_s": left_s}

    def on_placement(self, placement: Placement) -> None:
        view, members = placement.view, placement.ring.members
        if self._followed[0] is view.records and self._followed[1] == members:
            return
        self._followed, records = (view.records, members), view.nodes()
        nodes = [member.node for member in members]
        self.machine.on_nodes({n: records[n].host if n in records else n for n in nodes})
        self._update()
        self._leads_s = {node: one for node, one in self._leads_s.items() if node in self._peers}
        known = set(self._turns)
        self._turns = deque(node for node in self._peers if node in records)
        for node in self._turns:
            if node not in known:
                self.ask(node)

    @property
    def has_jumped(self) -> bool:
        return self.machine.has_jumped(_own_offset())

    def on_tick(self, now_s: float) -> None:
        if self.has_jumped:
            self._update()
        elif now_s >= self._next_s:
            self._next_s = now_s + EVERY_S
            self._update()
            if self._turns:
                self._turns.rotate()
                self.ask(self._turns[0])

    def on_heard(self, node: bytes) -> None:
        """Exchange the time with a node whose pings show that its machine or this one stood still.

        The request precedes all that this member sends once it stops suspecting the node.
        """
        peer = self._peers.get(node)
        if peer is not None and (connection := peer.connection) is not None:
            lead_s = connection.remote_ms / 1000 - connection.heard_at
            if abs(lead_s - self._leads_s.setdefault(node, lead_s)) > TOLERANCE_S:
                self._leads_s[node] = lead_s
                self.ask(node)

    def on_asked(self, request: list[Any]) -> None:
        """Take the settled time from another member's request for this one's clock."""
        match request:
            case [what, float(settled_s)] if what == STATUS_CLOCK and isfinite(settled_s):
                self.machine.on_told(settled_s - runtime.monotonic())
                self._update()

    def ask(self, node: bytes) -> None:
        peer = self._peers.get(node)
        if peer is None or not peer.connected or node not in self._turns:
            self.machine.on_lost(node)
            return
        on_reply = partial(self._on_reply, node, self.machine.round, runtime.monotonic())
        on_lost, request = self.machine.on_lost, (STATUS_CLOCK, self._settled_s())
        peer.call(STATUS, request, on_reply, lambda _: on_lost(node), timeout_s=TIMEOUT_S)

    def _on_reply(
        self, node: bytes, round_: int, sent_s: float, kind: int, fields: list[Any]
    ) -> None:
        if kind != STATUSED:
            self.machine.on_lost(node)
            return
        report = json.loads(fields[0])
        if round_ == self.machine.round:
            clock, settled = readings_in(report, sent_s, runtime.monotonic())
            self.machine.on_reading(node, clock, settled, sent_s + report["probation_s"])
            self._update()
        self.on_report(node, report)

    def _settled_s(self) -> float | None:
        settled = self.machine.settled
        return None if settled is None else runtime.monotonic() + settled

    def _update(self) -> None:
        if self.machine.has_jumped(own := _own_offset()):
            self.machine.on_jump()
        self.machine.update(runtime.monotonic(), own)
        self.on_update()
        if self._round != self.machine.round:
            self._round = self.machine.round
            for node in self._turns:
                self.ask(node)


def _own_offset() -> float:
    # In this order, a pause between the two calls can only delay removals.
    return runtime.wall_s() - runtime.monotonic()
