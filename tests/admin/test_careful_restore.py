"""A restore without options undoes nothing, or refuses before it writes."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest

from dynamo_ray.admin import restore as restoring
from dynamo_ray.admin.exact import Values
from dynamo_ray.errors import BackupRefusedError, UnavailableError
from tests.admin.simulated_sites import site

pytestmark = pytest.mark.extended
both_kinds = pytest.mark.parametrize("kind", ["ordinary", "exact"])
KEYS = ["a:1", "a:2", "a:3", "b:1", "b:2", "b:3"]
QUICK = {"tombstone_ms": 1000}


def store(one, kind):
    return one.exact if kind == "exact" else one.worker.client


def put(one, kind, keys, value=b"saved"):
    one.call(store(one, kind).put_many(dict.fromkeys(keys, value)))


def delete(one, kind, keys):
    for key in keys:
        one.call(store(one, kind).delete(key))


def values(one, kind):
    found = one.call(store(one, kind).get_many(KEYS))
    return {key: found[key].value for key in KEYS if found[key].found}


def stored(one):
    return sum(one["keys"] + one["exact"]["keys"] for one in one.statuses())


def forget(one, left):
    """Wait until the nodes hold only `left` keys each, and restart them."""
    for _ in range(100):
        if stored(one) == 3 * left:
            return one.restart()
        one.wait(5)
    pytest.fail("the tombstones stay")


def assert_refused(one, kind, saved, **options):
    before = values(one, kind), stored(one)
    for dry_run in True, False:
        with pytest.raises(BackupRefusedError, match=r"--only-missing .* --overwrite "):
            one.restore(saved, dry_run=dry_run, **options)
    assert (values(one, kind), stored(one)) == before


def backup_of(kind, folder):
    with site(1) as old:
        for _ in range(3):
            put(old, kind, KEYS)
        return old.back_up(folder)


@both_kinds
@pytest.mark.parametrize("deleted", [KEYS[:2], KEYS])
def test_own_cluster_keeps_deletes_while_it_knows_them_and_then_refuses(tmp_path, kind, deleted):
    with site(1, **QUICK, grace_s=20.0) as one:
        put(one, kind, KEYS)
        saved, kept = one.back_up(tmp_path), dict.fromkeys(KEYS[len(deleted) :], b"saved")
        delete(one, kind, deleted)
        if kind == "ordinary":
            assert one.restore(saved).not_restored == len(deleted) and values(one, kind) == kept
        forget(one, len(kept))
        assert_refused(one, kind, saved)
        assert_refused(one, kind, saved, prefix=b"a:")
        if kept:
            assert one.restore(saved, prefix=b"b:").selected == 3
        one.restore(saved, only_missing=True)
        assert len(values(one, kind)) == len(KEYS)


def test_raising_the_time_for_tombstones_does_not_make_an_old_backup_young(tmp_path):
    with site(1, grace_s=20.0) as one:
        put(one, "ordinary", KEYS)
        saved = one.back_up(tmp_path)
        delete(one, "ordinary", KEYS)
        forget(one, 0)
        settings = one.cluster.config.settings
        raised = replace(settings, times=replace(settings.times, grace_s=1e6))
        assert_refused(one, "ordinary", saved, config=one.cluster.config.with_settings(raised))


@both_kinds
@pytest.mark.parametrize("use", ["written", "deleted", "emptied", "other keys"])
def test_other_cluster_that_was_used_is_refused(tmp_path, kind, use):
    saved = backup_of(kind, tmp_path)
    with site(2, **QUICK) as new:
        put(new, kind, ["other"] if use == "other keys" else KEYS, b"later")
        if use in ("deleted", "emptied"):
            delete(new, kind, KEYS)
        if use == "emptied":
            forget(new, 0)
            new.restore(saved, prefix=b"no such key")  # raises the version numbers
        assert_refused(new, kind, saved)
        new.restore(saved, overwrite=True)
        assert values(new, kind) == dict.fromkeys(KEYS, b"saved")


@both_kinds
def test_restored_cluster_is_refused_once_it_has_forgotten_a_delete(tmp_path, kind):
    saved = backup_of(kind, tmp_path)
    with site(2, **QUICK, grace_s=20.0) as new:
        new.restart()
        for prefix in b"no such key", b"", b"":
            new.restore(saved, prefix=prefix)
        assert values(new, kind) == dict.fromkeys(KEYS, b"saved")
        put(new, kind, KEYS[:1], b"later")
        assert new.restore(saved).not_restored == 1
        delete(new, kind, KEYS[1:3])
        forget(new, 4)
        assert_refused(new, kind, saved)


def test_older_backup_does_not_follow_a_newer_one(tmp_path):
    with site(1) as old:
        put(old, "exact", KEYS)
        older = old.back_up(tmp_path)
        delete(old, "exact", KEYS[:2])
        old.wait(1)
        newer = old.back_up(tmp_path)
    with site(2) as new:
        new.restore(newer)
        assert_refused(new, "exact", older)


@both_kinds
@pytest.mark.parametrize(
    "then",
    [
        *("nothing", "restart", "restart of one", "other backup"),
        *("delete", "forgotten delete", "forgotten delete and restart"),
    ],
)
def test_interrupted_restore_can_be_repeated_unless_a_key_was_deleted(
    tmp_path, monkeypatch, kind, then
):
    folder, backup = backup_of(kind, tmp_path)
    saved = folder, replace(backup, origin=replace(backup.origin, created_ms=0))  # any age will do
    owner, name = (Values, "_write") if kind == "exact" else (restoring._Restorer, "_merge_batch")
    write, calls = getattr(owner, name), []

    async def failing(*arguments):
        calls.append(None)
        if len(calls) > 1:
            raise UnavailableError(2, 1)
        return await write(*arguments)

    with site(2, **QUICK) as new:
        with monkeypatch.context() as patch, pytest.raises(UnavailableError):
            patch.setattr(restoring, "CONCURRENCY", 1)
            patch.setattr(owner, name, failing)
            new.restore(saved)
        new.wait(0.5)
        missing = [key for key in KEYS if key not in values(new, kind)]
        assert 0 < len(missing) < len(KEYS)
        if "delete" in then:
            put(new, kind, missing[:1], b"later")
            delete(new, kind, missing[:1])
            while "forgotten" in then and stored(new) > 3 * (len(KEYS) - len(missing) + 1):
                new.wait(5)
            if "restart" in then:
                new.restart()
            assert_refused(new, kind, saved)
        elif then == "other backup":
            assert_refused(new, kind, (folder, backup))
        else:
            if then == "restart":
                new.restart()
            elif then == "restart of one":
                new.cluster.nodes[0].stop(power_loss=True)
                new.cluster.nodes[0].start()
                new.wait(2)
            cannot_tell = (then, kind) == ("restart", "ordinary")
            if cannot_tell:
                assert_refused(new, kind, saved)
            new.restore(saved, only_missing=cannot_tell)
            assert values(new, kind) == dict.fromkeys(KEYS, b"saved")


@both_kinds
def test_tombstone_that_leaves_after_the_check_brings_nothing_back(tmp_path, monkeypatch, kind):
    async def after_a_while(*arguments):
        while stored(one):
            await asyncio.sleep(5)
        return []

    with site(1, tombstone_ms=5000, grace_s=20.0) as one:
        put(one, kind, KEYS)
        saved = one.back_up(tmp_path)
        one.wait(20)
        delete(one, kind, KEYS)
        monkeypatch.setattr(restoring, "raise_floors", after_a_while)
        with suppress(BackupRefusedError):
            one.restore(saved)
        assert not stored(one) and not values(one, kind)


def test_finished_restore_of_a_prefix_is_not_taken_for_an_interrupted_one(tmp_path):
    saved = backup_of("ordinary", tmp_path)
    with site(2) as new:
        new.restore(saved, prefix=b"a:")
        assert_refused(new, "ordinary", saved)
        forget(new, 3)  # the marker leaves by itself
        assert_refused(new, "ordinary", saved)


def test_rows_are_not_restored_into_a_table_that_has_another_codec_now(tmp_path):
    record, inner = "dynamo-ray:columns:a:", "dynamo-ray:columns:a:x:"
    with site(1) as one:
        put(one, "ordinary", [*KEYS, "a:x:1"])
        put(one, "exact", [record, inner], b'{"codec": "json"}')
        saved = one.back_up(tmp_path)
        delete(one, "ordinary", KEYS)
        put(one, "exact", [record], b'{"codec": "objects"}')
        for options in (
            {"overwrite": True, "prefix": b"a:1", "is_key": True},
            {"overwrite": True, "prefix": b"a:"},
            {"overwrite": True, "prefix": b"a", "dry_run": True},
            {"only_missing": True},
        ):
            with pytest.raises(BackupRefusedError, match="delete_prefix"):
                one.restore(saved, **options)
        assert not values(one, "ordinary")
        for prefix in b"b:", b"a:x:", b"":
            one.restore(saved, overwrite=True, prefix=prefix)
        assert len(values(one, "ordinary")) == len(KEYS)
        assert one.call(one.exact.get(record)).value == b'{"codec": "json"}'
