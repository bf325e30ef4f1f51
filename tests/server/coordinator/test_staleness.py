"""Tests of `staleness()` against real servers."""

import json
from contextlib import suppress
from pathlib import Path

import pytest

import dynamo_ray
from dynamo_ray import AsyncClient, BadRequestError, UnavailableError
from dynamo_ray.client.tracing.staleness import CONCURRENCY, KEY, KEYS, Staleness, _Probes
from dynamo_ray.client.transport.operations import PutOperations
from tests.support.loopback import Loopback, Threaded, run_for_real

pytestmark = pytest.mark.extended


async def some_left_out(client: AsyncClient) -> Staleness:
    """Repeat the measurement until it has both probed and skipped keys, and return it."""
    while True:
        with suppress(UnavailableError):  # no key had all its owners up
            found = await client.staleness(0.5)
            if found.left_out:
                return found


def test_staleness_measurement_leaves_no_keys_behind(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            await client.put("k", b"v")
            found = await client.staleness(0.5)
            assert found.probes > 0 and (found.n, found.r, found.w) == (3, 2, 2)
            assert found.probability(0.0) == 0.0 and "shows every write" in found.sentence
            assert found.probability(0.0, r=1, w=1) >= found.probability(0.0, r=1, w=2)
            assert found.age_ms(r=1, w=1) >= found.age_ms(r=1, w=1, probability=0.5) >= 0.0
            with pytest.raises(BadRequestError, match="between 1 and 3"):
                found.probability(1.0, r=4)
            assert {(one.r, one.w) for one in found.table()} == {(1, 1), (1, 2), (2, 1)}
            assert json.loads(json.dumps(found.to_dict()))["probes"] == found.probes
            held = await client.get_many([KEY % at for at in range(KEYS)])
            assert not any(one.found for one in held.values())

    run_for_real(scenario())


def test_staleness_measurement_skips_keys_with_a_replica_that_is_down(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path) as cluster:
            client = await cluster.connect()
            await cluster.kill_node("n1")
            found = await some_left_out(client)
            assert found.probes and found.left_out
            for name in ("n2", "n3"):
                await cluster.kill_node(name)
            with pytest.raises(UnavailableError):
                await client.staleness(0.1)

    run_for_real(scenario())


def test_synchronous_client_measures_staleness(tmp_path: Path) -> None:
    with Threaded(tmp_path) as threaded:
        options = {"address": ",".join(threaded.address), "token": threaded.cluster.token}
        with dynamo_ray.connect(**options) as client:
            assert client.staleness(0.1).probes


def test_staleness_statistics_count_each_read_once(tmp_path: Path) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path, coordinators=1) as cluster:
            client = await cluster.connect()
            await client.put("k", b"v", w=3)
            server = cluster.coordinators["c1"]
            before = server.coordinator.missed.to_dict()["reads"]
            for _ in range(3):
                await client.get("k", r=1)
            assert server.coordinator.missed.to_dict()["reads"] == before + 3
            assert ((await client.staleness(0.1)).reads or 0) > 3

    run_for_real(scenario())


def test_short_measurement_goes_on_if_its_first_probes_are_spoilt(tmp_path, monkeypatch):
    take, spoilt = _Probes._take, [{}] * CONCURRENCY
    monkeypatch.setattr(_Probes, "_take", lambda self, x: take(self, spoilt.pop() if spoilt else x))

    async def scenario():
        async with Loopback(tmp_path) as cluster:
            assert (await (await cluster.connect()).staleness(0.0001)).probes

    run_for_real(scenario())


def test_probing_puts_do_not_read_first_or_their_gets_would_come_too_early(tmp_path, monkeypatch):
    monkeypatch.setattr(PutOperations, "one", None)

    async def scenario():
        async with Loopback(tmp_path) as cluster:
            assert (await (await cluster.connect()).staleness(0.1)).probes

    run_for_real(scenario())
