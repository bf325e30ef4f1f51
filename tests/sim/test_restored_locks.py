"""Locks, fencing numbers and lifetimes across restores, with several simulated clusters."""

from contextlib import contextmanager
from dataclasses import replace

import pytest

from dynamo_ray.admin import backup
from dynamo_ray.admin.exact import is_lock
from dynamo_ray.admin.restore import ClusterInternals, restore
from dynamo_ray.core.exact.version_floors import VERSIONS_PER_MS, jumped, restored_floor
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.wire.keys import client_credentials, client_token
from tests.admin.exact_backups import ignore


class Site:
    def __init__(self, run):
        self.cluster, self.wait, self.world = run.cluster, run.world.run, run.world
        self.worker = Worker(run.cluster, "operator")
        self.call(self.worker.connect())
        self.exact = self.worker.client.exact

    def call(self, work):
        return self.world.call(self.worker.process, work, 600)

    def get(self, key):
        return self.call(self.exact.get(key))

    def take(self, key):
        return self.call(self.exact.lock(key, ttl_s=600, wait_s=1).__aenter__())

    def release(self, lock):
        self.call(lock.__aexit__(None, None, None))  # raises if the lock was lost
        return lock.version

    def use(self, key):
        return self.release(self.take(key))

    def back_up(self, folder):
        token = client_credentials(client_token(self.cluster.secret))
        made = self.call(backup.create(self.worker.client.session, token, str(folder), "0", ignore))
        return backup.opened(f"{folder}/{made.name}")

    def restore(self, saved, **options):
        inside = ClusterInternals(self.cluster.config, self.cluster.view(), [self.cluster.secret])
        return self.call(restore(inside, *saved, ignore, **options))

    def restart(self, down_s=0):
        for node in self.cluster.nodes:
            node.stop(power_loss=True)
        self.wait(down_s)
        for node in self.cluster.nodes:
            node.start()
        self.wait(2)


@contextmanager
def site(seed, after_s=1, **plan):
    with Run(seed, Plan(nodes=3, partitions=2, clients=0, timeout_ms=2000, **plan), ()) as run:
        run.begin()
        run.world.run(after_s)
        yield Site(run)
        assert not run.world.problems


@pytest.mark.extended
@pytest.mark.parametrize("native", [False, True])
@pytest.mark.parametrize("overwrite", [False, True])
def test_restores_raise_fencing_numbers_and_leave_locks_alone(tmp_path, overwrite, native):
    keys = ["free", "released", "held", "only in the backup"]
    with site(1) as old:
        locks = [old.take(key) for key in keys[2:]]
        old.call(old.exact.put("was data", b"v"))
        saved = old.back_up(tmp_path)
        highest = max([*map(old.release, locks), *map(old.use, keys * 3)])
    for seed in (2, 3):
        with site(seed, after_s=8 * seed - 15, native=native) as new:
            new.use("released")
            locks = [new.take("held"), new.take("was data")]
            done = new.restore(saved, overwrite=overwrite)
            assert (done.exact.locks, done.exact.written) == (3, 0)
            assert "'was data'" in done.advice() and "Also" not in done.advice()
            for lock in locks:
                new.release(lock)
            if seed == 3:
                new.restart()
            numbers = [*map(new.use, keys)]
            assert highest < min(numbers) < 2**53
            highest = max(numbers)


@pytest.mark.extended
def test_fencing_numbers_rise_without_keys_in_the_backup_and_with_clocks_behind(tmp_path):
    with site(1, after_s=5) as old:
        old.restore(old.back_up(tmp_path))
        highest, saved = old.use("lock"), old.back_up(tmp_path)
    with site(2) as new:
        new.restore(saved)
        assert new.use("lock") > highest


@pytest.mark.extended
def test_restored_key_is_not_ahead_of_a_later_restore_of_an_older_backup(tmp_path):
    with site(1) as old:
        first = old.back_up(tmp_path)
        old.restore(first)
        old.call(old.exact.put("k", b"v"))
        second = old.back_up(tmp_path)
    with site(2, after_s=4) as new:
        new.restore(second)
        version = new.get("k").version
    with site(3, after_s=8) as new:
        new.restore(first)
        assert new.use("k") > version > 0


def test_accepted_losses_and_restores_are_ordered_by_their_time():
    now_ms = 1_800_000_000_000
    after_loss = jumped(jumped(0, now_ms), now_ms)  # two owners recover in turn
    assert restored_floor(5, now_ms - 9000, now_ms - 1000) + 1000 < after_loss
    assert after_loss + 1000 < restored_floor(5, now_ms - 9000, now_ms + 1000)
    ahead = 2 * now_ms * VERSIONS_PER_MS
    assert (
        ahead < restored_floor(ahead, now_ms, now_ms) < restored_floor(ahead, now_ms, now_ms + 99)
    )


def test_restore_warns_of_a_node_that_did_not_raise_its_numbers(tmp_path):
    with site(1) as one:
        folder, saved = one.back_up(tmp_path)
        one.cluster.nodes[0].stop(power_loss=True)
        foreign = replace(saved, origin=replace(saved.origin, cluster_id="00"))
        assert "fencing numbers may repeat, because n1" in one.restore((folder, foreign)).advice()


@pytest.mark.extended
@pytest.mark.parametrize("error_s", [-7200, 7200])
def test_restored_lifetimes_end_on_time_whatever_the_operators_clock(tmp_path, error_s):
    with site(1) as old:
        for key, ttl_s in [("short", 3), ("long", 100), *[("taken", 100)] * 3]:
            old.call(old.exact.put(key, b"saved", ttl_s=ttl_s))
        old.call(old.worker.client.put("ordinary", b"saved", ttl_s=100))
        old.worker.process.wall_offset_s = -error_s
        saved = old.back_up(tmp_path)
    with site(2, after_s=11) as new:
        new.call(new.exact.put("taken", b"mine", ttl_s=100))
        new.worker.process.wall_offset_s = error_s
        assert new.restore(saved).ordinary.restored == 1
        assert not new.get("short").found and 88 < new.get("long").left_s < 92
        assert new.get("taken").value == b"mine"


@pytest.mark.extended
def test_merging_restore_warns_of_revived_and_replaced_keys(tmp_path):
    with site(1, tombstone_ms=1000) as old:
        old.call(old.exact.add("k"))
        old.call(old.exact.add("k"))
        saved = old.back_up(tmp_path)
        old.call(old.exact.delete("k"))
        old.wait(5)
        for dry_run in (True, False):
            assert "brings back 1 exact key " in old.restore(saved, dry_run=dry_run).advice()
    with site(2) as new:
        new.call(new.exact.add("k"))
        assert "replaces the value of 1 exact key " in new.restore(saved).advice()


@pytest.mark.parametrize("value", [b"user:42:20260131", b"alice:1767225600:9f86d081884c7d65"])
def test_usual_session_values_are_no_locks(value):
    assert is_lock(b"k", b"host:42:9f86d081884c7d65", 1) and not is_lock(b"k", value, 1)


@pytest.mark.extended
def test_restore_says_which_keys_have_expired_since_the_backup(tmp_path):
    with site(1) as one:
        one.call(one.exact.put("session", b"v", ttl_s=2))
        saved = one.back_up(tmp_path)
        one.wait(4)
        assert "1 exact key whose lifetime has ended" in one.restore(saved).advice()
