"""Tests of what a restore reports, and of a restore that overwrites later changes."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.admin.exact import Values
from dynamo_ray.admin.restore import _Restorer
from dynamo_ray.admin.restore_report import RestoreCounts as Counts
from dynamo_ray.client.results import CONCURRENT
from dynamo_ray.core.exact import gc
from dynamo_ray.core.exact.content import VERSION_GAP
from dynamo_ray.core.exact.cutoffs import Compactor
from dynamo_ray.core.exact_repair.repairer import Repairer
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.errors import BackupRefusedError, BadRequestError, UnavailableError
from dynamo_ray.resolvers import last_write_wins
from tests.admin.backups import rewrite_manifest
from tests.admin.sites import SMALL, Site, make_mistakes
from tests.admin.sites import run_scenario as run_scenario  # a fixture
from tests.support.loopback import Loopback, until

pytestmark = pytest.mark.extended


def test_merging_restore_counts_the_keys_that_stay_deleted_or_keep_a_newer_value(
    run_scenario: Any,
) -> None:
    async def scenario(site: Site) -> None:
        await make_mistakes(site)
        assert await site.predicted() == (Counts(present=1, stay_deleted=1, keep_newer=1),) * 3
        done = await site.restore()
        assert done.not_restored == 6 and "6 keys" in done.advice()
        assert done.advice().endswith("overwrite=True")

    run_scenario(scenario)


def test_overwriting_restore_undoes_updates_and_deletes_but_keeps_new_keys(
    run_scenario: Any,
) -> None:
    async def scenario(site: Site) -> None:
        client = site.client
        await make_mistakes(site)
        seen = (await client.exact.get("changed")).version
        await site.restore(dry_run=True, overwrite=True)
        assert await site.values("changed") == {b"oops"} and not await site.values("deleted")
        assert (await client.exact.get("changed")).version == seen

        counts = Counts(restored=1, overwritten=1, present=1, only_in_cluster=1)
        assert await site.predicted(overwrite=True) == (counts,) * 3
        for _ in range(2):  # a merge of the same backup adds nothing
            for name in ("same", "changed", "deleted", "later"):
                value, items = (b"oops", {"oops"}) if name == "later" else (b"good", {"a", "b"})
                assert len((await client.get(name, r=3)).siblings) == 1
                assert await site.values(name) == {value}
                assert (await client.exact.get(name)).value == value
                assert await client.shared_set(f"set:{name}").read() == items
            assert await site.predicted() == (Counts(present=3),) * 3
        assert (await client.exact.get("changed")).version > seen

        states = site.cluster.states_of(b"changed"), site.cluster.states_of(b"set:changed")
        again = await site.restore(overwrite=True)
        assert again.exact and not again.exact.written and not again.advice()
        assert states == (
            site.cluster.states_of(b"changed"),
            site.cluster.states_of(b"set:changed"),
        )
        await client.put("changed", b"next", w=3)
        assert await site.values("changed") == {b"next"}

    run_scenario(scenario)


@pytest.mark.parametrize("overwrite", [False, True])
@pytest.mark.parametrize("partitions", [1, 2, 16])
def test_restore_by_prefix_works_with_a_different_partition_count(
    run_scenario: Any, tmp_path: Path, partitions: int, overwrite: bool
) -> None:
    values = {f"{kind}:{i}": b"v" for kind in "pq" for i in range(40)}

    async def scenario(site: Site) -> None:
        await site.client.put_many(values, w=3)
        await site.client.exact.put_many(values)
        await site.back_up()
        async with Loopback(tmp_path / "b", 3, settings=Settings(partitions=partitions)) as cluster:
            other = Site(cluster, await cluster.connect(timeout_s=20))
            other.where = site.where
            if overwrite:
                await other.client.put("q:new", b"v", w=3)
                await other.client.exact.put("q:new", b"v")
            counts = await other.predicted(overwrite=overwrite, prefix=b"p:")
            assert counts == (Counts(restored=40), Counts(), Counts(restored=40))
            for found in (
                await other.client.get_many(values),
                await other.client.exact.get_many(values),
            ):
                assert [key for key in values if found[key].found] == list(values)[:40]
            before = await site.client.exact.get("p:0")
            assert (await other.client.exact.get("p:0")).version > before.version + 10**9

    run_scenario(scenario)


@pytest.mark.parametrize(
    ("prefix", "current", "expected"),
    [(b"p", None, b"old"), (b"p:", b"new", b"new"), (b"p:7", None, b"old"), (b"q", None, None)],
)
def test_restoring_a_dataset_by_key_prefix_also_restores_its_schema(
    run_scenario, prefix, current, expected
):
    async def scenario(site: Site) -> None:
        exact, key = site.client.exact, "dynamo-ray:columns:p:"
        await site.client.put_many({"p:7": b"{}", "q": b"{}"}, w=3)
        await exact.put(key, b"old")
        await site.back_up()
        await exact.update(key, lambda _: current)
        await site.predicted(overwrite=True, prefix=prefix)
        assert (await exact.get(key)).value == expected

    run_scenario(scenario)


def test_overwriting_restore_keeps_the_order_and_ttls_of_siblings(run_scenario: Any) -> None:
    async def scenario(site: Site) -> None:
        client = site.client
        for value in (b"2", b"3", b"1"):
            await client.put("siblings", value, CONCURRENT, w=3)
            await asyncio.sleep(0.01)
        await client.put("plain", b"good", w=3)
        await client.put("mortal", b"good", ttl_s=8, w=3)
        await client.put("expired", b"old", ttl_s=1, w=3)
        await client.put("tombstone", b"x", w=3)
        await client.delete("tombstone", w=3)
        await site.back_up()
        await client.put("siblings", b"oops", w=3)
        await client.put("plain", b"oops", CONCURRENT, ttl_s=100, w=3)
        await client.put_many(dict.fromkeys(["mortal", "expired", "tombstone"], b"new"), w=3)
        await asyncio.sleep(2)
        counts, _, _ = await site.predicted(overwrite=True)
        assert counts == Counts(overwritten=3, only_in_cluster=2)
        found = await client.get("siblings", r=3)
        assert sorted(found.values) == [b"1", b"2", b"3"]
        assert last_write_wins(found.siblings) == b"1"
        assert await site.values("plain") == await site.values("mortal") == {b"good"}
        assert await site.values("expired") == await site.values("tombstone") == {b"new"}
        await asyncio.sleep(6.5)
        assert not await site.values("mortal") and await site.values("plain")

    run_scenario(scenario)


def test_restore_in_overwrite_mode_brings_back_deleted_keys_after_their_tombstones_are_purged(
    run_scenario: Any,
) -> None:
    times = Times(grace_s=3, purge_s=1, timeout_s=0.5, timeout_max_s=0.5, linger_s=0.2)

    async def scenario(site: Site) -> None:
        await make_mistakes(site)
        gone = b"deleted", b"set:deleted"
        await until(lambda: not any(any(site.cluster.states_of(key).values()) for key in gone))
        await site.restore(overwrite=True)
        await asyncio.sleep(10)  # the old writers are removed from the clocks
        for name in ("changed", "deleted"):
            assert await site.values(name) == {b"good"}
            items = site.client.shared_set(f"set:{name}")
            await items.discard("b")
            await items.add("c")
            assert await items.read() == {"a", "c"}

    run_scenario(scenario, settings=Settings(partitions=4, times=times))


def test_value_undone_by_a_restore_does_not_return_from_a_node_that_was_down(
    run_scenario: Any,
) -> None:
    async def scenario(site: Site) -> None:
        client, cluster = site.client, site.cluster
        await make_mistakes(site)
        await site.converged(b"set:changed", b"set:deleted")
        await cluster.kill_node("n1")
        for name in ("n2", "n3"):  # as if the tombstone had been removed only there
            del cluster.nodes[name].node.replica.maps[partition_of(b"deleted", 4)][b"deleted"]
        assert (await site.restore(overwrite=True)).behind == ["n1"]
        await cluster.start_node("n1", first_start=False)
        await cluster.settled()
        await site.converged(b"changed", b"deleted", b"set:changed", b"set:deleted")
        for name in ("changed", "deleted"):
            assert await site.values(name) == {b"good"}
            assert (await client.exact.get(name)).value == b"good"
            assert await client.shared_set(f"set:{name}").read() == {"a", "b"}

    run_scenario(scenario)


def test_value_undone_by_a_restore_does_not_return_by_hinted_handoff(
    run_scenario: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(site: Site) -> None:
        cluster = site.cluster
        await site.client.put("k", b"good", w=3)
        await site.back_up()
        owners = cluster.owners_of(b"k")
        with monkeypatch.context() as patch:
            patch.setattr("dynamo_ray.core.replica.replica.Replica.deliver", lambda *_: [])
            for name in owners:
                await cluster.kill_node(name)
            await asyncio.sleep(3)
            await site.client.put("k", b"oops", CONCURRENT)
            for name in owners:
                await cluster.start_node(name, first_start=False)
            await cluster.settled()
            assert not any(b"oops" in (cluster.states_of(b"k")[name] or b"") for name in owners)
            assert (await site.restore(overwrite=True)).ordinary == Counts(overwritten=1)
        await site.converged(b"k")
        assert await site.values("k") == {b"good"}

    run_scenario(scenario, nodes=5)


def test_overwriting_restore_writes_nothing_if_too_few_nodes_can_be_read(
    run_scenario: Any,
) -> None:
    async def scenario(site: Site) -> None:
        keys = [f"k{i}" for i in range(20)]
        await site.client.put_many(dict.fromkeys(keys, b"good"), w=3)
        await site.back_up()
        await site.client.put_many(dict.fromkeys(keys, b"oops"), w=3)
        for name in ("n1", "n2"):
            await site.cluster.kill_node(name)
        before = [site.cluster.states_of(key.encode()) for key in keys]
        with pytest.raises(UnavailableError, match="3 of 5 nodes"):
            await site.restore(overwrite=True)
        assert before == [site.cluster.states_of(key.encode()) for key in keys]

    run_scenario(scenario, nodes=5)


def test_second_restore_completes_an_overwrite_that_reached_one_replica(
    run_scenario: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    merge = _Restorer._merge

    async def at_one_owner(self: _Restorer, batch: Any) -> None:
        await merge(self, batch._replace(owners=batch.owners[:1]))

    async def scenario(site: Site) -> None:
        await site.client.put("k", b"good", w=3)
        await site.back_up()
        await site.client.put("k", b"oops", w=3)
        await site.cluster.compared()
        with monkeypatch.context() as patch, pytest.raises(UnavailableError):
            patch.setattr(_Restorer, "_merge", at_one_owner)
            await site.restore(overwrite=True)
        assert len(site.cluster.differing([b"k"])) == 1
        assert (await site.restore(overwrite=True)).ordinary == Counts(present=1)
        assert not site.cluster.differing([b"k"]) and await site.values("k") == {b"good"}

    run_scenario(scenario)


def test_restored_crdts_are_not_undone_by_stale_replicas_and_stay_writable(
    run_scenario: Any,
) -> None:
    async def scenario(site: Site) -> None:
        client = site.client
        items, fields = client.shared_set("set"), client.shared_dict("dict")
        flag, mortal = client.shared_flag("flag"), client.shared_set("mortal", ttl_s=5)
        await items.update(["a", "b"])
        await fields.update({"x": 1, "y": 2})
        await flag.set()
        await mortal.add("a")
        await client.shared_set("plain later").add("a")
        await site.back_up()
        await items.add("oops")
        with_oops = (await client.get("set", r=3)).values
        await items.clear()
        await items.add("oops too")
        with_oops += (await client.get("set", r=3)).values
        await fields.update({"x": 9, "z": 9})
        await flag.clear()
        await client.shared_set("mortal").add("oops")
        await (await site.cluster.connect()).put("plain later", b"oops", w=3)
        assert (await site.predicted(overwrite=True))[1] == Counts(overwritten=5)

        for payload in with_oops:  # as from folds that began before the restore
            await client.put("set", payload, CONCURRENT, w=3)
        assert await items.read() == {"a", "b"}
        assert await fields.read() == {"x": 1, "y": 2} and await flag.is_set()
        assert await mortal.read() == await client.shared_set("plain later").read() == {"a"}
        await items.discard("a")
        await items.add("oops")
        await fields.update({"x": 3})
        assert await items.read() == {"b", "oops"} and await fields.read() == {"x": 3, "y": 2}
        await site.restore(overwrite=True)
        assert await items.read() == {"a", "b"}
        await asyncio.sleep(5)
        assert not await mortal.read()

    run_scenario(scenario)


def test_overwriting_restore_brings_back_ttls_but_no_expired_lease(
    run_scenario: Any,
) -> None:
    async def scenario(site: Site) -> None:
        exact = site.client.exact
        await exact.put("forever", b"v")
        await exact.put_many(dict.fromkeys(["shortened", "extended", "running"], b"v"), ttl_s=1000)
        await exact.put("lock", b"old holder", ttl_s=2)
        await site.back_up()
        await exact.put_many({"forever": b"v", "shortened": b"v"}, ttl_s=20)
        await exact.renew("extended", ttl_s=5000)
        await asyncio.sleep(3)
        await exact.put("lock", b"new holder", if_absent=True, ttl_s=20)
        counts = Counts(overwritten=3, present=1, only_in_cluster=1)
        assert (await site.predicted(overwrite=True))[2] == counts
        found = await exact.get_many(["forever", "shortened", "extended", "lock"])
        assert found["forever"].left_s is None and (found["shortened"].left_s or 0) > 900
        assert 900 < (found["extended"].left_s or 0) <= 1000
        assert found["lock"].value == b"new holder"
        assert (await site.predicted(overwrite=True))[2] == Counts(present=4, only_in_cluster=1)

    run_scenario(scenario)


@pytest.mark.parametrize("overwrite", [False, True])
def test_restoring_an_expired_lock_does_not_replace_a_held_one(
    run_scenario: Any, tmp_path: Path, overwrite: bool
) -> None:
    async def scenario(site: Site) -> None:
        for _ in range(3):
            await site.client.exact.put("lock", b"old holder", ttl_s=2)
        await site.back_up()
        await asyncio.sleep(3)
        async with Loopback(tmp_path / "b", 3, settings=SMALL) as cluster:
            other = Site(cluster, await cluster.connect(timeout_s=20))
            other.where = site.where
            await other.client.exact.put("lock", b"new holder", if_absent=True, ttl_s=100)
            counts = Counts(only_in_cluster=1) if overwrite else Counts(without_value=1)
            assert (await other.predicted(overwrite=overwrite))[2] == counts
            found = await other.client.exact.get("lock")
            assert (found.value, found.version) == (b"new holder", 1)

    run_scenario(scenario)


def test_restore_dry_run_distinguishes_tombstones_older_and_newer_than_the_backup(
    run_scenario: Any, tmp_path: Path
) -> None:
    writes = {"older": 1, "equal": 2, "newer": 3}

    async def scenario(site: Site) -> None:
        for _ in range(3):
            await site.client.exact.put_many(dict.fromkeys(writes, b"good"))
        await site.back_up()
        async with Loopback(tmp_path / "b", 3, settings=SMALL) as cluster:
            other = Site(cluster, await cluster.connect(timeout_s=20))
            other.where = site.where
            for key, count in writes.items():
                for _ in range(count):
                    await other.client.exact.put(key, b"other")
                await other.client.exact.delete(key)
            await cluster.kill_node(cluster.owners_of(b"older")[0])
            with pytest.raises(BackupRefusedError, match=r"^1 exact key "):
                await other.restore(dry_run=True)
            for key in "equal", "newer":
                assert (await other.predicted(prefix=key.encode()))[2] == Counts(stay_deleted=1)

    run_scenario(scenario)


def test_restore_renews_the_ttl_of_a_langgraph_thread_and_of_its_history_together(
    run_scenario: Any,
) -> None:
    root, part = "langgraph/head/t", f"langgraph/data/t/{'0' * 20}/page/1"

    async def scenario(site: Site) -> None:
        exact = site.client.exact
        await exact.put_many({root: b"good", part: b"good"}, ttl_s=60)
        await site.back_up()
        await exact.put(root, b"oops", ttl_s=60)
        await asyncio.sleep(10)
        await site.predicted(overwrite=True)
        assert all((one.left_s or 0) > 55 for one in (await exact.get_many([root, part])).values())

    run_scenario(scenario)


def test_restore_warns_if_the_backup_lacks_linearizable_keys(run_scenario: Any) -> None:
    async def scenario(site: Site) -> None:
        await site.client.put("k", b"good", w=3)
        await site.back_up()
        assert not (await site.restore(overwrite=True)).advice()
        await site.client.exact.put("k", b"oops")
        assert not (await site.restore()).advice()
        assert "has no exact keys" in (await site.restore(overwrite=True)).advice()
        await site.back_up()
        rewrite_manifest(site.where, exact_lost=[0])
        for overwrite in (False, True):
            advice = (await site.restore(overwrite=overwrite)).advice()
            assert "may lack exact keys of 1 of its partitions" in advice

    run_scenario(scenario)


@pytest.mark.parametrize("mistake", ["claim", "forget", "forget and claim"])
@pytest.mark.parametrize("prefix", [b"", b"dynamo-ray:first-seen:id:ours/"])
def test_restore_in_overwrite_mode_resets_the_ids_recorded_for_deduplication_to_the_backup(
    run_scenario: Any, mistake: str, prefix: bytes
) -> None:
    async def scenario(site: Site) -> None:
        exact = site.client.exact
        for key in "abc":
            await exact.first_seen([key], name="ours")
            await exact.first_seen([key], name="ours2")
        await site.back_up()
        if "forget" in mistake:
            await exact.forget_seen("ours")
        for key in "de" * ("claim" in mistake):
            await exact.first_seen([key], name="ours")
        await exact.first_seen(["d"], name="ours2")
        before = (await exact.get("dynamo-ray:first-seen:id:ours")).version
        await site.predicted(overwrite=True, prefix=prefix)
        assert (await exact.get("dynamo-ray:first-seen:id:ours")).version > before + VERSION_GAP
        assert await exact.first_seen([*"abcde"], name="ours") == [False] * 3 + [True] * 2
        assert await exact.first_seen([*"abcde"], name="ours") == [False] * 5
        assert await exact.first_seen([*"cd"], name="ours2") == [False, not prefix]

    run_scenario(scenario)


def test_restore_writes_deduplication_records_before_the_key_that_points_to_them(
    run_scenario: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    written: list[bytes] = []
    write = Values._write

    async def recording(self: Values, rows: Any) -> set[bytes]:
        written.extend(row.key for row in rows)
        return await write(self, rows)

    async def scenario(site: Site) -> None:
        exact = site.client.exact
        for name in "xyz":
            for key in "abcdef":
                await exact.first_seen([key], name=name)
        await site.back_up()
        for name in "xyz":
            await exact.forget_seen(name)
        monkeypatch.setattr(Values, "_write", recording)
        await site.restore(overwrite=True)
        is_id = [b":id:" in key for key in written]
        assert any(is_id) and is_id == sorted(is_id)

    run_scenario(scenario)


def test_restore_does_not_bring_back_a_deduplication_set_partly_deleted_on_the_target(
    run_scenario: Any, tmp_path: Path
) -> None:
    async def scenario(site: Site) -> None:
        for key in "abc":
            await site.client.exact.first_seen([key])
        await site.back_up()
        log = [key async for key in site.client.exact.keys("dynamo-ray:first-seen:log:")]
        async with Loopback(tmp_path / "b", 3, settings=SMALL) as cluster:
            other = Site(cluster, await cluster.connect(timeout_s=20))
            other.where = site.where
            await other.client.exact.put(log[1], b"")
            await other.client.exact.delete(log[1])
            with pytest.raises(BackupRefusedError):
                await other.restore()
            assert not [key async for key in other.client.exact.keys("dynamo-ray:first-seen:id:")]

    run_scenario(scenario)


def test_restore_refuses_a_key_prefix_that_selects_only_part_of_a_deduplication_log(
    run_scenario: Any,
) -> None:
    async def scenario(site: Site) -> None:
        await site.client.exact.first_seen(["a"], name="ours")
        await site.client.put("k", b"good", w=3)
        await site.back_up()
        await site.client.put("k", b"oops", w=3)
        with pytest.raises(BadRequestError, match="prefix 'dynamo-ray:first-seen:id:ours/'"):
            await site.restore(overwrite=True, prefix=b"dynamo-ray:first-seen:log:")
        rewrite_manifest(site.where, exact_lost=[0])
        with pytest.raises(BackupRefusedError, match="may be incomplete"):
            await site.restore(overwrite=True)
        assert await site.values("k") == {b"oops"}
        await site.restore(overwrite=True, prefix=b"k")
        assert await site.values("k") == {b"good"}

    run_scenario(scenario)


def test_restore_treats_a_key_as_deleted_although_a_stale_replica_still_has_its_value(
    run_scenario: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gc, "ID_RETENTION_MS", 2000)

    def holders(cluster: Loopback) -> list[str]:
        owners = {name: server.node.exact for name, server in cluster.nodes.items()}
        return sorted(name for name, x in owners.items() if x and b"gone" in x.registers.maps[0])

    async def scenario(site: Site) -> None:
        cluster, exact = site.cluster, site.client.exact
        await exact.put("saved", b"v")
        await site.back_up()
        await exact.put("gone", b"outdated")
        await asyncio.sleep(1)
        await cluster.kill_node("n3")
        await exact.put("later", b"v")
        await exact.delete("gone")
        await until(lambda: not {"n1", "n2"}.intersection(holders(cluster)))
        monkeypatch.setattr(Compactor, "may_begin", lambda *_: False)
        monkeypatch.setattr(Repairer, "_next_steps", lambda _: None)  # so that n3 stays behind
        await cluster.start_node("n3", first_start=False)
        await cluster.settled()
        assert holders(cluster) == ["n3"]

        done = await site.restore(dry_run=True, overwrite=True)
        assert done.exact and done.exact.counts == Counts(present=1, only_in_cluster=1)

    run_scenario(scenario, settings=Settings(partitions=1))
