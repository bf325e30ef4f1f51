"""Simulations of a session store: dead keys leave within minutes, and live ones stay."""

import asyncio
from contextlib import closing, contextmanager, nullcontext
from dataclasses import replace

import pytest

from dynamo_ray.admin.restore import ClusterInternals, peer_connections
from dynamo_ray.admin.scan import open_reader
from dynamo_ray.admin.verify import verify
from dynamo_ray.core import lateness
from dynamo_ray.core.messages.epochs import ANY_EPOCH
from dynamo_ray.core.messages.messages import Merge, Merged
from dynamo_ray.core.versions.duplicate_puts import has_marks
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.version import decode, values
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.wire.keys import client_credentials, client_token
from tests.sim.old_disks import remove_file

pytestmark = pytest.mark.extended

# Slow heartbeats make minutes cheap.
PLAN = Plan(
    partitions=1,
    coordinators=1,
    clients=0,
    timeout_ms=2000,
    timeout_max_s=10.0,
    heartbeat_s=1.0,
    suspect_s=3.0,
    tick_s=0.5,
    native=True,
    inline_serving=True,
)
QUICK = {"timeout_ms": 500, "timeout_max_s": 0.5, "linger_s": 0.5, "purge_s": 10.0}
BOTH = pytest.mark.parametrize("native", [True, False], ids=["C", "Python"])


class Store:
    """A simulated cluster with one client. `nodes` begins with the owners of all keys."""

    def __init__(self, run):
        self.cluster, self.wait = run.cluster, run.world.run
        self.nodes = [run.cluster.node(name) for name in run.cluster.preference_list(b"")]
        self.credentials = client_credentials(client_token(run.cluster.secret))
        self._worker = Worker(run.cluster, "client")
        self.call(self._worker.connect())
        self.client = self._worker.client

    def call(self, work):
        return self.cluster.world.call(self._worker.process, work, 600)

    def __getattr__(self, method):
        async def ask(*args, **options):
            return await getattr(self.client, method)(*args, **options)

        return lambda *args, **options: self.call(ask(*args, **options))

    def held(self):
        return {key for node in self.nodes if node.up for key in node.replica.maps[0]}

    def size(self, key):
        return max(len(node.replica.maps[0][key]) for node in self.nodes)

    def renew(self, key, **options):
        self.put(key, b"v", self.get(key).context, **options)

    def restart(self, *nodes, wipe=False, wait_s=5):
        for node in nodes:
            node.stop()
            if wipe:
                node.damage("wipe", "")
            node.start()
        self.wait(wait_s)

    def read_all(self, is_backup):
        async def read():
            async with open_reader(self.client.session, self.credentials, is_backup) as reader:
                return [rows async for rows in reader.states(0)]

        return self.call(read())[0]

    def restore(self, rows):
        async def send():
            inside = ClusterInternals(cluster.config, cluster.view(), [cluster.secret])
            message = Merge(rows.keys, [0] * len(rows.keys), rows.states, b"", True)
            with closing(peer_connections(inside)) as nodes:
                await nodes.discover()
                return [await nodes.ask_owner(one.id, ANY_EPOCH, message) for one in self.nodes]

        cluster = self.cluster
        assert self.call(send()) == [Merged()] * 3


@contextmanager
def simulated(**changes):
    with Run(1, replace(PLAN, **changes), ()) as run:
        run.begin()
        run.world.run(2)
        yield Store(run)
        assert not run.world.problems
        assert not [one for one in run.history.violations if one.rule == "reap"]


@BOTH
@pytest.mark.parametrize("error_s", [7200, -7200])
@pytest.mark.parametrize("wrong", ["first owner", "restarted owner", "coordinator"])
def test_wrong_clock_changes_no_lifetime_and_is_reported(native, error_s, wrong):
    with simulated(native=native, inline_serving=native) as store:
        host = store.cluster.coordinators[0] if wrong == "coordinator" else store.nodes[0]
        store.put(b"before", b"v", ttl_s=30)
        host.set_clock(error_s)
        if wrong == "restarted owner":
            store.nodes[2].stop()
            store.restart(host)
        store.put(b"during", b"v", ttl_s=30)
        store.wait(20)
        assert store.get(b"before") and store.get(b"during")
        assert host.call_inside(host.server.summary)["clock_offset_s"] == error_s
        other = store.nodes[1]
        assert other.call_inside(other.server.summary)["clock_offset_s"] == 0
        store.wait(11)
        assert not store.get(b"before") and not store.get(b"during")


@pytest.mark.parametrize("error_s", [7200, -7200])
def test_clock_that_all_members_share_destroys_nothing_if_it_is_wrong_for_a_minute(error_s):
    with simulated() as store:
        store.put(b"before", b"v", ttl_s=1800)
        for error in error_s, 0:
            for host in store.cluster.members.values():
                host.set_clock(error)
            store.wait(30)
            store.restart(store.nodes[0])
            store.put(b"at %d" % error, b"v", ttl_s=1800)
            store.wait(25)
        assert store.get(b"before") and store.get(b"at %d" % error_s)


