"""Tells the checkers in sim/black_box/ when each member and link was faulty.

A period begins only with something that the simulator has done to a machine. It ends once that is
undone and the members have noticed, but at most `RECOVERY_US` after the last fault of any machine.
So a store that suspects a healthy node, or never takes one back, earns no excuse by that.

Erratic links, and disks that take 10 ms, count as faults too. A period lasts at least BACKLOG_US
beyond its fault.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from dynamo_ray.sim.black_box.limits import EVERY_MEMBER, HEDGE_US, Span
from dynamo_ray.sim.faults.operator import Operator
from dynamo_ray.sim.hosts import Host, Hosts, NodeHost
from dynamo_ray.sim.virtual.network import no_delay
from dynamo_ray.sim.virtual.times import MILLISECOND, SECOND

BACKLOG_US = 200 * MILLISECOND  # for the requests that a fault has held up
RECOVERY_US = 5 * SECOND  # to start, to be connected again, and to rebuild the few keys of a run
Place = tuple[str, str]  # a member and "", or the ends of a link
EVERYWHERE, RING = (EVERY_MEMBER, ""), ("the ring", "")


class FaultPeriods:
    """Looks at the machines on every tick, because tests also cause faults without the nemesis."""

    def __init__(
        self, cluster: Hosts, operator: Operator, embedded: Callable[[], Sequence[Any]]
    ) -> None:
        self._cluster, self._operator, self._embedded = cluster, operator, embedded
        self._limits = cluster.limits
        self._open: dict[Place, Span] = {}
        self._faulty: list[Place] = []
        self._faulty_at: dict[Place, int] = {}
        self._looked_at = self._breaks = 0
        self._is_healthy = False

    def start(self) -> None:
        self._note(EVERYWHERE, 0)  # the members have yet to connect
        self._tick()

    def _tick(self) -> None:
        self.look()
        world = self._cluster.world
        # Nothing changes while all machines sleep, which may be for a month.
        world.after(max(self._cluster.plan.tick_s, world.idle_s), None, self._tick)

    def look(self) -> None:
        """Begin and end periods according to what has changed since the last look."""
        now, before = self._cluster.now_us, self._faulty
        for span in self._limits.breaks[self._breaks :]:
            self._note((span.member, span.peer), span.began)
        self._faulty = list(self._faulty_places())
        for place in (*before, *self._faulty):
            self._note(place, self._looked_at)
        self._looked_at, self._breaks = now, len(self._limits.breaks)
        is_overdue = now > max(self._faulty_at.values(), default=0) + RECOVERY_US
        for place, at in list(self._faulty_at.items()):
            if place in self._open and now >= at + BACKLOG_US:
                if is_overdue or self._has_recovered(place):
                    self._open.pop(place).ended = now
        was_healthy, self._is_healthy = self._is_healthy, not self._open and not self._has_hints()
        if self._is_healthy and not was_healthy:
            self._limits.healthy.append(now)

    def _note(self, place: Place, since: int) -> None:
        self._faulty_at[place] = self._cluster.now_us
        if place not in self._open:
            self._open[place] = span = Span(place[0], since, peer=place[1])
            (self._limits.changes if place == RING else self._limits.faults).append(span)

    def _faulty_places(self) -> Iterator[Place]:
        cluster, network = self._cluster, self._cluster.network
        yield from network.cut_links
        yield from ((name, "") for name, lag_s in network.lags_s.items() if lag_s)
        yield from ((name, "") for name, host in cluster.members.items() if _is_faulty(host))
        paused = (one for one in cluster.world.processes if not one.is_dead and one.is_paused)
        yield from ((one.host, "") for one in paused if one.host not in cluster.members)
        links = network.link_quality
        is_erratic = links.loss or links.slow_share or 8 * links.tail_us >= HEDGE_US
        if is_erratic or network.extra_delay_s is not no_delay:
            yield EVERYWHERE
        if not self._operator.is_done or (cluster.plan.follows and self._is_ring_changing()):
            yield RING

    def _is_ring_changing(self) -> bool:
        hosts = [host for host in self._cluster.members.values() if not host.ended]
        servers = [host.server for host in hosts if host.is_serving]
        has_one_ring = len({server.ring.epoch for server in servers}) == 1
        return not has_one_ring or any(server.placement.under_way for server in servers)

    def _has_recovered(self, place: Place) -> bool:
        """Return whether the members at `place` work, and are connected as far as they can be."""
        cluster = self._cluster
        if cluster.network.last_arrival > cluster.world.now + BACKLOG_US / SECOND:
            return False  # a delayed packet blocks its connection
        hosts = [host for host in cluster.members.values() if not host.ended]
        names = {host.name for host in hosts}
        if place[1] or place[0] in names:
            names = set(place)
        elif place[0] in cluster.members and RING in self._faulty:
            return False  # a replaced node is missing until its successor has the data
        if not place[1] and not all(_is_ready(host) for host in hosts if host.name in names):
            return False
        servers = [(host.name, host.server) for host in hosts if host.is_serving]
        for name, server in (*servers, *(("a client", one) for one in self._embedded())):
            for node in cluster.nodes:
                if node.id in server.peers and names & {name, node.name}:
                    is_off = node.id in server.detector.suspected
                    is_off = is_off or not server.peers[node.id].connected
                    causes = (name, ""), (node.name, ""), (name, node.name), (node.name, name)
                    if is_off and not any(one in self._faulty for one in causes):
                        return False
        return True

    def _has_hints(self) -> bool:
        return any(len(node.replica.hints) for node in self._cluster.nodes if node.is_member)


def _is_faulty(host: Host) -> bool:
    if host.ended:
        return False
    if host.process is None or not host.up or host.paused or host.is_closing:
        return True
    if host.process.callback_s or host.clock_error_s:
        return True
    if not isinstance(host, NodeHost):
        return False
    computer, disk = host.computer, host.computer.disk
    is_slow = computer.stalled or (computer.call_s + computer.sync_s) * SECOND >= HEDGE_US
    return bool(is_slow or host.shortage or host.is_zombie or disk.failing or disk.room is not None)


def _is_ready(host: Host) -> bool:
    if not isinstance(host, NodeHost):
        return host.is_serving
    if not host.has_record or not host.last.disk_check.may_serve:
        return False
    return bool(host.replica.dots.begun) and not host.replica.in_doubt
