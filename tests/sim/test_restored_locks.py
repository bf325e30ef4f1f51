"""Locks, fencing numbers and lifetimes across restores, with several simulated clusters."""

from dataclasses import replace

import pytest

from dynamo_ray.admin.exact import is_lock
from dynamo_ray.core.exact.version_floors import VERSIONS_PER_MS, jumped, restored_floor
from tests.admin.simulated_sites import site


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
        assert new.restore(saved, only_missing=True).ordinary.restored == 1
        assert not new.get("short").found and 88 < new.get("long").left_s < 92
        assert new.get("taken").value == b"mine"


@pytest.mark.parametrize("value", [b"user:42:20260131", b"ada:1042:9f86d081884c7d65"])
def test_usual_session_values_are_no_locks(value):
    assert is_lock(b"k", b"host:42:dynamo-ray-lock-9f86d081884c7d65", 1)
    assert not is_lock(b"k", value, 1)


@pytest.mark.extended
def test_restore_says_which_keys_have_expired_since_the_backup(tmp_path):
    with site(1) as one:
        one.call(one.exact.put("session", b"v", ttl_s=2))
        saved = one.back_up(tmp_path)
        one.wait(4)
        assert "1 exact key whose lifetime has ended" in one.restore(saved).advice()
