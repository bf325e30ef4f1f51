"""Hosts, which run the real node and coordinator servers in simulated processes."""

from collections import Counter
from collections.abc import Callable
from typing import Any, NoReturn, Protocol

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View, merge_views
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.node.disk_check import Verdict
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.node.status import strays
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Durability, Settings
from dynamo_ray.server.coordinator.server import CoordinatorServer, open_coordinator
from dynamo_ray.server.node.server import NodeServer, open_node
from dynamo_ray.sim.black_box.limits import Limits, Loss, Span
from dynamo_ray.sim.checkers.history import History, RunConfig
from dynamo_ray.sim.checkers.mints import Mints
from dynamo_ray.sim.network import REDIS_PORT, WatchedNetwork
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.virtual.computers import Computer
from dynamo_ray.sim.virtual.times import MILLISECOND, SECOND
from dynamo_ray.sim.virtual.world import BOOTED_S, EPOCH_S, KilledError, Process, World

RESTART_S = 0.2
VERSION_BYTES_MAX = 200  # of a simulated value, with its part of the clock
# The most free bytes on a nearly full disk: enough for a few appends or part of a snapshot.
FREE_BYTES_MAX = 8192
TIME_SERVICE_S = 3.0  # how long the system clock stays behind after a freeze
LEAVE_S = 2.0  # how long a removed node keeps running, so that others learn of its removal


class Host:
    def __init__(self, cluster: Hosts, name: str) -> None:
        self.cluster, self.name = cluster, name
        self.world = cluster.world
        self.clock_s, self.skew_s = cluster.draw_clocks()
        self.clock_error_s = 0.0
        self.process: Process | None = None
        self.server: Any = None
        """The server in the current process, or None while the member is starting or down."""
        self.ended = self.is_closing = False
        self.was_closed = False
        self.runs = 0
        self._wake: Callable[[], None] | None = None

    @property
    def up(self) -> bool:
        """True while the member's process is alive, even if its server is still starting."""
        return self.process is not None and not self.process.is_dead

    @property
    def paused(self) -> bool:
        return self.process is not None and self.process.is_paused

    @property
    def is_serving(self) -> bool:
        return self.up and not self.paused and self.server is not None and not self.is_closing

    def start(self) -> None:
        self.runs += 1
        process = self.world.process(f"{self.name}#{self.runs}", self.name)
        self.process = self.cluster.network.join(process)
        process.monotonic_offset_s = self.clock_s
        self.set_clock(self.clock_error_s)
        if self.cluster.plan.inline_serving:
            process.use_inline_serving()
        self.server, self.is_closing = None, False
        self.world.start(process, self._open(process))

    def start_again(self) -> None:
        if not self.up and not self.ended and self.name not in self.cluster.powered_off:
            self.start()

    async def _open(self, process: Process) -> None:
        try:
            self.server = await self.open()
            self.on_start()
        except Exception as error:
            self.on_failed_start(error)
            self.world.next(self._abort_start, process)

    def _abort_start(self, process: Process) -> None:
        if self.process is process and self.up:
            self.stop()
            self.start_later()

    async def open(self) -> Any:
        raise NotImplementedError

    def on_start(self) -> None:
        """Hook that runs after the server has started successfully."""

    def on_failed_start(self, error: Exception) -> None:
        raise error

    def suspend(self, is_frozen: bool) -> bool:
        """Stop the machine until `wake`, or return False if it is not running."""
        if not self.up or self._wake is not None:
            return False
        self._wake = (self.world.freeze if is_frozen else self.world.sleep)(self.name)
        return True

    def wake(self) -> None:
        if (wake := self._wake) is not None:
            self._wake = None
            wake()
            self.world.after(TIME_SERVICE_S, None, self.correct_clock)

    def correct_clock(self) -> None:
        """Advance the system clock by the time that it lost in a freeze, unless still frozen."""
        if self._wake is None:
            self.world.clocks[self.name].correct()

    def stop(self, power_loss: bool = False) -> None:
        self.wake()
        if self.process is not None and self.up:
            self.cluster.network.drop_output(self.process)
            self.process.kill()
            self._note_break()
        self.server = None

    def _note_break(self) -> None:
        """Tell the checkers that this member's connections end, so that puts may be resent."""
        self.cluster.limits.breaks.append(Span(self.name, self.now_us, self.now_us))

    def restart(self, away_s: float) -> None:
        """Stop the member gracefully, like SIGTERM, and start it again `away_s` seconds later."""
        process, server = self.process, self.server
        assert process is not None
        self.is_closing = True
        self._note_break()

        async def close() -> None:
            await self.close(server)
            self.world.next(self._on_closed, process, away_s)

        self.world.start(process, close())

    async def close(self, server: Any) -> None:
        await server.close()

    def _on_closed(self, process: Process, away_s: float) -> None:
        if self.process is process and self.up:
            self.was_closed = True
            self.stop()
            self.world.after(away_s, None, self.start_again)

    def start_later(self) -> None:
        self.world.after(RESTART_S, None, self.start_again)

    def call_inside(self, action: Callable[..., Any], *args: Any) -> Any:
        assert self.process is not None
        before = self.world.current
        self.world.enter(self.process)
        try:
            self.process.end_inline_serving()
            return action(*args)
        finally:
            self.world.enter(before)

    def learn(self, view: View) -> None:
        """Merge `view` into the server's view, as admin commands do through Ray."""
        self.call_inside(self.server.learn, view)

    @property
    def now_us(self) -> int:
        return self.cluster.now_us

    @property
    def wall_ms(self) -> int:
        return int((EPOCH_S + self.world.now + self.skew_s) * 1000)

    def set_clock(self, error_s: float) -> None:
        """Make the system clock wrong by `error_s`, beyond its usual skew."""
        self.clock_error_s = error_s
        if self.process is not None:
            self.process.wall_offset_s = self.skew_s + error_s