@BOTH
@pytest.mark.parametrize("waits", [True, False])
def test_new_node_computes_no_expiry_before_it_has_compared_its_clock(native, waits, monkeypatch):
    with simulated(native=native, inline_serving=native, heartbeat_s=0.1, suspect_s=0.6) as store:
        if not waits:
            monkeypatch.setattr("dynamo_ray.core.membership.cluster_time.COMPARE_CLOCK_S", 0)
        first, *others = store.nodes
        for other in others:
            store.cluster.network.cut(first.name, other.name)
        first.set_clock(7200)
        store.restart(first, wipe=True, wait_s=3)
        store.put(b"k", b"v", ttl_s=1)
        store.wait(2)
        assert bool(store.get(b"k")) != waits


def test_one_wrong_clock_does_not_move_the_time_of_a_cluster_that_has_just_started():
    with simulated() as store:
        store.put(b"k", b"v", ttl_s=1800)
        store.restart(*store.cluster.members.values())
        store.nodes[0].set_clock(7200)
        store.nodes[2].stop()
        store.wait(5)
        store.restart(*store.cluster.coordinators)
        assert store.get(b"k")


def test_sessions_expire_for_good_after_all_clocks_were_set_back():
    with simulated(purge_s=30.0) as store:
        for host in store.cluster.members.values():
            host.set_clock(-7200)
        store.wait(5)
        store.put(b"k", b"v", ttl_s=20)
        for seconds in range(0, 60, 8):
            assert bool(store.get(b"k")) == (seconds < 20)
            store.wait(8)
        assert not store.held()


@pytest.mark.parametrize("has_probation", [True, False])
def test_cluster_that_starts_before_its_clocks_are_set_keeps_its_values(has_probation, monkeypatch):
    if not has_probation:
        monkeypatch.setattr("dynamo_ray.core.membership.cluster_time.PROBATION_S", 0)
    with nullcontext() if has_probation else pytest.raises(AssertionError), simulated() as store:
        store.put(b"k", b"v", ttl_s=1800)
        store.put(b"short", b"v", ttl_s=1)
        for host in store.cluster.members.values():
            host.set_clock(7200)
        store.nodes[2].stop()
        store.nodes[2].damage("wipe", "")  # a node that has nothing to lose must wait too
        store.restart(*store.cluster.members.values())
        store.wait(55)
        for host in store.cluster.members.values():
            host.set_clock(0)
        store.wait(5)
        assert store.get(b"k")
        store.wait(40)
        assert store.held() == {b"k"}


@BOTH
@pytest.mark.parametrize("nodes", [3, 4])
def test_renewed_sessions_leave_while_their_first_owner_is_down(native, nodes):
    with simulated(native=native, inline_serving=native, nodes=nodes) as store:
        store.put(b"was lasting", b"old")
        store.put(b"was long", b"old", ttl_s=9000)
        for turn in range(10):
            if turn == 5:
                store.read_all(is_backup=True)
                store.nodes[0].stop()
            for key in b"renewed", b"logged out":
                store.renew(key, ttl_s=20)
            store.put(b"blind", b"v", ttl_s=20)
            store.wait(1)
        store.delete(b"logged out")
        store.put_many({b"was lasting": b"v", b"was long": b"v"}, ttl_s=20)
        for _ in range(50):  # read repair must not keep a key alive
            store.wait(1)
            store.get(b"renewed")
        assert store.held() == {b"was lasting", b"was long"}
        store.nodes[0].start()
        store.wait(5)
        for key in b"renewed", b"logged out", b"blind", b"was lasting", b"was long":
            assert not store.get(key, r=3)
        store.wait(10)
        assert store.held() == {b"was lasting", b"was long"}


def test_owners_do_not_differ_because_one_has_dropped_an_expired_key_first():
    with simulated() as store:
        store.nodes[1].node.background.sweeper.on_tick = lambda *_: []
        store.put(b"k", b"v", ttl_s=1)
        store.wait(25)
        assert not store.get(b"k", r=3)
        store.wait(0.3)
        assert [len(node.replica.maps[0]) for node in store.nodes] == [0, 1, 0]
        assert store.call(verify(store.client.session, store.credentials)).are_equal


def test_deleted_keys_leave_within_three_minutes_unless_a_backup_has_them():
    with simulated() as store:
        store.put(b"saved", b"v")
        backup = store.read_all(is_backup=True)
        later = [b"%d" % number for number in range(50)]
        store.put_many(dict.fromkeys(later, b"v"))
        store.read_all(is_backup=False)
        store.delete_many([b"saved", *later])
        store.wait(180)
        assert store.held() == {b"saved"}
        host = store.nodes[2]
        garbage = host.call_inside(host.server.summary)["garbage"]
        assert garbage == {"removed": 50, "kept_for_backups": 1}
        store.restore(backup)
        assert not store.get(b"saved")


