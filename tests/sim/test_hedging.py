"""Simulations in which one member stalls or has a slow disk, and callers hardly notice."""

import asyncio
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from random import Random
from statistics import median

import pytest

from dynamo_ray.core.client.call import Call
from dynamo_ray.core.client.coordinators import Coordinators
from dynamo_ray.core.coordination.coordinator import Coordinator
from dynamo_ray.core.coordination.exact_requests import ExactRequests
from dynamo_ray.core.lateness import FEW_KEYS, LOAD_S_PER_KEY, MAX_KEYS, MIN_LATE_S
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run
from dynamo_ray.sim.virtual.network import LinkQuality
from dynamo_ray.sim.workloads.clients import Worker

PLAN = Plan(
    nodes=3,
    partitions=4,
    coordinators=2,
    clients=0,
    timeout_ms=2000,
    timeout_max_s=10.0,
    native=True,
    inline_serving=True,
    link_quality=LinkQuality(delay_us=100, tail_us=50),
)
PATHS = {
    "inline": {},
    "in C": {"inline_serving": False},
    "in Python": {"native": False, "inline_serving": False},
}
STALLS = {"hangs": (1.2, 9.0), "pauses": (0.1, 0.4), "stutters": (0.04, 0.01)}  # stopped, running
KEYS = [b"k%d" % number for number in range(8)]
UNNOTICED_S = 0.03
pytestmark = pytest.mark.extended


class Caller:
    """A lone writer, which checks that every read returns its last write and nothing else."""

    def __init__(self, run, name="caller", is_embedded=False):
        self.world, self.worker = run.world, Worker(run.cluster, name)
        self.worker.is_embedded = is_embedded
        self.world.call(self.worker.process, self.worker.connect())
        self.values, self.sums, self.numbers = {}, dict.fromkeys(KEYS, 0), count()
        self.keys = Random(name)

    async def put(self, key):
        found = await self.worker.client.get(key)
        assert tuple(one.value for one in found.siblings) == self.values.get(key, ())
        self.values[key] = (b"%d" % next(self.numbers),)
        await self.worker.client.put(key, *self.values[key], found.context)

    async def overwrite(self, key):
        """Put without a context, which may leave siblings but must not hide the last value."""
        assert {*self.values.get(key, ())} <= {*(await self.worker.client.get(key)).values}
        self.values[key] = (b"%d" % next(self.numbers),)
        await self.worker.client.put(key, *self.values[key])

    async def add(self, key):
        self.sums[key] += 1
        assert await self.worker.client.exact.add(key, 1) == self.sums[key]

    async def _calls(self, call, seconds, gap_s):
        took_s, until = [], self.world.now + seconds
        while self.world.now < until:
            began = self.world.now
            await call(self, self.keys.choice(KEYS))
            took_s.append(self.world.now - began)
            await asyncio.sleep(gap_s)
        return took_s

    def start(self, call, seconds, gap_s=0.008):
        return self.world.start(self.worker.process, self._calls(call, seconds, gap_s))

    def time(self, call, seconds, gap_s=0.008):
        return self.world.call(self.worker.process, self._calls(call, seconds, gap_s), 600)


@contextmanager
def started(seed=1, **changes):
    with Run(seed, replace(PLAN, **changes), ()) as run:
        run.begin()
        run.world.run(1)
        yield run
        assert not run.world.problems


def stall(run, host, stopped_s, running_s, seconds):
    for number in range(max(1, int(seconds / (stopped_s + running_s)))):
        at = 0.1 + number * (stopped_s + running_s)
        run.world.after(at, None, host.process.pause)
        run.world.after(at + stopped_s, None, host.process.resume)


def first_owner(run):
    return run.cluster.node(run.cluster.owners(KEYS[0])[0])


def hedgings(run):
    servers = [host.server for host in run.cluster.coordinators]
    return [one.hedging for at in servers for one in (at.coordinator, at.exact_requests)]


@pytest.mark.parametrize("call", [Caller.put, Caller.add])
@pytest.mark.parametrize(
    "role, how, path",
    [
        *[(role, how, "inline") for role in ("node", "coordinator") for how in STALLS],
        ("node", "hangs", "in C"),
        ("node", "hangs", "in Python"),
        ("coordinator", "hangs", "in Python"),
    ],
)
def test_stalling_member_delays_no_call_for_long_and_changes_no_result(role, how, call, path):
    with started(**PATHS[path]) as run:
        caller = Caller(run)
        healthy = caller.time(call, 0.4)
        host = first_owner(run) if role == "node" else run.cluster.coordinators[0]
        stall(run, host, *STALLS[how], 1.5)
        took_s = caller.time(call, 1.8)
        assert MIN_LATE_S < max(took_s) < UNNOTICED_S + 2 * median(healthy)
        assert median(took_s) < 1.2 * median(healthy)