class CoordinatorHost(Host):
    server: CoordinatorServer | None

    async def open(self) -> CoordinatorServer:
        cluster = self.cluster
        view = merge_views(cluster.first_view, cluster.view())
        port = next((one.port for one in view.coordinators() if one.name == self.name), 0)
        founders, place = cluster.config.members, ("", "")
        if cluster.plan.spread:
            place = founders[cluster.coordinators.index(self) % len(founders)].place
        return await open_coordinator(
            cluster.config, [cluster.secret], self.name, self.name, view, port, *place
        )

    def on_start(self) -> None:
        if self.cluster.plan.redis_clients and self.server:
            self.server.add_ons.redis.serve(REDIS_PORT)

    async def close(self, server: CoordinatorServer) -> None:
        await server.leave(self.cluster.settings.times.timeout_s)
        await server.close()


class NodeObserver(Protocol):
    """The interface of the checker that tracks a simulated node's data (checkers/witness.py).

    The simulator calls it when the node stops or loses its data.
    """

    logged: dict[bytes, bytes]
    synced: dict[bytes, bytes]
    ever_owned: frozenset[int]

    @property
    def kept(self) -> dict[bytes, bytes]: ...
    def on_stop(self, power_loss: bool, /) -> None: ...
    def record_lost(self, states: dict[bytes, bytes], /) -> None: ...


