"""A simulated cluster: its members, its network and its disks, as a plan defines them."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from dynamo_ray.core.membership.charter import Charter
from dynamo_ray.core.membership.levels import LATEST
from dynamo_ray.core.membership.membership import View, merge_views
from dynamo_ray.core.membership.ring import Member, partition_of
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.messages.ranges import ClientRange
from dynamo_ray.core.node.space import Space
from dynamo_ray.server.coordinator import CoordinatorServer
from dynamo_ray.server.housekeeping import Housekeeping
from dynamo_ray.sim.history import History, Terms, Write
from dynamo_ray.sim.hosts import CoordinatorHost, Host, NodeHost
from dynamo_ray.sim.instruments import installed
from dynamo_ray.sim.network import NAMES, Frame, WatchedNetwork, WatchedStream
from dynamo_ray.sim.operator import Operator
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.upgrading import Upgrading
from dynamo_ray.sim.witness import ANSWERED
from dynamo_ray.virtual.computers import Computer
from dynamo_ray.virtual.network import CALM
from dynamo_ray.virtual.surroundings import simulated
from dynamo_ray.virtual.times import SECOND
from dynamo_ray.virtual.world import BOOTED_S, World

START_S = 30.0
LOOK_S = 0.01
# The memory (used, of 100) and the disk space that a node sees, by the resource that it lacks.
CROWDED = {
    "memory": (100, None),
    "all memory": (200, None),
    "disk": (0, Space(80, 1000, 100, 0, 0)),
    "all disk": (0, Space(10, 1000, 100, 0, 0)),
    "disk for a moment": (0, Space(80, 1000, 40, 900, 0, 2)),
}


class Cluster:
    """All members of a run, by name: n1 … are nodes, c1 … coordinators."""

    def __init__(self, world: World, plan: Plan) -> None:
        self.world, self.plan = world, plan
        self.computers: dict[str, Computer] = {}
        self.network = WatchedNetwork(world, plan.weather, self)
        self.settings = plan.settings()
        keep_us = int(self.settings.times.remember_s * SECOND)
        self.history = History(
            Terms(plan.n, plan.r, plan.w, plan.durability, plan.skew_ms, keep_us)
        )
        self.on_event: Callable[[str, str], None] | None = None
        self.trace: list[tuple[int, str, str, Any]] | None = None
        self.requested_at: dict[str, int] = {}
        """When each client sent its last prefix query."""
        self.embedded: list[CoordinatorServer] = []
        """The coordinators in the processes of clients."""
        self.first_view = View()
        """The view at the creation of the cluster, which Ray's actors keep."""
        self.upgrading = Upgrading(self, plan.release)
        self.operator = Operator(self)
        chance = world.stream("ids")
        self._clocks, self._points = world.stream("clocks"), world.stream("points")
        self.secret = chance.randbytes(32)
        count = plan.nodes + plan.newcomers
        members = [self._member(i, chance.randbytes(8)) for i in range(count)]
        founders = tuple(members[: plan.nodes])
        self.charter = Charter(chance.randbytes(16), "simulated", self.settings, founders)
        for member in members:
            self.computers[member.name] = computer = Computer(world, member.name)
            computer.call_s = plan.append_us / SECOND
            computer.sync_s = plan.sync_us / SECOND
        everybody = [NodeHost(self, one, one in founders) for one in members]
        self.nodes, self.newcomers = everybody[: plan.nodes], everybody[plan.nodes :]
        self.directory = {host.id: host for host in everybody}
        self.coordinators = [CoordinatorHost(self, f"c{i + 1}") for i in range(plan.coordinators)]
        hosts: list[Host] = [*self.nodes, *self.coordinators]
        self.members = {host.name: host for host in hosts}

    def _member(self, i: int, node_id: bytes) -> Member:
        zone = f"z{i % self.plan.zones}" if self.plan.zones > 1 else ""
        return Member(node_id, f"n{i + 1}", zone)

    def draw_clocks(self) -> tuple[float, float]:
        """Draw how long a computer has been up, and by how much its wall clock is wrong."""
        chance, skew_ms = self._clocks, self.plan.skew_ms
        up_s = BOOTED_S + chance.randrange(1_000_000) / 1000
        return up_s, chance.randint(-skew_ms, skew_ms) / 1000

    @contextmanager
    def running(self) -> Iterator[None]:
        """Replace clocks, network and disks by simulated ones within the block."""
        log = logging.getLogger("dynamo_ray")
        errors, before = _Errors(self), (log.propagate, log.handlers)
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
        """Start the nodes first, as `dynamo_ray.start` does."""
        for node in self.nodes:
            node.start()
        self._wait_for(lambda: all(node.is_known for node in self.nodes))
        self.teach()
        for coordinator in self.coordinators:
            coordinator.start()
        self._wait_for(lambda: all(host.server is not None for host in self.coordinators))
        self.teach()
        self.first_view = self.view()

    def _wait_for(self, is_done: Callable[[], bool]) -> None:
        if not self.run(START_S, is_done):
            raise TimeoutError(f"the cluster did not start within {START_S:g} virtual seconds")

    def run(self, for_s: float, is_done: Callable[[], bool]) -> bool:
        """Run the world until a condition holds; False if it does not in this time."""
        ends_at = self.world.now + for_s
        while not is_done():
            if self.world.now >= ends_at:
                return False
            self.world.run(LOOK_S)
        return True

    def view(self) -> View:
        view = View()
        for host in self.members.values():
            if host.serves:
                view = merge_views(view, host.server.view)
        return view

    def teach(self) -> None:
        """Send the present view to all members, as each command does in the end."""
        view = self.view()
        for host in self.members.values():
            if host.serves:
                host.learn(view)

    @property
    def now_us(self) -> int:
        """The time of the run in µs, as the history has it."""
        return int(self.world.now * SECOND)

    def mend_all(self) -> None:
        self.network.weather = CALM
        self.network.heal_all()
        for host in self.members.values():
            if host.ended:
                continue
            if host.process is not None:
                host.process.resume()
                host.process.callback_s = 0.0
            if isinstance(host, NodeHost):
                host.fill(False)
                host.crowd("")
                host.computer.disk.failing = False
                if host.up and host.is_damaged:
                    host.stop()  # only a start finds the damage, which must be repaired
            host.start_again()
        if not self.upgrading.is_latest:
            self.upgrading.begin()

    def here(self) -> Host:
        process = self.world.current
        assert process is not None, "no process runs"
        return self.members[process.host]

    def release_here(self) -> int:
        """Return the level of the process that runs now; clients always have the latest."""
        process = self.world.current
        host = None if process is None else self.members.get(process.host)
        return LATEST if host is None else host.level

    def node(self, name: str) -> NodeHost:
        """Return the node of that name, even if it has not joined yet."""
        return next(host for host in self.directory.values() if host.name == name)

    def owners(self, key: bytes) -> tuple[str, ...]:
        """Return the names of a key's owners, in the order of mints."""
        return self.order(key)[: self.plan.n]

    def order(self, key: bytes) -> tuple[str, ...]:
        """Return the names of a key's owners, then of the possible stand-ins, in their order."""
        view = self.view() if self.plan.changes else View()
        ring = placed(self.charter, view).ring
        preference = ring.preference(partition_of(key, self.plan.partitions))
        return tuple(self.directory[node].name for node in preference)

    def is_connected(self) -> bool:
        """True if each member is connected with all nodes that run, and suspects none."""
        serving = [host for host in self.members.values() if host.serves]
        nodes = [host.id for host in serving if isinstance(host, NodeHost)]
        for server in (host.server for host in serving):
            peers = [server.peers[node] for node in nodes if node in server.peers]
            if server.detector.suspected or not all(peer.connected for peer in peers):
                return False
        return True

    def is_quiet(self) -> bool:
        """True once nothing is in flight, no hint is left, and no partition is doubted."""
        there = [node for node in self.nodes if not node.ended]
        if not all(host.serves for host in (*there, *self.coordinators)):
            return False
        servers = [host.server for host in self.coordinators if host.server is not None]
        if any(server.in_flight for server in (*servers, *self.embedded)):
            return False
        if any(len(n.replica.hints) or n.replica.in_doubt or n.is_busy for n in there):
            return False
        return self.operator.is_done and self.upgrading.is_done

    # ---- votes on exact keys

    def lost_votes(self) -> set[int]:
        """Return the partitions with too few votes on exact keys left for new owners to copy."""
        return {partition for partition, n in self._heirs().items() if n > self.plan.n // 2}

    def has_votes(self) -> bool:
        """True once all owners vote on exact keys, except where a loss must be accepted first."""
        return self._heirs().keys() == self.lost_votes()

    def accept_losses(self) -> None:
        """Continue with the votes that are left, like the command `repair accept-loss`."""
        for node in self.nodes:
            if node.serves and not node.ended and node.node.exact is not None:
                node.within(node.node.exact.accept_loss, range(self.plan.partitions))

    def _heirs(self) -> Counter[int]:
        """Return how many owners of each partition lack votes that were given for their slots."""
        there = [node.node.exact for node in self.nodes if node.serves and not node.ended]
        acceptors = [owner.acceptor for owner in there if owner is not None]
        return Counter(one for acceptor in acceptors for one in acceptor.without_votes)

    def on_acknowledged(self, write: Write) -> None:
        """Check that an acknowledged write has as many copies as it required."""
        now_us = self.now_us
        there = [node.witness.logged.get(write.key) for node in self.nodes if not node.ousted]
        self.history.on_acknowledged_at_ousted(write, now_us, there)
        # A machine may lose an acknowledged write between the node's answer and the client's.
        if self.plan.durability != "memory" and not self.history.forgot(write):
            states = [node.witness.logged.get(write.key) for node in self.nodes]
            states += [node.witness.owed(write.key) for node in self.nodes]
            self.history.on_acknowledged(write, now_us, states)

    # ---- what happens

    def happened(self, host: str, event: str) -> None:
        """Trigger crash points, right after the present callback or once its answers are sent."""
        if self.on_event is None:
            return
        if self._points.random() < 0.5:
            self.world.next(self.on_event, host, event)
        else:
            self.world.next(self.world.soon, None, self.on_event, host, event)

    def on_sent(self, stream: WatchedStream, frame: Frame) -> None:
        request = stream.requests.pop(frame.call, None)
        if request is not None:
            self.node(stream.host).witness.check_answer(request, frame.message)
        if frame.kind == ClientRange.KIND:
            self.requested_at[stream.host] = self.now_us
        if self.trace is not None and (message := frame.message) is not None:
            now_us = self.now_us
            self.trace.append((now_us, stream.host, stream.other.host, message))

    def on_received(self, stream: WatchedStream, frame: Frame) -> None:
        host = self.members.get(stream.host)
        if isinstance(host, NodeHost):
            if frame.kind in ANSWERED:
                stream.requests[frame.call] = frame.message
            if host.level < LATEST:
                host.witness.check_request(stream.other.host, frame.kind, frame.fields)
        self.happened(stream.host, NAMES.get(frame.kind, ""))

    def crowd(self, host: NodeHost, housekeeping: Housekeeping) -> None:
        """Report a lack of memory or disk space to the node while such a fault lasts."""
        if host.shortage:
            used, space = CROWDED[host.shortage]
            room = housekeeping._server.node.room
            room.memory.on_look(used, 0, 100)
            room.disk.on_look(space)


class _Errors(logging.Handler):
    """Reports each exception that the product logs as a breach."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(logging.ERROR)
        self._cluster = cluster

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and record.exc_info[1] is not None:
            text = f"{record.getMessage()}: {record.exc_info[1]!r}"
            now_us = int(self._cluster.world.now * SECOND)
            self._cluster.history.breach("error", now_us, text)
