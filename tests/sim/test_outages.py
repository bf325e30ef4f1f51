"""Simulations of stalled disks, full hints, splits and a node's return, with default options."""

import asyncio

import pytest

from dynamo_ray import UnavailableError
from dynamo_ray.core.anti_entropy.schedule import RepairSchedule
from dynamo_ray.core.coordination.coordinator import Coordinator
from dynamo_ray.core.node import unlogged
from dynamo_ray.server.node import housekeeping
from dynamo_ray.sim.faults.nemesis import inject
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.workloads.clients import Worker
from tests.sim.test_hedging import PATHS, calls_to, started
from tests.sim.test_slow_links import delay

pytestmark = pytest.mark.extended
BOTH_PATHS = pytest.mark.parametrize("path", ["inline", "in Python"])


class App:
    """A program with a default client, whose methods are methods of this class too."""

    def __init__(self, run, name="app"):
        self.world, self.worker = run.world, Worker(run.cluster, name)
        self.world.call(self.worker.process, self.worker.connect())

    def run(self, work):
        async def inside():
            return await work(self.worker.client)

        began = self.world.now
        result = self.world.call(self.worker.process, inside(), 60)
        self.took_s = self.world.now - began
        return result

    def __getattr__(self, name):
        return lambda *args, **more: self.run(lambda client: getattr(client, name)(*args, **more))


def rows(count, value=b"v", prefix="row"):
    return {f"{prefix}:{number}": value for number in range(count)}


def owners_and_others(run):
    nodes = [run.cluster.node(name) for name in run.cluster.preference_list(b"k")]
    return nodes[:3], nodes[3:]


def split(run, *side):
    """Cut the members in `side` off from the others. Clients reach both sides."""
    return inject(run.cluster, Fault("split", side[0], other=" ".join(side[1:])))


def ignore_requests(host):
    """Make a node answer only pings, without knowing that anything is wrong."""
    host.server.on_message = lambda *_: None
    for connection in host.server.listener.connections:
        connection.interceptor = None


WRITES = {
    "put_many": lambda client: client.put_many(rows(200)),
    "gathered": lambda client: asyncio.gather(*map(client.delete, rows(200))),
    "exact": lambda client: client.exact.put_many(rows(70)),
}


@BOTH_PATHS
@pytest.mark.parametrize("write", WRITES)
def test_writes_of_any_size_go_around_a_node_that_answers_only_pings(path, write):
    with started(coordinators=1, partitions=1, **PATHS[path]) as run:
        app = App(run)
        ignore_requests(owners_and_others(run)[0][0])
        app.run(WRITES[write])
        assert 0.3 < app.took_s < 1
        for _ in range(0 if write == "exact" else 6):
            run.world.run(0.2)
            app.run(WRITES[write])
            assert app.took_s < 0.05


@BOTH_PATHS
def test_small_write_goes_around_such_a_node_after_the_budget_is_spent(path):
    with started(coordinators=1, **PATHS[path]) as run:
        app, server = App(run), run.cluster.coordinators[0].server
        vars(server.coordinator.hedging.budget).update(left=0, on_tick=lambda now: None)
        ignore_requests(owners_and_others(run)[0][0])
        assert not app.put("k", b"v").degraded


@BOTH_PATHS
def test_batch_that_was_hedged_is_dropped_when_it_reaches_its_first_owner(path):
    with started(coordinators=1, partitions=1, suspect_s=2.0, **PATHS[path]) as run:
        app, first = App(run), owners_and_others(run)[0][0]
        delay(run, first, 1.2)
        app.put_many(rows(100))
        run.world.run(1.25 - app.took_s)  # the mint has arrived, and no copy yet
        assert not first.server.summary()["keys"]


@pytest.mark.parametrize("durability", ["memory", "written", "synced"])
def test_stalled_disk_delays_calls_once_and_its_node_catches_up_later(monkeypatch, durability):
    monkeypatch.setattr(unlogged, "MAX_BYTES", 1000)
    with started(nodes=4, partitions=1, durability=durability, short_segments=True) as run:
        app, ((stalled, *_), (stand_in,)) = App(run), owners_and_others(run)
        stalled.computer.stall("fsyncs")
        for turn in range(8):
            app.put_many(rows(100, b"%d" % turn * 100))
            assert turn < 5 or app.took_s < 0.05
            run.world.run(0.5)
        assert stand_in.server.summary()["hints"] == {stalled.name: 100}
        stalled.computer.stall("")
        assert run.cluster.run(20, run.cluster.is_quiet)
        found = app.get_many(rows(100), r=3, strict=True)
        assert {one.values for one in found.values()} == {(b"7" * 100,)}


