"""Builds a simulated cluster, with its members, network and disks, from the parameters of a run."""

import logging
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member, partition_of
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.messages.messages import Merge, Merged, Mint, Minted
from dynamo_ray.core.messages.ranges import ClientRange
from dynamo_ray.server.coordinator.embedded import EmbeddedChannel
from dynamo_ray.server.coordinator.server import CoordinatorServer
from dynamo_ray.sim.black_box.limits import Span
from dynamo_ray.sim.checkers.history import Write
from dynamo_ray.sim.checkers.instruments import install
from dynamo_ray.sim.checkers.state_machines import check_state_machines
from dynamo_ray.sim.checkers.witness import DURABLE_KINDS, Witness, witness_of
from dynamo_ray.sim.faults.operator import Operator
from dynamo_ray.sim.faults.periods import FaultPeriods
from dynamo_ray.sim.faults.rolling_restart import RollingRestart
from dynamo_ray.sim.hosts import Hosts, NodeHost
from dynamo_ray.sim.network import NAMES, WatchedNetwork, WatchedStream, WireFrame
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.resends import count_resends
from dynamo_ray.sim.virtual.network import DEFAULT_LINKS, Stream
from dynamo_ray.sim.virtual.patching import Patches, simulated
from dynamo_ray.sim.virtual.world import World

START_S = 30.0
POLL_S = 0.01


class SimCluster(Hosts):
    """A simulated cluster. Its nodes are named n1, n2, ... and its coordinators c1, c2, ..."""

    def __init__(self, world: World, plan: Plan) -> None:
        super().__init__(world, plan, WatchedNetwork(world, plan.link_quality, self))
        self.trace: list[tuple[int, str, str, Any]] | None = None
        self.on_message: Callable[[str, str, WireFrame], None] | None = None
        """If set, it gets each message that is about to leave, after its sender and receiver."""
        self.requested_at: dict[str, int] = {}
        """The time in µs at which each client sent its latest prefix query."""
        self.embedded_channels: list[EmbeddedChannel] = []
        self.resends = Counter[str]()
        self.rolling_restart = RollingRestart(self)
        self.operator = Operator(self)
        self.periods = FaultPeriods(self, self.operator, lambda: self.embedded)
        for host in self.directory.values():
            host.witness = Witness(host)

    def add_node(self, member: Member, view: View) -> NodeHost:
        """Create and start an additional node in the middle of a simulated run."""
        self._add_computer(member.name)
        host = NodeHost(self, member, False)
        host.witness = Witness(host)
        self.nodes.append(host)
        self.directory[host.id] = self.members[host.name] = host
        host.join(view)
        return host

    @contextmanager
    def running(self) -> Iterator[None]:
        with simulated(self.world, self.computers), Patches() as patches, closing(self.world):
            install(patches, self)
            count_resends(patches, self.resends)
            check_state_machines(patches)
            log = logging.getLogger("dynamo_ray")
            patches.set(log, propagate=False, handlers=[_ErrorHandler(self)])
            yield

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
        self.periods.start()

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
        """The coordinators that currently run inside simulated client processes."""
        return [channel._server for channel in self.embedded_channels]

    def undo_faults(self) -> None:
        self.network.link_quality = DEFAULT_LINKS
        self.network.heal_all()
        for host in self.members.values():
            if host.ended:
                continue
            host.wake()
            host.correct_clock()
            host.set_clock(0.0)
            if host.process is not None:
                host.process.resume()
                host.process.callback_s = 0.0
            if isinstance(host, NodeHost):
                host.fill(False)
                host.computer.stall("")
                host.set_shortage("")
                host.computer.disk.failing = False
                if host.up and host.is_damaged:
                    host.stop()  # restart the node, because damage is detected only at startup
            host.start_again()

    def node(self, name: str) -> NodeHost:
        return next(host for host in self.directory.values() if host.name == name)

    def owners(self, key: bytes) -> tuple[str, ...]:
        return self.preference_list(key)[: self.plan.n]

    def preference_list(self, key: bytes) -> tuple[str, ...]:
        """Return a key's preference list as node names: the owners, then the fallback nodes."""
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
        """Return whether all members are idle, and no hints, repairs or transfers remain."""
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
        return self.operator.is_done and self.rolling_restart.is_done

    def has_votes(self) -> bool:
        """True if nodes have recovered all lost Paxos state, except where an operator must act."""
        # Partitions in which a majority of the owners lost their votes are ignored, because they
        # cannot recover without an operator.
        return self._recovering().keys() == self.lost_votes()

    def accept_losses(self) -> None:
        """Run `repair accept-loss` at every node, to unblock keys whose Paxos state was lost."""
        for node in self.nodes:
            if node.is_serving and not node.ended and node.node.exact is not None:
                node.call_inside(node.node.exact.accept_loss, range(self.plan.partitions))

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
            states += [witness_of(node).hinted_copy(write.key) for node in self.nodes]
            self.history.on_acknowledged(write, now_us, states)

    def on_sent(self, stream: WatchedStream, frame: WireFrame) -> None:
        request = stream.requests.pop(frame.call, None)
        if request is not None:
            witness, reply = witness_of(self.node(stream.host)), frame.message
            witness.check_reply(request, reply)
            if isinstance(request, Mint) and isinstance(reply, Minted):
                witness.record_overtaken(request, reply)
            if isinstance(request, Merge) and request.durable and frame.kind == Merged.KIND:
                if isinstance(sender := self.members.get(stream.other.host), NodeHost):
                    witness_of(sender).delivered_to |= dict.fromkeys(request.keys, stream.host)
        if frame.kind == ClientRange.KIND:
            self.requested_at[stream.host] = self.now_us
        if self.on_message is not None:
            self.on_message(stream.host, stream.other.host, frame)
        if self.trace is not None and (message := frame.message) is not None:
            self.trace.append((self.now_us, stream.host, stream.other.host, message))

    def on_received(self, stream: WatchedStream, frame: WireFrame) -> None:
        host = self.members.get(stream.host)
        if isinstance(host, NodeHost) and frame.kind in DURABLE_KINDS:
            stream.requests[frame.call] = frame.message
        self.fire_event(stream.host, NAMES.get(frame.kind, ""))

    def on_reset(self, stream: Stream) -> None:
        self.limits.breaks.append(
            Span(stream.host, self.now_us, self.now_us, peer=stream.other.host)
        )

    def on_inline_input(self, stream: WatchedStream, chunk: bytes) -> None:
        host = self.members.get(stream.host)
        if isinstance(host, NodeHost):
            witness_of(host).inline_input = chunk


class _ErrorHandler(logging.Handler):
    def __init__(self, cluster: SimCluster) -> None:
        super().__init__(logging.ERROR)
        self._cluster = cluster

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and record.exc_info[1] is not None:
            text = f"{record.getMessage()}: {record.exc_info[1]!r}"
            self._cluster.history.violation("error", self._cluster.now_us, text)
