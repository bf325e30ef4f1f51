"""Tests of what a restore checks before it writes: the target's limits and settings."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.client.results import CONCURRENT
from dynamo_ray.core.settings import settings_from
from dynamo_ray.core.versions.version import State, decode, encode
from dynamo_ray.errors import BackupRefusedError
from tests.admin.backups import rewrite_manifest
from tests.admin.sites import Site
from tests.support.loopback import Loopback, run

pytestmark = pytest.mark.extended

LOW = {"key_bytes": 80, "value_bytes": 1000, "sibling_bytes": 2000, "siblings": 4}
REFUSED = {
    "key:": "key_bytes=81",
    "value:": "value_bytes=1001",
    "exact key:": "key_bytes=82",
    "exact value:": "value_bytes=1002",
    "many:": "siblings=5",
    "large:": "sibling_bytes=",
    "set:": "value_bytes=",
    "langgraph/head/t/": "value_bytes=1003",
}


@asynccontextmanager
async def site_at(folder: Path, where: Path = Path(), **given: Any) -> AsyncIterator[Site]:
    settings = settings_from({"n": 1, "r": 1, "w": 1, "partitions": 1} | given)
    async with Loopback(folder, settings.n, 1, settings) as cluster:
        site = Site(cluster, await cluster.connect(timeout_s=20))
        site.where = where
        yield site


async def back_up_large_keys(folder: Path) -> Path:
    async with site_at(folder) as site:
        client, fitting = site.client, {"fits:".ljust(80): bytes(1000)}
        await client.put_many({"key:".ljust(81): b"", "value:": bytes(1001), **fitting})
        await client.exact.put_many(
            {"exact key:".ljust(82): b"", "exact value:": bytes(1002), **fitting}
            | {"langgraph/head/t": b"", f"langgraph/data/t/{'0' * 20}/page/1": bytes(1003)}
        )
        for number in range(5):
            await client.put("many:", b"%d" % number, CONCURRENT)
        for letter in "abc":
            await client.put("large:", letter.encode() * 900, CONCURRENT)
        for letter in "ab":
            await client.shared_set("set:").add(letter * 600)
        await client.put(deleted := "fits:deleted".ljust(81), b"v")
        await client.delete(deleted)
        await client.exact.put(
            "fits:lock".ljust(81), b"host:1:dynamo-ray-lock-0123abcd0123abcd", ttl_s=100
        )
        await site.back_up()
        return site.where


@pytest.mark.parametrize("has_settings", [True, False])
def test_selected_keys_beyond_a_limit_are_refused_before_any_write(
    tmp_path: Path, has_settings: bool
) -> None:
    async def scenario() -> None:
        where = await back_up_large_keys(tmp_path / "old")
        if not has_settings:
            rewrite_manifest(where, settings={})
        async with site_at(tmp_path / "new", where, limits=LOW) as site:
            for prefix, change in REFUSED.items():
                with pytest.raises(BackupRefusedError, match=rf"-c loopback limits.{change}\d*`"):
                    await site.restore(prefix=prefix.encode())
            for option in "dry_run", "overwrite", "only_missing":
                with pytest.raises(BackupRefusedError, match="nothing was restored") as refusal:
                    await site.restore(**{option: True})
            assert not any(stored := site.cluster.nodes["n1"].node.replica.maps)
            assert (await site.client.exact.put("first", b"")).version == 1
            ordinary, _, exact = await site.predicted(prefix=b"fits:", only_missing=True)
            assert (ordinary.restored, ordinary.without_value, exact.restored) == (1, 1, 1)
            assert len(stored[0]) == 1
        advised = {x: int(n) for x, n in re.findall(r"(\w+)=(\d+)", str(refusal.value))}
        async with site_at(tmp_path / "raised", where, limits=advised) as site:
            done = await site.restore()
            assert ("compare the other settings" in done.note) != has_settings
            assert (await site.client.get("key:".ljust(81))).found

    run(scenario())


def test_siblings_beyond_the_limit_of_the_original_fit_the_same_limit(tmp_path: Path) -> None:
    async def scenario() -> None:
        where = await back_up_large_keys(tmp_path / "old")
        rewrite_manifest(where, settings={"limits.siblings": 4})
        async with site_at(tmp_path / "new", where, limits=LOW) as site:
            await site.restore(prefix=b"many:")
            assert len((await site.client.get("many:")).values) == 5

    run(scenario())


def test_two_versions_of_one_put_are_no_siblings(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with site_at(tmp_path / "old") as site:
            await site.client.put("k", bytes(1000))
            keys = site.cluster.nodes["n1"].node.replica.maps[0]
            ((key, stored),) = keys.items()
            (version,) = (state := decode(stored)).versions
            twin = version._replace(dot=version.dot._replace(counter=version.dot.counter + 1))
            keys[key] = encode(State(state.clock.with_dot(twin.dot), (version, twin)))
            await site.back_up()
        async with site_at(tmp_path / "new", site.where, limits=LOW | {"siblings": 1}) as site:
            await site.restore()
            assert (await site.client.get("k")).values == (bytes(1000),)

    run(scenario())


def test_backup_that_is_larger_than_the_memory_is_refused(tmp_path: Path, monkeypatch: Any) -> None:
    def nearly_full(self: Any, *_: int) -> None:
        self.used, self.bound = 10**8, 10**8 + 3000

    async def scenario() -> None:
        where = await back_up_large_keys(tmp_path / "old")
        monkeypatch.setattr("dynamo_ray.core.node.memory.MemoryUsage.on_sample", nearly_full)
        async with site_at(tmp_path / "new", where) as site:
            nearly_full(site.cluster.nodes["n1"].node.admission.memory)
            with pytest.raises(BackupRefusedError, match=r"have 3,000 for data.*--node-memory"):
                await site.restore()
            await site.restore(prefix=b"fits:")

    run(scenario())


def test_restore_names_the_settings_that_the_target_lacks(tmp_path: Path, monkeypatch: Any) -> None:
    limits, times = {"value_bytes": 2_000_000, "key_bytes": 100}, {"grace_s": 2e6, "sync_s": 0.5}
    original = {"n": 2, "partitions": 2, "durability": "synced", "limits": limits, "times": times}
    redis = {"port": 6380, "listening": False, "connections": 0, "commands": 0, "scripts": False}
    redis |= {"problem": "", "is_taken": False}

    async def scenario() -> None:
        async with site_at(tmp_path / "old", **original) as old:
            summary = (coordinator := old.cluster.coordinators["c1"]).summary
            monkeypatch.setattr(coordinator, "summary", lambda: summary() | {"redis": redis})
            await old.back_up()
            done = await old.restore()
            assert not done.advice() and not done.note
        async with site_at(tmp_path / "new", old.where, durability="written") as new:
            done = await new.restore(dry_run=True)
        assert done.to_dict()["lacking_settings"] == {
            "n": {"original": 2, "target": 1},
            "durability": {"original": "synced", "target": "written"},
            "limits.value_bytes": {"original": 2_000_000, "target": 1_048_576},
            "times.sync_s": {"original": 0.5, "target": 1},
            "times.grace_s": {"original": 2e6, "target": 864_000},
            "redis_port": {"original": 6380, "target": None},
        }
        for step in "settings -c loopback durability=synced", "--port 6380", "new cluster for n":
            assert step in done.advice()
        assert "token" in done.note

    run(scenario())
