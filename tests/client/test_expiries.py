"""Tests that an update keeps a value's expiry, whatever the client's system clock says."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.client import base
from dynamo_ray.client.results import Found, left_ms
from dynamo_ray.core.membership.levels import REVISIONS, Level
from dynamo_ray.core.messages import client_checks
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.expiry import TTL_MAX_MS, absolute_ttl, expiry_of
from dynamo_ray.core.versions.version import Kind, State, Version, encode
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator import server
from dynamo_ray.server.node import server as node
from tests.support.loopback import Loopback, run

HOUR_MS = 3_600_000
SETTINGS = Settings(partitions=4)


def append(value: bytes | None) -> bytes:
    return (value or b"") + b"."


def test_expiry_is_computed_from_a_ttl_or_an_absolute_time() -> None:
    assert expiry_of(0, 5000) == 0
    assert expiry_of(1000, 5000) == 6000
    assert expiry_of(TTL_MAX_MS, 5000) == TTL_MAX_MS + 5000
    assert expiry_of(absolute_ttl(7000), 5000) == 7000
    assert expiry_of(absolute_ttl(1000), 5000) == 1000, "a past expiry should be kept too"


@pytest.mark.parametrize("off_ms", [-HOUR_MS, HOUR_MS])
def test_update_keeps_expiry_despite_wrong_client_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, off_ms: int
) -> None:
    monkeypatch.setattr(base, "wall_ms", lambda: runtime.wall_ms() + off_ms)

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


def of_an_earlier_release(monkeypatch: pytest.MonkeyPatch, members: str) -> None:
    """Make the `nodes` or `coordinators` accept only TTLs, and no absolute expiry times."""
    if members == "coordinators":
        monkeypatch.setattr(client_checks, "MAX_ENCODED_TTL", TTL_MAX_MS)
        monkeypatch.setattr(client_checks, "KEEP_TTL", 0)
    member = {"nodes": node, "coordinators": server}[members]
    monkeypatch.setattr(member, "FIRST_REVISION", Level.PUBLISHED * REVISIONS)


@pytest.mark.parametrize("members", ["nodes", "coordinators"])
@pytest.mark.parametrize("off_ms", [0, HOUR_MS])
def test_update_keeps_the_expiry_of_a_value_when_servers_run_an_earlier_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, members: str, off_ms: int
) -> None:
    """Other operations that are sent at the same time also succeed."""
    of_an_earlier_release(monkeypatch, members)
    monkeypatch.setattr(base, "wall_ms", lambda: runtime.wall_ms() + off_ms)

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


@pytest.mark.parametrize(
    ("now_ms", "left"), [(2000, 9000), (10_999, 1), (11_000, 10_000), (900, 10_000), (0, 10_000)]
)
def test_remaining_ttl_calculation_ignores_an_implausible_clock_reading(
    now_ms: int, left: int
) -> None:
    dot = Dot(b"w" * 30, 1)
    version = Version(dot, Kind.VALUE, 1000, 11_000, bytes(16), b"value")
    state = encode(State(Clock({dot.writer: 1}, frozenset()), (version,)))
    assert left_ms(Found(state, b"", degraded=False), now_ms) == left