@pytest.mark.parametrize("event", ["crash", "new disks", "all disks lost", "no record"])
def test_backup_is_not_forgotten_until_its_grace_period_ends(event):
    with simulated(**QUICK, grace_s=100.0) as store:
        store.put(b"saved", b"v")
        backup = store.read_all(is_backup=event != "no record")
        if event == "no record":  # as in data directories from before the file BACKUPS
            for node in store.nodes:
                node.stop()
                remove_file(node, "BACKUPS")
            store.restart(*store.nodes)
            store.wait(10)
        elif event == "new disks":
            for node in store.nodes:
                store.restart(node, wipe=True)
        else:
            store.restart(*store.nodes, wipe=event == "all disks lost")
        store.restore(backup)
        store.put(b"later", b"v")
        store.delete_many([b"saved", b"later"])
        store.wait(20)
        assert store.held() == {b"saved"}
        store.wait(90)
        assert not store.held()


def test_restarts_and_a_lost_disk_are_not_taken_for_a_backup():
    with simulated(**QUICK) as store:
        store.put(b"k", b"v")
        store.restart(*store.nodes)
        store.restart(store.nodes[0], wipe=True)
        store.delete(b"k")
        store.wait(20)
        assert not store.held()


@BOTH
def test_clock_of_a_key_that_never_rests_does_not_grow_with_restarts(native):
    async def write_for(seconds, context):
        for _ in range(2 * seconds):
            context = (await store.client.put(b"k", b"v", context)).context
            await asyncio.sleep(0.5)
        return context

    # A hedge that is minted just after the answer leaves its duplicate to anti-entropy, or a get.
    with simulated(**QUICK, repair_s=5.0, native=native, inline_serving=native) as store:
        context = store.call(write_for(1, None))
        size = store.size(b"k")
        for _ in range(5):
            store.restart(store.nodes[0])
            context = store.call(write_for(1, context))
        assert store.size(b"k") > size
        store.call(write_for(25, context))  # hedged puts have left duplicates and marks too
        assert store.size(b"k") == size


@BOTH
def test_clock_of_a_key_that_never_rests_does_not_grow_with_hedges(native):
    async def write_for(seconds):
        for _ in range(2 * seconds):
            await store.client.put(b"k", b"v", (await store.client.get(b"k")).context)
            await asyncio.sleep(0.5)

    with simulated(**QUICK, native=native, inline_serving=native) as store:
        store.call(write_for(2))
        size, process = store.size(b"k"), store.nodes[0].process
        for _ in range(3):
            process.pause()
            store.cluster.world.after(0.1, None, process.resume)
            store.call(write_for(3))
        assert has_marks(store.nodes[1].replica.maps[0][b"k"])
        store.call(write_for(20))
        assert store.size(b"k") == size


@BOTH
def test_shared_set_that_never_rests_does_not_grow_with_restarts(monkeypatch, native):
    # The first put after a restart is late, and its marks have a limit of their own.
    monkeypatch.setattr(lateness, "MIN_LATE_S", 0.1)

    async def change_for(seconds):
        for item in range(seconds):
            await cart.add(item)
            await cart.discard(item)
            await asyncio.sleep(1)

    with simulated(**QUICK, grace_s=20.0, native=native, inline_serving=native) as store:
        cart, sizes = store.client.shared_set(b"k"), []
        store.call(cart.add("kept"))
        store.restart(store.nodes[0])
        store.call(change_for(1))
        size = store.size(b"k")
        store.wait(40)  # the idle key's clock loses the writer of "kept"
        for _ in range(20):
            store.restart(store.nodes[0])
            store.call(change_for(5))
            sizes.append(store.size(b"k"))
        assert max(sizes[12:]) <= max(sizes[:12]) <= size + 8 * 100
        store.call(change_for(45))
        assert store.size(b"k") <= size + 30
        assert store.call(cart.read()) == {"kept"}


def test_clock_stays_bounded_under_regular_backups_and_none_brings_back_an_old_value():
    with simulated(**QUICK, grace_s=45.0, durability="written") as store:
        backups, sizes = [], []
        for day in range(16):
            store.restart(store.nodes[0])
            store.put(b"k", b"%02d" % day)
            backups.append(store.read_all(is_backup=True))
            store.wait(9)
            for backup in backups[-3:]:
                # The backup's clock would bring back pruned entries, so this only predicts a merge.
                merged = merge(store.nodes[0].replica.maps[0][b"k"], backup.states[0])
                assert values(decode(merged)) == (b"%02d" % day,)
            sizes.append(store.size(b"k"))
        assert max(sizes[8:]) <= max(sizes[:8]) <= sizes[0] + 5 * 50
