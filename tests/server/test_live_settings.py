"""Tests that running members adopt the settings that errors advise to change."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.client.results import CONCURRENT
from dynamo_ray.core.membership.protocols import agree_on_other_config
from dynamo_ray.core.membership.rolling import outage_of
from dynamo_ray.core.setting_changes import needing_restart, with_values
from dynamo_ray.core.settings import MIB, Limits, Settings, Times
from dynamo_ray.errors import DynamoError
from tests.add_ons.redis.harness import serving
from tests.admin.backups import back_up
from tests.support.loopback import Loopback, run, until

LOW = Settings(partitions=1, limits=Limits(key_bytes=4, value_bytes=4, siblings=1, hint_bytes=1))


def change(cluster: Loopback, **given: Any) -> None:
    config = cluster.config.with_settings(with_values(cluster.config.settings, given))
    assert not needing_restart(cluster.config.settings, config.settings)
    for server in *cluster.nodes.values(), *cluster.coordinators.values():
        server.set_config(config)


@pytest.mark.extended
def test_raised_limits_reach_a_connected_client_while_an_owner_is_down(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, 4, 1, LOW) as cluster:
            client = await cluster.connect()
            await client.put("k", b"v", w=3)
            await cluster.kill_node(cluster.owners_of(b"k")[2])
            writes = (
                lambda: client.put("long key", b"long value"),
                lambda: client.exact.put("long key", b"long value"),
                lambda: client.put("k", b"w", context=CONCURRENT),
                lambda: client.put("hint", b"v", w=3),
            )
            for write in writes:
                with pytest.raises(DynamoError):
                    await write()
            names = "key_bytes", "value_bytes", "siblings", "hint_bytes"
            change(cluster, limits=dict.fromkeys(names, 10_000))
            await asyncio.sleep(6)
            for write in writes:
                await write()
            assert agree_on_other_config(cluster.coordinators["c1"].connected_nodes(), 0)

    run(scenario())


def test_raised_limits_reach_a_connected_redis_client(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with serving(tmp_path, settings=LOW) as cluster:
            client = await cluster.redis()
            assert await client("SET longer longer") != "OK"
            change(cluster, limits={"key_bytes": 9, "value_bytes": 9})
            assert await client("SET longer longer") == "OK"
            assert await client("APPEND longer x") == 7

    run(scenario())


@pytest.mark.extended
def test_shorter_grace_frees_what_was_kept_for_a_backup(tmp_path: Path) -> None:
    async def scenario() -> None:
        times = Times(timeout_s=0.5, timeout_max_s=0.5, linger_s=0.1)
        async with Loopback(tmp_path / "a", 3, 1, Settings(partitions=1, times=times)) as cluster:
            client = await cluster.connect()
            await client.put("k", b"v", w=3)
            await back_up(cluster, tmp_path / "backups")
            await client.delete("k")
            change(cluster, times={"grace_s": 1.0})
            await until(lambda: not any(cluster.states_of(b"k").values()), 100)

    run(scenario())


@pytest.mark.parametrize(
    ("size", "restarts"), [(MIB - 1, True), (16 * MIB, False), (17 * MIB, True)]
)
def test_value_limit_rises_in_place_up_to_a_quarter_of_a_frame(size: int, restarts: bool) -> None:
    wanted = with_values(Settings(), {"limits.value_bytes": size})
    assert bool(needing_restart(Settings(), wanted)) == restarts


@pytest.mark.parametrize(
    ("status", "lost", "is_outage"),
    [
        ({"state": "down"}, [], True),
        ({"state": "up", "lacks": "memory"}, [], True),
        ({"state": "up", "behind": 3}, [], False),
        ({"state": "gone"}, [], False),
        ({"state": "gone"}, ["n1"], True),
    ],
)
def test_only_a_lasting_problem_replaces_the_restart(status, lost, is_outage) -> None:
    assert bool(outage_of({"n1": status}, lost)) == is_outage
    assert outage_of({"n1": status, "n2": {"state": "gone"}, "n3": {"state": "gone"}}, lost)
