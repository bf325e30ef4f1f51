"""Builds a simulated cluster, with its members, network and disks, from the parameters of a run."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.levels import LATEST
from dynamo_ray.core.membership.membership import View, merge_views
from dynamo_ray.core.membership.ring import Member, partition_of
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.messages.messages import Merge, Merged
from dynamo_ray.core.messages.ranges import ClientRange
from dynamo_ray.core.node.space import DiskSpace
from dynamo_ray.core.settings import Durability
from dynamo_ray.server.coordinator.embedded import EmbeddedChannel
from dynamo_ray.server.coordinator.server import CoordinatorServer
from dynamo_ray.server.node.housekeeping import Housekeeping
from dynamo_ray.sim.checkers.history import History, RunConfig, Write
from dynamo_ray.sim.checkers.instruments import installed
from dynamo_ray.sim.checkers.witness import DURABLE_KINDS
from dynamo_ray.sim.faults.operator import Operator
from dynamo_ray.sim.faults.upgrading import RollingUpgrade
from dynamo_ray.sim.hosts import CoordinatorHost, Host, NodeHost
from dynamo_ray.sim.network import NAMES, WatchedNetwork, WatchedStream, WireFrame, mints_in
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.virtual.computers import Computer
from dynamo_ray.sim.virtual.network import DEFAULT_LINKS
from dynamo_ray.sim.virtual.patching import simulated
from dynamo_ray.sim.virtual.times import SECOND
from dynamo_ray.sim.virtual.world import BOOTED_S, World

START_S = 30.0
POLL_S = 0.01
# For each kind of shortage: the memory usage (in percent) and disk space that the node measures.
SHORTAGE_READINGS = {
    "memory": (100, None),
    "all memory": (200, None),
    "disk": (0, DiskSpace(80, 1000, 100, 0, 0)),
    "all disk": (0, DiskSpace(10, 1000, 100, 0, 0)),
    "disk for a moment": (0, DiskSpace(80, 1000, 40, 900, 0, 2)),
}


class SimCluster:
    """A simulated cluster. Its nodes are named n1, n2, ... and its coordinators c1, c2, ..."""

    def __init__(self, world: World, plan: Plan) -> None:
        self.world, self.plan = world, plan
        self.computers: dict[str, Computer] = {}
        self.network = WatchedNetwork(world, plan.link_quality, self)
        self.settings = plan.settings()
        self.durability = Durability[plan.durability]
        keep_us = int(self.settings.times.remember_s * SECOND)
        self.history = History(
            RunConfig(plan.n, plan.r, plan.w, plan.durability, plan.skew_ms, keep_us)
        )
        self.on_event: Callable[[str, str], None] | None = None
        self.trace: list[tuple[int, str, str, Any]] | None = None
        self.requested_at: dict[str, int] = {}
        """The time in µs at which each client sent its latest prefix query."""
        self.embedded_channels: list[EmbeddedChannel] = []
        self.first_view = View()
        self.powered_off: set[str] = set()
        """The members that cannot restart, because their machines are off."""
        self.upgrade = RollingUpgrade(self, plan.release)
        self.operator = Operator(self)
        rng = world.stream("ids")
        self._clocks, self._points = world.stream("clocks"), world.stream("points")
        self.secret = rng.randbytes(32)
        count = plan.nodes + plan.newcomers
        members = [self._member(i, rng.randbytes(8)) for i in range(count)]
        founders = tuple(members[: plan.nodes])
        self.config = ClusterConfig(rng.randbytes(16), "simulated", self.settings, founders)
        for member in members:
            self._add_computer(member.name)
        all_nodes = [NodeHost(self, one, one in founders) for one in members]
        self.nodes, self.newcomers = all_nodes[: plan.nodes], all_nodes[plan.nodes :]
        self.directory = {host.id: host for host in all_nodes}
        self.coordinators = [CoordinatorHost(self, f"c{i + 1}") for i in range(plan.coordinators)]
        hosts: list[Host] = [*self.nodes, *self.coordinators]
        self.members = {host.name: host for host in hosts}

    def _member(self, i: int, node_id: bytes) -> Member:
        zone = f"z{i % self.plan.zones}" if self.plan.zones > 1 else ""
        machine = f"m{i + 1}" if self.plan.spread or self.plan.follows else ""
        return Member(node_id, f"n{i + 1}", zone, machine=machine)

    def _add_computer(self, name: str) -> None:
        self.computers[name] = computer = Computer(self.world, name)
        computer.call_s = self.plan.append_us / SECOND
        computer.sync_s = self.plan.sync_us / SECOND

    def add_node(self, member: Member, view: View) -> NodeHost:
        """Start a node that the plan did not foresee."""
        self._add_computer(member.name)
        host = NodeHost(self, member, False)
        self.nodes.append(host)
        self.directory[host.id] = self.members[host.name] = host
        host.join(view)
        return host

    def draw_clocks(self) -> tuple[float, float]:
        """Return a random uptime and a random wall-clock skew for a computer, both in seconds."""
        rng, skew_ms = self._clocks, self.plan.skew_ms
        up_s = BOOTED_S + rng.randrange(1_000_000) / 1000
        return up_s, rng.randint(-skew_ms, skew_ms) / 1000

    @contextmanager
    def running(self) -> Iterator[None]:
        log = logging.getLogger("dynamo_ray")
        errors, before = _ErrorHandler(self), (log.propagate, log.handlers)
        with ExitStack() as stack:
            stack.enter_context(simulated(self.world, self.computers))
            stack.enter_context(installed(self))
            log.propagate, log.handlers = False, [errors]
            try:
                yield
            finally:
                self.world.close()
                log.propagate, log.handlers = before

    def start(self) -> None:
        for node in self.nodes:
            node.start()
        self._wait_for(lambda: all(node.has_record for node in self.nodes))
        self.spread_view()
        for coordinator in self.coordinators:
            coordinator.start()
        self._wait_for(lambda: all(host.server is not None for host in self.coordinators))
        self.spread_view()
        self.first_view = self.view()

    def _wait_for(self, is_done: Callable[[], bool]) -> None:
        if not self.run(START_S, is_done):
            raise TimeoutError(
                f"the simulated cluster did not start within {START_S:g} virtual seconds; rerun"
                f" seed {self.world.seed} to reproduce the failure"
            )

    def run(self, for_s: float, is_done: Callable[[], bool]) -> bool:
        """Run the simulation until `is_done()` is True. Return False if `for_s` passes first."""
        ends_at = self.world.now + for_s
        while not is_done():
            if self.world.now >= ends_at:
                return False
            self.world.run(POLL_S)
        return True

    @property
    def embedded(self) -> list[CoordinatorServer]:
        """The current coordinators of the clients that coordinate their own requests."""
        return [channel._server for channel in self.embedded_channels]

    def view(self) -> View:
        view = View()
        for host in self.members.values():
            if host.is_serving:
                view = merge_views(view, host.server.view)
        return view

    def spread_view(self) -> None:
        view = self.view()
        for host in self.members.values():
            if host.is_serving:
                host.learn(view)

    @property
    def now_us(self) -> int:
        return int(self.world.now * SECOND)

    def undo_faults(self) -> None:
        self.network.link_quality = DEFAULT_LINKS
        self.network.heal_all()
        for host in self.members.values():
            if host.ended:
                continue
            if host.process is not None:
                host.process.resume()
                host.process.callback_s = 0.0
            if isinstance(host, NodeHost):
                host.fill(False)
                host.set_shortage("")
                host.computer.disk.failing = False
                if host.up and host.is_damaged:
                    host.stop()  # restart the node, because damage is detected only at startup
            host.start_again()
        if not self.upgrade.is_latest:
            self.upgrade.begin()

    def current_host(self) -> Host:
        process = self.world.current
        assert process is not None, "this method must be called from a simulated process"
        return self.members[process.host]

    def current_level(self) -> int:
        """Return the feature level of the current process. Clients always have the latest level."""
        process = self.world.current
        host = None if process is None else self.members.get(process.host)
        return LATEST if host is None else host.level

    def node(self, name: str) -> NodeHost:
        return next(host for host in self.directory.values() if host.name == name)

    def owners(self, key: bytes) -> tuple[str, ...]:
        return self.preference_list(key)[: self.plan.n]

    def preference_list(self, key: bytes) -> tuple[str, ...]:
        """Return a key's preference list as node names: the owners, then the possible stand-ins."""
        view = self.view() if self.plan.changes else View()
        ring = placed(self.config, view).ring
        preference = ring.preference(partition_of(key, self.plan.partitions))
        return tuple(self.directory[node].name for node in preference)

    def is_connected(self) -> bool:
        serving = [host for host in self.members.values() if host.is_serving]
        nodes = [host.id for host in serving if isinstance(host, NodeHost)]
        for server in (*(host.server for host in serving), *self.embedded):
            peers = [server.peers[node] for node in nodes if node in server.peers]
            if server.detector.suspected or not all(peer.connected for peer in peers):
                return False
        return True

    def is_quiet(self) -> bool:
        """Return whether all members are up and idle, and no hints, repairs or moves remain."""
        remaining = [node for node in self.nodes if not node.ended]
        if not all(host.is_serving for host in (*remaining, *self.coordinators)):
            return False
        servers = [host.server for host in self.coordinators if host.server is not None]
        if any(server.in_flight for server in (*servers, *self.embedded)):
            return False
        if any(len(n.replica.hints) or n.replica.in_doubt or n.is_busy for n in remaining):
            return False
        if not all(node.replica.dots.begun for node in remaining):  # read-only after a full disk
            return False
        return self.operator.is_done and self.upgrade.is_done

    def lost_votes(self) -> set[int]:
        return {partition for partition, n in self._recovering().items() if n > self.plan.n // 2}

    def has_votes(self) -> bool:
        """Return whether every owner has the voting history that it needs to serve exact keys."""
        # Partitions in which a majority of the owners lost their votes are ignored, because they
        # cannot recover without an operator.
        return self._recovering().keys() == self.lost_votes()

    def accept_losses(self) -> None:
        """Run `repair accept-loss` at every node, so exact keys with lost votes work again."""
        for node in self.nodes:
            if node.is_serving and not node.ended and node.node.exact is not None:
                node.call_inside(node.node.exact.accept_loss, range(self.plan.partitions))

    def _recovering(self) -> Counter[int]:
        remaining = [node.node.exact for node in self.nodes if node.is_serving and not node.ended]
        acceptors = [owner.acceptor for owner in remaining if owner is not None]
        return Counter(one for acceptor in acceptors for one in acceptor.without_votes)

    def on_acknowledged(self, write: Write) -> None:
        """Check that a write that was just acknowledged is in the logs of at least W nodes."""
        now_us = self.now_us
        remaining = [
            node.witness.logged.get(write.key) for node in self.nodes if not node.is_zombie
        ]
        self.history.on_zombie_ack(write, now_us, remaining)
        # Skip writes that a node lost after it replied, but before the client got its reply.
        if self.durability.survives_process and not self.history.loss_times(write):
            states = [node.witness.logged.get(write.key) for node in self.nodes]
            states += [node.witness.hinted_copy(write.key) for node in self.nodes]
            self.history.on_acknowledged(write, now_us, states)

    def fire_event(self, host: str, event: str) -> None:
        """Report an event at `host`, so that faults scheduled for that event are triggered."""
        if self.on_event is None:
            return
        # Trigger them either right after the current callback, or after its replies are sent.
        if self._points.random() < 0.5:
            self.world.next(self.on_event, host, event)
        else:
            self.world.next(self.world.soon, None, self.on_event, host, event)

    def on_sent(self, stream: WatchedStream, frame: WireFrame) -> None:
        request = stream.requests.pop(frame.call, None)
        if request is not None:
            self.node(stream.host).witness.check_reply(request, frame.message)
            if isinstance(request, Merge) and request.durable and frame.kind == Merged.KIND:
                if isinstance(sender := self.members.get(stream.other.host), NodeHost):
                    sender.witness.delivered_to |= dict.fromkeys(request.keys, stream.host)
        if frame.kind == ClientRange.KIND:
            self.requested_at[stream.host] = self.now_us
        if self.trace is not None and (message := frame.message) is not None:
            now_us = self.now_us
            self.trace.append((now_us, stream.host, stream.other.host, message))

    def on_received(self, stream: WatchedStream, frame: WireFrame) -> None:
        host = self.members.get(stream.host)
        if isinstance(host, NodeHost):
            if frame.kind in DURABLE_KINDS:
                stream.requests[frame.call] = frame.message
            if host.level < LATEST:
                host.witness.check_request(stream.other.host, frame.kind, frame.fields)
        self.fire_event(stream.host, NAMES.get(frame.kind, ""))

    def on_inline_input(self, stream: WatchedStream, chunk: bytes) -> None:
        host = self.members.get(stream.host)
        if isinstance(host, NodeHost):
            host.witness.mints_in_chunk = mints_in(chunk)

    def set_shortage(self, host: NodeHost, housekeeping: Housekeeping) -> None:
        """Report low memory or disk space to the node on `host`, if that fault is active there."""
        if host.shortage:
            used, space = SHORTAGE_READINGS[host.shortage]
            admission = housekeeping._server.node.admission
            admission.memory.on_sample(used, 0, 100)
            admission.disk.on_sample(space)


class _ErrorHandler(logging.Handler):
    def __init__(self, cluster: SimCluster) -> None:
        super().__init__(logging.ERROR)
        self._cluster = cluster

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and record.exc_info[1] is not None:
            text = f"{record.getMessage()}: {record.exc_info[1]!r}"
            now_us = int(self._cluster.world.now * SECOND)
            self._cluster.history.violation("error", now_us, text)