@pytest.mark.parametrize("call", [Caller.put, Caller.add])
@pytest.mark.parametrize("timeout_s", [0.05, 0.79])
def test_short_timeout_keeps_the_fast_path_and_outlasts_a_hang(monkeypatch, call, timeout_s):
    with started() as run:
        caller = Caller(run)
        caller.worker.client = caller.worker.client.with_options(timeout_s=timeout_s)
        caller.time(call, 0.2)
        in_python = calls_to(monkeypatch, Call, "start")
        assert len(caller.time(call, 0.4)) > 20 and not in_python
        stall(run, run.cluster.coordinators[0], *STALLS["hangs"], 1)
        assert MIN_LATE_S < max(caller.time(call, 0.5)) < UNNOTICED_S


@pytest.mark.parametrize("call", [Caller.put, Caller.add])
def test_coordinator_inside_the_client_hedges_too(call):
    with started() as run:
        caller = Caller(run, is_embedded=True)
        healthy = caller.time(call, 0.4)
        stall(run, first_owner(run), *STALLS["hangs"], 1)
        assert max(caller.time(call, 1.5)) < UNNOTICED_S + 2 * median(healthy)


def test_hedging_resumes_soon_after_overload_has_used_up_its_budget():
    with started() as run:
        caller = Caller(run)
        for one in hedgings(run):
            one.budget.spend(10_000)
        caller.time(Caller.put, 3)
        stall(run, first_owner(run), *STALLS["hangs"], 1)
        assert max(caller.time(Caller.put, 0.5)) < UNNOTICED_S


@pytest.mark.parametrize("path", PATHS)
def test_slow_disk_is_avoided_although_its_node_answers_pings_and_is_used_again_later(path):
    with started(durability="synced", **PATHS[path]) as run:
        caller, computer = Caller(run), first_owner(run).computer
        healthy = caller.time(Caller.put, 1, 0.02)
        usual_s, computer.sync_s = computer.sync_s, 0.75
        took_s = caller.time(Caller.put, 6, 0.02)
        assert median(took_s) < 1.2 * median(healthy) and max(took_s) < 0.1
        assert 0 < sum(one.hedged_writes for one in hedgings(run)) < len(took_s) / 20
        computer.sync_s = usual_s
        caller.time(Caller.put, 4, 0.05)
        assert not any(one.slow for one in hedgings(run))


@pytest.mark.parametrize("machine, call", [(Coordinator, Caller.put), (ExactRequests, Caller.add)])
def test_writes_that_avoid_a_slow_node_stay_on_the_fast_path(monkeypatch, machine, call):
    with started(coordinators=1) as run:
        caller, in_python, usual = Caller(run), [], machine.on_request
        caller.time(call, 0.3)
        monkeypatch.setattr(machine, "on_request", lambda *a: in_python.append(a) or usual(*a))
        stall(run, first_owner(run), 0.4, 0.0, 0.4)
        caller.time(call, 0.45)
        assert sum(one.hedged_writes for one in hedgings(run)) == 2 and not in_python


@pytest.mark.parametrize("call", [Caller.put, Caller.add])
def test_nothing_is_hedged_while_all_disks_are_slow(call):
    with started(durability="synced") as run:
        caller = Caller(run)
        caller.time(call, 0.3)
        for host in run.cluster.nodes:
            host.computer.sync_s = 0.08
        caller.time(call, 5)
        before = sum(one.hedged_writes for one in hedgings(run))
        caller.time(call, 10)
        assert sum(one.hedged_writes for one in hedgings(run)) == before < 10


def calls_to(monkeypatch, cls, name):
    """Return a list that collects the arguments of each call of a method."""
    calls, usual = [], getattr(cls, name)
    monkeypatch.setattr(cls, name, lambda *args: calls.append(args) or usual(*args))
    return calls


def put_during_stall(run, hosts, seconds, calls, keys_each, context=None):
    """Make a sudden load after a light one, while `hosts` do not get to run."""
    caller = Caller(run)
    caller.time(Caller.put, 2)
    for host in hosts:
        host.process.pause()
        run.world.after(seconds, None, host.process.resume)

    async def put(call):
        await asyncio.sleep(call / 10_000)
        items = {f"{call}:{n}": b"v" for n in range(keys_each)}
        await caller.worker.client.put_many(items, contexts=dict.fromkeys(items, context))

    async def put_all():
        await asyncio.gather(*map(put, range(calls)))

    run.world.call(caller.worker.process, put_all())


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("calls, keys_each", [(40, 1), (3, 40)])
def test_sudden_load_that_delays_all_nodes_is_not_hedged(monkeypatch, path, calls, keys_each):
    ended = calls_to(monkeypatch, Coordinator, "_handle")
    taken_over = calls_to(monkeypatch, Coordinator, "take_over")
    with started(nodes=8, partitions=32, coordinators=1, **PATHS[path]) as run:
        put_during_stall(run, run.cluster.nodes, 0.03, calls, keys_each)
        assert not any(one.hedged_writes for one in hedgings(run))
    dropped = sum(isinstance(result, Refused) for *_, result in ended)
    assert len(taken_over) <= dropped <= FEW_KEYS + (0.03 - MIN_LATE_S) / LOAD_S_PER_KEY


