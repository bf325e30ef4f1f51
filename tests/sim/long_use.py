"""Run a cluster through days of ordinary use in virtual time, and record each day.

Every day has the same work on new keys: sessions with short lifetimes, jobs that are deleted when
done, carts, locks, counters, a long series of reads that find nothing, and clients that connect for
one request. Members are killed and restarted, and the night is idle. Every result is compared with
a model. The amount of live data is constant, so each morning should look like the one before.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass, field

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View, merge_views
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator.embedded import embedded_channel
from dynamo_ray.server.coordinator.server import open_coordinator
from dynamo_ray.server.node.server import open_node
from dynamo_ray.sim.virtual.computers import Computer
from dynamo_ray.sim.virtual.network import Network
from dynamo_ray.sim.virtual.patching import simulated
from dynamo_ray.sim.virtual.world import World
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.keys import client_credentials, client_token
from dynamo_ray.wire.options import Options
from tests.sim.census import Census, census_of

NODES, COORDINATORS = ("n1", "n2", "n3", "n4"), ("c1", "c2")
CARTS = 5
LIVE_KEYS = 2 * CARTS + 3  # the carts and the counter of each program, and the counter of visits


@dataclass(frozen=True)
class Routine:
    """The length and the load of a day. The first third is working time, the rest is idle."""

    days: int
    day_s: float
    rounds: int
    misses: int
    tick_s: float
    """The interval of ticks and heartbeats, which cost most of the time of a long run."""

    def settings(self) -> Settings:
        times = Times(
            tick_s=self.tick_s,
            heartbeat_s=self.tick_s,
            suspect_s=3 * self.tick_s,
            purge_s=self.day_s / 24,
            grace_s=self.day_s / 6,
            snapshot_s=self.day_s / 24,
            repair_s=self.day_s / 12,
        )
        return Settings(partitions=8, times=times)


@dataclass
class Day:
    """The measurements of one day. The censuses are taken at the end of the night."""

    latencies_s: list[float] = field(default_factory=list)
    night_events: int = 0
    copies: int = 0
    censuses: dict[str, Census] = field(default_factory=dict)
    resources: Counter[str] = field(default_factory=Counter)


def live_through(routine: Routine, seed: int = 1) -> list[Day]:
    """Return the measurements right after the start, followed by those of each day."""
    world = World(seed)
    computers = {name: Computer(world, name) for name in NODES}
    with simulated(world, computers):
        try:
            cluster = Deployment(world, computers, routine)
            days = [Day()]
            cluster.measure(days[0])
            days += [cluster.live(number) for number in range(routine.days)]
        finally:
            world.close()
    assert not world.problems, world.problems
    return days


class Deployment:
    """The members and two clients. n1, c1 and the clients are never restarted."""

    def __init__(self, world, computers, routine):
        self.world, self.computers, self.routine = world, computers, routine
        self.network = Network(world)
        chance = world.stream("ids")
        members = tuple(Member(chance.randbytes(8), name) for name in NODES)
        self.config = ClusterConfig(chance.randbytes(16), "long", routine.settings(), members)
        self.secrets = [chance.randbytes(32)]
        self.processes, self.servers = {}, {}
        for name in (*NODES, *COORDINATORS):
            self.start(name, is_first=True)
        self.programs = {name: Program(self, name) for name in ("remote", "embedded")}

    def process(self, name):
        process = self.network.join(self.world.process(f"{name} at {self.world.now}", name))
        # The monotonic clock passes 2**32 milliseconds during the second day.
        process.monotonic_offset_s = 2**32 / 1000 - 1.2 * self.routine.day_s
        self.processes[name] = process
        return process

    def view(self):
        view = View()
        for server in self.servers.values():
            view = merge_views(view, server.view)
        return view

    def start(self, name, is_first=False):
        config, secrets = self.config, self.secrets
        if name in NODES:
            member = config.member(name)
            opening = open_node(config, secrets, member, f"/{name}", name, self.view(), is_first)
        else:
            opening = open_coordinator(config, secrets, name, name, self.view())
        self.servers[name] = self.world.call(self.process(name), opening, 600)

    def stop(self, name, gracefully=False):
        server, process = self.servers.pop(name), self.processes[name]
        if gracefully:
            self.world.call(process, server.close())
        process.kill()

    def live(self, number) -> Day:
        world, routine, day = self.world, self.routine, Day()
        hour_s, morning = routine.day_s / 24, world.now
        programs = self.programs.values()
        tasks = [world.start(one.process, one.work(number, day)) for one in programs]
        for name, gracefully in (("n2", False), ("c2", False), ("n3", True)):
            world.run(hour_s)
            self.stop(name, gracefully)
            world.run(hour_s)
            self.start(name)
        assert world.run(6 * hour_s, lambda: all(task.done() for task in tasks))
        for task in tasks:
            task.result()
        world.run(morning + 22 * hour_s - world.now)
        events = world.events
        world.run(2 * hour_s)
        day.night_events = world.events - events
        self.measure(day)
        return day

    def measure(self, day):
        roots = self.servers | {name: one.client for name, one in self.programs.items()}
        day.censuses = {name: census_of(root) for name, root in roots.items()}
        for name in roots:
            day.resources[f"tasks of {name}"] = len(asyncio.all_tasks(self.processes[name]))
        disk_bytes = []
        for name, computer in self.computers.items():
            files = [file for _, file in computer.disk._files()]
            day.resources[f"files of {name}"] = len(files)
            disk_bytes.append(sum(len(file.content) for file in files))
            node = self.servers[name].node
            day.copies += sum(map(len, node.replica.maps))
            day.copies += sum(bool(key) for of in node.exact.registers.maps for key in of)
        # The size of one disk varies widely with the time of the node's last snapshots.
        day.resources["KiB on the fullest disk"] = max(disk_bytes) >> 10
        day.resources["connections"] = len(self.network._streams)
        day.resources["timers"] = self.count_timers()

    def count_timers(self):
        """Count the pending timers, except one timer for the deadlines of each open connection."""
        # Whether a connection has that timer depends on gossip's random choice of peers.
        callbacks = [entry.callback for *_, entry in self.world._timers if not entry.cancelled()]
        deadlines = {
            x for x in callbacks if getattr(x, "__func__", None) is Connection._expire_calls
        }
        return len(callbacks) - sum(one.__self__.closed_by is None for one in deadlines)


class Program:
    """A long-lived client process, with a model of what its keys must hold."""

    def __init__(self, cluster, name):
        self.cluster, self.name, self.routine = cluster, name, cluster.routine
        self.process = cluster.process(name)
        self.chance = cluster.world.stream(name)
        self.client = cluster.world.call(self.process, self.connect(name == "embedded"), 600)
        self.carts, self.count = {}, 0

    async def connect(self, is_embedded):
        cluster = self.cluster
        if is_embedded:
            channel = await embedded_channel(cluster.config, cluster.secrets, cluster.view())
            session = Session([], None, {"here": channel})
        else:
            addresses = [(one.host, one.port) for one in cluster.view().coordinators()]
            credentials = client_credentials(client_token(cluster.secrets[0]))
            options = Options(interval_s=self.routine.tick_s)
            session = Session(addresses, credentials, options=options)
        await session.open(60.0)
        return AsyncClient(session)

    async def work(self, number, day):
        routine = self.routine
        for i in range(routine.misses):
            assert not (await self.timed(day, self.client.get(f"missing:{number}:{i}"))).values
        for i in range(routine.rounds):
            began = runtime.monotonic()
            await self.one_round(f"{self.name}:{number}:{i}", day)
            if i % 10 == 0:
                await self.visit()
            await asyncio.sleep(began + routine.day_s / 3 / routine.rounds - runtime.monotonic())

    async def timed(self, day, operation):
        began = runtime.monotonic()
        result = await operation
        day.latencies_s.append(runtime.monotonic() - began)
        return result

    async def one_round(self, tag, day):
        client, exact, value = self.client, self.client.exact, tag.encode()
        await self.timed(day, client.put(f"session:{tag}", value, ttl_s=5))
        assert (await self.timed(day, client.get(f"session:{tag}"))).value == value

        cart = f"cart:{self.name}:{self.count % CARTS}"
        found = await self.timed(day, client.get(cart))
        assert found.value == self.carts.get(cart)
        await self.timed(day, client.put(cart, value, found.context))
        self.carts[cart] = value

        jobs = [f"job:{tag}:{i}" for i in range(3)]
        await self.timed(day, client.put_many(dict.fromkeys(jobs, value)))
        assert [key async for key in client.keys(f"job:{tag}:")] == [job.encode() for job in jobs]
        await self.timed(day, client.delete_many(jobs))
        assert not (await self.timed(day, client.get(jobs[0]))).values

        self.count += 1
        assert await self.timed(day, exact.add(f"count:{self.name}")) == self.count
        lock = await self.timed(day, exact.put(f"lock:{tag}", value, if_absent=True, ttl_s=30))
        if self.chance.random() < 0.5:  # the other locks expire
            await self.timed(day, exact.delete(f"lock:{tag}", if_version=lock.version))

    async def visit(self):
        """Use a client for one request of each kind, as a short task does."""
        client = await self.connect(is_embedded=False)
        await client.get("missing")
        await client.exact.add("visits")
        await client.close()