class NodeHost(Host):
    """A simulated storage node across its restarts. Each run is a real `NodeServer`.

    member      the node's entry in the ring
    computer    the simulated machine that has the node's disk
    is_founder  whether the node is one of those with which the cluster was created
    seed_view   the membership view with which the node starts
    witness     observes what the node logs and loses, for the checkers

    The flags record which faults the node has suffered, so that the checkers know which losses of
    data and which failed starts to excuse.
    """

    server: NodeServer | None

    def __init__(self, cluster: Hosts, member: Member, is_founder: bool) -> None:
        super().__init__(cluster, member.name)
        self.member, self.id = member, member.node
        self.history: History = cluster.history
        self.settings: Settings = cluster.settings
        self.is_founder = is_founder
        self.computer: Computer = cluster.computers[member.name]
        self.seed_view = View()
        self.last: NodeServer
        """The latest server that recovered its data, even if its process has since exited."""
        self.weight = member.weight
        self.shortage = ""
        """The resource that this node is short of because of a `crowded` fault, or "" if none."""
        self.is_zombie = False
        self.was_damaged = False
        self.is_damaged = self.lost_power = self.has_bad_sync = False
        """Flags for the disk faults that have occurred since the node last started."""
        self.was_full = False
        self.had_old_disk = False
        self.has_old_disk = False
        """True from the restore of a volume snapshot until the node serves again."""
        self.witness: NodeObserver

    async def open(self) -> NodeServer:
        cluster = self.cluster
        is_first = self.is_founder and not self.has_started and not self.is_damaged
        return await open_node(
            cluster.config,
            [cluster.secret],
            self.member,
            f"/{self.name}",
            self.name,
            self.seed_view,
            is_first,
        )

    def join(self, view: View) -> None:
        self.seed_view = view
        self.start()

    def on_start(self) -> None:
        if self.runs > 1 and self.server is not None and not self.server.had_peers:
            self._rejoin(self.server)

    def _rejoin(self, server: NodeServer) -> None:
        """Send the membership view to all members, repeatedly, until they have all started."""
        # This imitates actors/hosting/rejoining.py.
        if self.server is not server:
            return
        if self.is_serving:
            self.cluster.spread_view()
        if not all(host.is_serving or host.ended for host in self.cluster.members.values()):
            self.world.after(RESTART_S, None, self._rejoin, server)

    def on_failed_start(self, error: Exception) -> None:
        has_bad_disk = self.is_damaged or self.has_bad_sync
        if not (has_bad_disk or self.computer.disk.room is not None):
            self.violation(
                "start", f"{self.name} failed to start although its disk is healthy: {error!r}"
            )

    def stop(self, power_loss: bool = False) -> None:
        super().stop()
        self.witness.on_stop(power_loss)
        durability = self.cluster.durability
        is_safe = durability.survives_power if power_loss else durability.survives_process
        if self.is_damaged or not is_safe:
            self.note_loss()
        self.lost_power = self.lost_power or power_loss
        if power_loss:
            self.computer.lose_power()
            self.clock_s, _ = self.cluster.draw_clocks()
        else:
            self.computer.disk.end_process()

    def on_view(self) -> None:
        self.witness.ever_owned |= self.replica.owned
        if self.id in self.placement.view.removals and not self.ended:
            self.ended = True
            if self.weight > 0:  # the node was not leaving, so it has not transferred its data
                self.lose(self.witness.kept)
            self.world.after(LEAVE_S, None, self.stop)

    def oust(self) -> None:
        """Record that this node has been replaced, although it may still run."""
        self.is_zombie = True
        self.cluster.limits.replaced.append(Span(self.name, self.now_us))
        self.lose(self.witness.kept)

    def lose(self, states: dict[bytes, bytes]) -> None:
        """Record that the cluster has lost this node for good, with the `states` that it kept."""
        self.note_loss()
        self.witness.record_lost(states)
        for span in self.cluster.limits.replaced if self.ended else ():
            if span.member == self.name:
                span.ended = min(span.ended, self.now_us)

    def note_loss(self) -> None:
        """Tell the checkers that a fault may have cost this node data."""
        self.cluster.limits.losses.append(Loss(self.name, self.now_us, self.now_us))

    def leave(self) -> None:
        """Set the node's weight to 0, so that it gives up all its partitions. Idempotent."""
        self.weight = 0.0
        server = self.server
        if self.has_record and server is not None and server.record is not None:
            if server.record.weight:
                self.call_inside(server.weigh, 0.0)

    def fill(self, is_full: bool) -> None:
        disk, rng = self.computer.disk, self.world.stream(f"room {self.name}")
        room = rng.randint(0, FREE_BYTES_MAX) if is_full and rng.random() < 0.4 else 0
        disk.room = room if is_full else None
        self.was_full = self.was_full or is_full
        disk.truncate_fails = is_full and rng.random() < 0.2

    def set_shortage(self, shortage: str) -> None:
        self.shortage = shortage
        if self.has_record and self.server is not None:
            assert self.process is not None
            self.call_inside(self.server.housekeeping.check_usage, self.process.time())

    def damage(self, kind: str, where: str) -> None:
        """Inject a disk fault, such as a bit flip, into files whose paths start with `where`."""
        disk, rng = self.computer.disk, self.world.stream(f"damage {self.name}")
        self.was_damaged = True
        # At durability `synced`, a failed fsync cannot lose acknowledged writes.
        self.is_damaged |= kind != "fsync" or not self.cluster.durability.survives_power
        if self.is_damaged:
            self.note_loss()
        if kind == "fsync":
            disk.failing = self.has_bad_sync = True
        elif kind == "wipe":
            disk.wipe()
        else:
            is_in_parts = self.cluster.plan.keys_per_pass is not None
            fail = disk.fail_sector if is_in_parts else disk.fail_reads
            action = disk.flip if kind == "flip" else fail
            for _ in range(rng.randint(1, 3)):
                action(where)

    def fail(self, why: str) -> NoReturn:
        """Simulate the server exiting on a fatal error, such as a failed fsync, and restart it."""
        if not (self.is_damaged or self.has_bad_sync):
            self.violation("start", f"{self.name} exited although its disk is healthy: {why}")
        self.was_damaged = True
        self.stop()
        self.start_later()
        raise KilledError

    def restart_for(self, verdict: Verdict) -> NoReturn:
        """Simulate the exit of a server that has found its disk outdated, and restart it."""
        if not (self.had_old_disk if verdict.is_old else self.was_damaged):
            self.violation("false alarm", f"{self.name} took its disk for outdated: {verdict}")
        self.stop()
        self.start_later()
        raise KilledError

    def violation(self, rule: str, text: str) -> None:
        self.history.violation(rule, self.now_us, text)

    @property
    def node(self) -> Node:
        return self.last.node

    @property
    def replica(self) -> Replica:
        return self.last.node.replica

    @property
    def placement(self) -> Placement:
        return self.last.placement

    @property
    def peers(self) -> dict[bytes, NodeHost]:
        ids = {member.node for member in self.placement.ring.members}
        directory = self.cluster.directory
        return {one: host for one, host in directory.items() if one in ids and host is not self}

    @property
    def is_active(self) -> bool:
        """True unless the node has been removed or replaced, whether or not it knows that yet."""
        return not self.ended and not self.is_zombie

    @property
    def has_started(self) -> bool:
        return hasattr(self, "last")

    @property
    def is_member(self) -> bool:
        return self.is_active and self.has_started

    @property
    def has_record(self) -> bool:
        return self.is_serving and self.server is not None and self.server.record is not None

    @property
    def has_lost_votes(self) -> bool:
        """True if this node may have lost Paxos state, such as by disk damage or replacement."""
        had_slots = self.weight > 0 or (self.has_started and bool(self.replica.owned))
        return self.was_damaged or self.is_zombie or (self.ended and had_slots)

    @property
    def is_busy(self) -> bool:
        """True while the node is not ready, or has pending log writes or data to send to others."""
        server = self.server
        if server is None or server.record is None or not server.disk_check.may_serve:
            return True
        node = server.node
        is_working = (
            server.log.is_busy or bool(server.log.waiting) or node.background.reaper.is_busy
        )
        return is_working or node.replica.has_corrections or not node.background.source.is_idle

    @property
    def is_drained(self) -> bool:
        """True if a leaving node has transferred all its data and hints, so it can be removed."""
        if not self.has_record or self.is_busy or self.weight:
            return False
        return not (self.replica.owned or self.replica.hints or strays(self.node))