def test_writes_wait_for_a_disk_that_stalls_all_nodes_for_a_moment():
    with started(durability="synced", coordinators=1) as run:
        app = App(run)
        for node in run.cluster.nodes:
            node.computer.stall("fsyncs")
            run.world.after(1.8, None, node.computer.stall, "")
        run.world.start(app.worker.process, app.worker.client.put_many(rows(30), timeout_s=5))
        run.world.run(1.6)
        assert not app.put("k", b"v").degraded


def test_stuck_node_that_quorums_need_piles_up_no_writes():
    with started(nodes=5, partitions=1, durability="synced", timeout_max_s=2.0) as run:
        app, ((_, stuck, other), _) = App(run), owners_and_others(run)
        stuck.computer.stall("fsyncs")
        app.run(lambda client: client.exact.put("first", b"v"))
        run.world.run(3)
        app.run(lambda client: client.exact.put_many(rows(20)))
        other.computer.stall("fsyncs")
        assert app.put("first", b"v").degraded
        run.world.run(3)
        app.put_many(rows(100))
        status = stuck.server.summary()
        assert (status["keys"], status["exact"]["keys"]) == (1, 1) and app.took_s < 0.05


def test_puts_stay_on_the_fast_path_when_all_hints_are_full(monkeypatch):
    with started(nodes=5, partitions=1, hint_bytes=4000) as run:
        app, (owners, stand_ins) = App(run), owners_and_others(run)
        owners[0].stop()
        for key in rows(80):
            app.put(key, b"v")
        run.world.run(0.3)
        in_python = calls_to(monkeypatch, Coordinator, "_split")
        assert not any(app.put(key, b"new").degraded for key in rows(80)) and not in_python
        owners[1].stop()
        run.world.run(0.3)
        assert app.put("needs a stand-in", b"v").degraded
        for owner in owners[:2]:
            owner.start()
        assert run.cluster.run(20, lambda: owners[0].server and run.cluster.is_quiet())
        run.world.run(3)
        assert owners[0].server.summary()["keys"] == 81
        owners[0].stop()
        app.put("k", b"v")
        run.world.run(0.3)
        assert any(one.server.summary()["hints"] for one in stand_ins)


def test_hints_beyond_w_leave_clients_all_their_memory(monkeypatch):
    monkeypatch.setattr(housekeeping, "resident", lambda: 0)
    value = bytes(10_000)

    def values_that_fit(hinted):
        with started(nodes=4, coordinators=1) as run:
            app, (owners, (stand_in,)) = App(run), owners_and_others(run)
            budget = stand_in.server.housekeeping._budget
            vars(budget).update(own=0, bound=lambda shares: 2_000_000)
            owners[0].stop()
            run.world.run(1.5)
            owned = {key: stand_in.name in run.cluster.owners(key.encode()) for key in rows(1500)}
            for key in [key for key in owned if not owned[key]][:hinted]:
                app.put(key, value)
            assert sum(stand_in.server.summary()["hints"].values()) <= 20  # a tenth
            for count, key in enumerate(filter(owned.get, owned)):
                app.put(key, value)
                if stand_in.server.node.admission.memory.is_full:
                    return count

    assert values_that_fit(hinted=60) >= values_that_fit(hinted=0) - 7  # samples are 64 KiB apart


def test_node_that_has_missed_writes_mints_last_until_it_has_caught_up(monkeypatch):
    with started(partitions=1) as run:
        app, first = App(run), owners_and_others(run)[0][0]
        first.stop()
        app.put_many(rows(100, b"missed"))
        with monkeypatch.context() as patch:
            patch.setattr(RepairSchedule, "next", lambda schedule: None)
            first.start()
            run.world.run(4)
            written = app.put_many(rows(100, b"new"), w=3)
            assert not any(first.server.me in one.context for one in written.values())
        run.world.run(2)
        assert first.server.me in app.put("k", b"v").context


@BOTH_PATHS
@pytest.mark.parametrize("reachable_owners", [0, 1])
def test_writes_succeed_as_degraded_on_a_side_with_too_few_owners(path, reachable_owners):
    with started(nodes=5, partitions=1, coordinators=1, **PATHS[path]) as run:
        app, (owners, _) = App(run), owners_and_others(run)
        assert not app.put("old", b"old", w=3).degraded
        heal = split(run, *(one.name for one in owners[reachable_owners:]))
        for key in "as the split begins", "old":
            assert app.update(key, lambda value: (value or b"") + b"+").degraded
        for _ in range(3):
            assert app.put("k", b"v").degraded and app.delete("k").degraded
        assert all(one.degraded for one in app.put_many(rows(3)).values())
        with pytest.raises(UnavailableError):
            app.run(lambda client: client.with_options(strict=True).update("new", pytest.fail))
        heal()
        run.world.run(6)
        assert app.get("as the split begins", r=3).values == (b"+",)
        assert set(app.get("old", r=3).values) == ({b"old", b"+"}, {b"old+"})[reachable_owners]