def test_sudden_load_that_delays_all_coordinators_is_not_hedged(monkeypatch):
    hedges = calls_to(monkeypatch, Coordinators, "try_hedge")
    with started(coordinators=4) as run:
        put_during_stall(run, run.cluster.coordinators, 0.06, 3, 2)
    assert not hedges


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("keys", [MAX_KEYS, MAX_KEYS + 1])
def test_large_request_is_not_hedged_although_its_parts_are_small(path, keys):
    with started(**PATHS[path]) as run:
        put_during_stall(run, [first_owner(run)], 0.16, 1, keys)
        assert any(one.hedged_writes for one in hedgings(run)) == (keys == MAX_KEYS)


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("keys, has_budget", [(1, True), (40, True), (1, False)])
def test_hedged_put_without_a_context_replaces_no_later_put(path, keys, has_budget):
    with started(coordinators=1, **PATHS[path]) as run:
        first, second = Caller(run), Caller(run, "second", is_embedded=True)
        first.time(Caller.put, 1.3, 0.03)
        world, node, budget = run.world, first_owner(run), hedgings(run)[0].budget
        if not has_budget:  # until just after the mint is sent
            vars(budget).update(left=0, on_tick=lambda now: None)
            world.run(0.3)
            world.after(0.005, None, setattr, budget, "left", 100)
        link = run.cluster.coordinators[0].server.peers[node.server.me].connection._transport.other
        link.pause_reading()
        world.after(0.06, node.process, link.resume_reading)
        old = {b"k%d" % number: b"old" for number in range(keys)}
        world.call(first.worker.process, first.worker.client.put_many(old))
        world.call(second.worker.process, second.worker.client.put(KEYS[0], b"new"))
        world.run(1)
        found = world.call(first.worker.process, first.worker.client.get(KEYS[0], r=3))
        assert b"new" in found.values


def test_node_drops_one_put_if_its_clock_was_read_late(monkeypatch):
    ended = calls_to(monkeypatch, Coordinator, "_handle")
    with started(coordinators=1, heartbeat_s=5.0, suspect_s=20.0) as run:
        caller = Caller(run)
        caller.time(Caller.put, 1.5)
        for peer in run.cluster.coordinators[0].server.peers.values():
            peer.connection.remote_ms -= 20
        caller.time(Caller.put, 0.5)
    assert 0 < sum(isinstance(result, Refused) for *_, result in ended) <= PLAN.nodes


@pytest.mark.parametrize("n", [2, 3])
def test_proposers_of_a_hedged_write_do_not_keep_outbidding_each_other_on_slow_disks(n):
    sync_s, took_s, hedged = 0.3, [], 0
    for seed in range(6):
        with started(seed, nodes=3, n=n, timeout_ms=9000, heartbeat_s=0.5, suspect_s=1.5) as run:
            for host in run.cluster.nodes:  # after a restart, a write needs both phases
                host.stop()
                host.start()
            run.world.run(3)
            for host in run.cluster.nodes:
                host.computer.sync_s = sync_s
            took_s += Caller(run).time(lambda caller, _: caller.add(KEYS[0]), 3)
            hedged += sum(one.hedged_writes for one in hedgings(run))
    assert hedged > 6 and max(took_s) < 10 * sync_s


@pytest.mark.parametrize(
    "path, put",
    [("inline", Caller.put), ("in Python", Caller.put), ("inline", Caller.overwrite)],
)
@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 60), marks=pytest.mark.slow)])
def test_hedging_changes_no_result_while_all_members_stall(path, put, seeds):
    for seed in seeds:
        with started(seed, nodes=3 + seed % 3, **PATHS[path]) as run:
            callers = [(Caller(run, call.__name__), call) for call in (put, Caller.add)]
            random, hosts = Random(seed), [*run.cluster.nodes, *run.cluster.coordinators]
            for number in range(80):
                process, at = random.choice(hosts).process, random.uniform(0.3, 3)
                run.world.after(at, None, process.hold, str(number))
                run.world.after(
                    at + random.uniform(0.005, 0.06), None, process.release, str(number)
                )
            tasks = [caller.start(call, 3.2, 0.001) for caller, call in callers]
            assert run.cluster.run(10, lambda tasks=tasks: all(task.done() for task in tasks))
            assert all(task.result() for task in tasks)
            assert sum(one.hedged_writes for one in hedgings(run)) > 0