class Hosts:
    """All hosts of a simulated cluster, and the network, clocks and history that they share."""

    def __init__(self, world: World, plan: Plan, network: WatchedNetwork) -> None:
        self.world, self.plan = world, plan
        self.computers: dict[str, Computer] = {}
        self.network = network
        self.settings = plan.settings()
        self.durability = Durability[plan.durability]
        keep_us = int(self.settings.times.remember_s * SECOND)
        grace_us = int(plan.grace_s * 1e6)
        self.history = History(RunConfig(plan.n, plan.r, plan.w, plan.skew_ms, keep_us, grace_us))
        self.mints = Mints()
        self.limits = Limits(
            plan.n,
            plan.w,
            plan.timeout_ms * MILLISECOND,
            has_stand_ins=plan.nodes > plan.n or plan.changes,
            tolerance_us=(2 * plan.skew_ms + 2) * MILLISECOND,
            machines=plan.machines,
            can_lose_machine=plan.can_lose_machine,
            r=plan.r,
            siblings=min(plan.siblings, plan.sibling_bytes // VERSION_BYTES_MAX),
        )
        self.on_event: Callable[[str, str], None] | None = None
        self.first_view = View()
        self.powered_off: set[str] = set()
        """The members that cannot restart, because their machines are off."""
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
        self.limits.nodes = frozenset(one.name for one in members)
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

    def draw_clocks(self) -> tuple[float, float]:
        """Return a random uptime and a random wall-clock skew for a computer, both in seconds."""
        rng, skew_ms = self._clocks, self.plan.skew_ms
        up_s = BOOTED_S + rng.randrange(1_000_000) / 1000
        return up_s, rng.randint(-skew_ms, skew_ms) / 1000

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

    def current_host(self) -> Host:
        process = self.world.current
        assert process is not None, "this method must be called from a simulated process"
        return self.members[process.host]

    def lost_votes(self) -> set[int]:
        return {partition for partition, n in self._recovering().items() if n > self.plan.n // 2}

    def _recovering(self) -> Counter[int]:
        remaining = [node.node.exact for node in self.nodes if node.is_serving and not node.ended]
        acceptors = [owner.acceptor for owner in remaining if owner is not None]
        return Counter(one for acceptor in acceptors for one in acceptor.without_votes)

    def fire_event(self, host: str, event: str) -> None:
        """Report an event at `host`, so that faults scheduled for that event are triggered."""
        if self.on_event is None:
            return
        # Trigger them either right after the current callback, or after its replies are sent.
        if self._points.random() < 0.5:
            self.world.next(self.on_event, host, event)
        else:
            self.world.next(self.world.soon, None, self.on_event, host, event)
