"""Tests that Redis TTLs end on time and leases never early, across restarts and transfers."""

import asyncio
import os
from pathlib import Path

import pytest

from dynamo_ray.core.messages.exact import ClientExact, Kind, Outcome
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.expiry import TTL_MAX_MS
from dynamo_ray.process import runtime
from tests.admin.exact_backups import back_up, restored
from tests.server.joining import balanced, join
from tests.support.loopback import Loopback, run

pytestmark = pytest.mark.extended

SETTINGS = Settings(partitions=2)
TTL_S = 20


async def set_without_margin(cluster: Loopback, key: bytes, ttl_ms: int) -> None:
    """Write a value with a TTL without drift margin, as the Redis server does."""
    id_ = runtime.wall_ms().to_bytes(8, "big") + os.urandom(8)
    request = ClientExact([key], [Kind.SET], [b"value"], [None], [ttl_ms], [id_])
    done = asyncio.get_running_loop().create_future()
    cluster.coordinators["c1"].ask(request, runtime.monotonic() + 5, done.set_result)
    reply = await done
    assert list(reply.outcomes) == [Outcome.DONE] and not reply.failures


async def nothing(cluster: Loopback) -> None:
    pass


async def restart(cluster: Loopback) -> None:
    await cluster.kill_all()
    await asyncio.sleep(1)
    await cluster.start_all()


async def move(cluster: Loopback) -> None:
    """Move every slot to a new node."""
    for name in ("n1", "n2", "n3"):
        await join(cluster, f"new-{name}")
        cluster.nodes[name].weigh(0.0)
    await asyncio.sleep(1)
    await balanced(cluster)
    assert not any(cluster.nodes[name].node.replica.owned for name in ("n1", "n2", "n3"))


async def found_at(cluster: Loopback, at_s: float) -> set[bytes]:
    """Return the keys that have a value at this time, which listings and gets must agree on."""
    exact = (await cluster.connect()).exact
    assert at_s > runtime.monotonic()
    await asyncio.sleep(at_s - runtime.monotonic())
    listed = {key async for key in exact.keys("")}
    found = await exact.get_many([b"punctual", b"lease"])
    assert listed == {key for key, one in found.items() if one.found}
    return listed


@pytest.mark.parametrize("event", [nothing, restart, move])
def test_redis_key_expires_on_time_and_a_lease_never_early_across_node_restarts(
    tmp_path: Path, event
) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=SETTINGS) as cluster:
            exact, began = (await cluster.connect()).exact, runtime.monotonic()
            await set_without_margin(cluster, b"punctual", 1000 * TTL_S)
            await exact.put("lease", b"mine", ttl_s=TTL_S)
            await asyncio.sleep(5)
            await event(cluster)
            ended = began if event is nothing else began + 1  # a date is rounded up
            assert await found_at(cluster, began + TTL_S - 0.05) == {b"punctual", b"lease"}
            assert await found_at(cluster, began + TTL_S + 0.05) == {b"lease"}
            assert await found_at(cluster, began + 1.015 * TTL_S) == {b"lease"}
            assert await found_at(cluster, ended + 1.02 * TTL_S + 0.3) == set()

    run(scenario())


@pytest.mark.parametrize("event", [nothing, restart, move])
def test_system_clock_that_jumps_ahead_does_not_shorten_a_lease(tmp_path: Path, event) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=SETTINGS) as cluster:
            exact, began = (await cluster.connect()).exact, runtime.monotonic()
            await set_without_margin(cluster, b"punctual", 1000 * TTL_S)
            await exact.put("lease", b"mine", ttl_s=TTL_S)
            asyncio.get_running_loop().wall_offset_s += 3600
            await event(cluster)
            # Only a cluster that starts as a whole takes the jump for the time at once.
            expected = {b"lease"} if event is restart else {b"punctual", b"lease"}
            assert await found_at(cluster, began + TTL_S - 0.05) == expected

    run(scenario())


def test_lifetime_over_100_years_survives_backup_and_restore(tmp_path: Path) -> None:
    ttls_ms = {b"long": 3 * TTL_MAX_MS, b"longest": 2**63 - 1}

    async def scenario() -> None:
        async with Loopback(tmp_path / "old", nodes=3, settings=SETTINGS) as cluster:
            for key, ttl_ms in ttls_ms.items():
                await set_without_margin(cluster, key, ttl_ms)
            backup = await back_up(cluster, await cluster.connect(), tmp_path / "backups")
        async with Loopback(tmp_path / "new", nodes=3, settings=SETTINGS) as cluster:
            assert (await restored(cluster, backup)).written == 2
            await asyncio.sleep(1)
            exact = (await cluster.connect()).exact
            for key, ttl_ms in ttls_ms.items():
                assert (await exact.get(key)).left_s == pytest.approx(ttl_ms / 1000, abs=10)

    run(scenario())