@BOTH_PATHS
def test_reader_leaves_a_coordinator_that_is_cut_off(path):
    with started(**PATHS[path]) as run:
        writer, reader = App(run), App(run, "reader")
        writer.put("k", b"old", w=3)
        split(run, "n1", "c1")
        run.world.run(3)
        writer.put("k", b"new")
        before = run.cluster.coordinators[0].server.requests
        for _ in range(30):
            found = reader.get("k")
            assert found.values == (b"new",) and not found.degraded
            run.world.run(0.07)
        assert run.cluster.coordinators[0].server.requests == before + 1


@BOTH_PATHS
@pytest.mark.parametrize("cut_off", ["c1", "c2"])
def test_quorum_that_no_coordinator_reaches_does_not_degrade_other_reads(path, cut_off):
    with started(**PATHS[path]) as run:
        app = App(run)
        app.put("k", b"v", w=3)
        split(run, "n1", cut_off)
        run.world.run(3)
        for _ in range(10):
            with pytest.raises(UnavailableError):
                app.get("k", r=3, strict=True)
            assert not any(app.get("k").degraded for _ in range(3))
            run.world.run(0.07)


@BOTH_PATHS
def test_writer_leaves_a_coordinator_whose_puts_are_degraded(path):
    with started(nodes=5, partitions=1, **PATHS[path]) as run:
        app, degraded = App(run), 0
        split(run, "c1", *(one.name for one in owners_and_others(run)[1]))
        run.world.run(3)
        for key in rows(30):
            degraded += app.put(key, b"v").degraded
            run.world.run(0.07)
        assert degraded == 1


def test_batches_leave_a_coordinator_that_loses_its_links_to_the_nodes():
    with started() as run:
        app = App(run)
        run.world.run(0.1)  # until the client has connected to both
        split(run, "n1", "c1")
        batches = [rows(100, prefix=number) for number in range(6)]
        app.run(lambda client: asyncio.gather(*map(client.put_many, batches)))
        assert 1 < app.took_s < 1.5


@BOTH_PATHS
@pytest.mark.parametrize("count, begins_s, ends_s", [(1, 0, 1.2), (100, 0.55, 0.85)])
def test_mint_that_a_split_has_held_up_replaces_no_later_write(path, count, begins_s, ends_s):
    with started(nodes=5, partitions=1, **PATHS[path]) as run:
        first, second = App(run, "first"), App(run, "second")
        for link in ("first", "c2"), ("second", "c1"):
            run.cluster.network.cut(*link)
        run.world.run(4)
        small = {"first", "c1", *(one.name for one in owners_and_others(run)[1])}
        healed_at = run.world.now + ends_s
        run.cluster.network.extra_delay_s = lambda source, target, size: max(
            0, (healed_at - run.world.now) * ((source in small) != (target in small))
        )
        run.world.run(begins_s)
        first.put_many(rows(count, b"first"))
        second.put("row:0", b"second", strict=True)
        run.world.run(3)
        assert b"second" in second.get("row:0", r=3, strict=True).values


def test_calls_go_around_a_stalled_disk_while_another_owner_is_down():
    with started(nodes=5, partitions=1, durability="synced") as run:
        app, ((_, stalled, dead), _) = App(run), owners_and_others(run)
        dead.stop()
        stalled.computer.stall("fsyncs")
        app.put("k", b"v")
        run.world.run(1.5)
        assert app.update("k", lambda value: value + b"+").degraded and app.took_s < 0.05


@BOTH_PATHS
def test_degraded_reads_are_seldom_repeated_while_no_coordinator_does_better(path):
    with started(nodes=5, partitions=1, **PATHS[path]) as run:
        app = App(run)
        app.put("k", b"v", w=3)
        for owner in owners_and_others(run)[0][:2]:
            owner.stop()
        assert all(app.get("k").degraded for _ in range(50))
        run.world.run(0.2)
        assert sum(one.server.requests for one in run.cluster.coordinators) < 55


@BOTH_PATHS
def test_batch_goes_around_a_hung_node_just_after_all_nodes_were_slow(path):
    with started(durability="synced", coordinators=1, **PATHS[path]) as run:
        app = App(run)
        for node in run.cluster.nodes:
            node.computer.stall("fsyncs")
            run.world.after(1, None, node.computer.stall, "")
        app.put_many(rows(100))
        run.world.run(0.5)
        owners_and_others(run)[0][0].process.pause()
        App(run, "second").put_many(rows(100))


@BOTH_PATHS
def test_write_succeeds_if_two_owners_drop_it_as_late_and_the_third_hangs(path):
    with started(coordinators=1, heartbeat_s=5.0, suspect_s=20.0, **PATHS[path]) as run:
        app, (*healthy, hung) = App(run), owners_and_others(run)[0]
        hung.process.pause()
        for node in healthy:  # as if their clocks had been read late
            run.cluster.coordinators[0].server.peers[node.id].connection.remote_ms -= 150
        assert not app.put("k", b"v").degraded and app.took_s < 0.05
