"""Tests that an update keeps a value's expiry, whatever the client's system clock says."""

import asyncio
from pathlib import Path
from typing import Any

from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.expiry import TTL_MAX_MS, absolute_ttl, expiry_of
from dynamo_ray.process import runtime
from tests.support.loopback import Loopback, run

SETTINGS = Settings(partitions=4)


def append(value: bytes | None) -> bytes:
    return (value or b"") + b"."


def test_expiry_is_computed_from_a_ttl_or_an_absolute_time() -> None:
    assert expiry_of(0, 5000) == 0
    assert expiry_of(1000, 5000) == 6000
    assert expiry_of(TTL_MAX_MS, 5000) == TTL_MAX_MS + 5000
    assert expiry_of(absolute_ttl(7000), 5000) == 7000
    assert expiry_of(absolute_ttl(1000), 5000) == 1000, "a past expiry should be kept too"


def test_update_keeps_the_expiry_to_the_millisecond(tmp_path: Path) -> None:
    async def updated() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            one, other = await cluster.connect(), await cluster.connect()
            for ttl_s in (60, 60.95):
                await one.put("key", b"", ttl_s=ttl_s)
                ends_ms = (await one.get("key")).expiry_ms
                for client in (one, other, one):
                    await client.update("key", append)
                found = await other.get("key", r=3)
                assert (found.value, found.expiry_ms) == (b"...", ends_ms)

    run(updated())


def test_update_keeps_the_expiry_in_a_batch_with_other_writes(tmp_path: Path) -> None:
    async def updated() -> None:
        async with Loopback(tmp_path, nodes=3, settings=SETTINGS) as cluster:
            client = await cluster.connect()
            keys: Any
            for keys in (client, client.exact):
                await keys.put("key", b"", ttl_s=60)
                others = [keys.put(f"other {i}", b"x") for i in range(20)]
                more = [keys.update(f"new {i}", append) for i in range(5)]
                await asyncio.gather(*others, keys.update("key", append), *more)
                assert (await keys.get("key")).value == b"."
            left_ms = (await client.get("key")).expiry_ms - runtime.wall_ms()
            assert 30_000 < left_ms <= 60_000
            assert 30 < (await client.exact.get("key")).left_s <= 60

    run(updated())
