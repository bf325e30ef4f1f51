"""Tests of the counters for hinted copies, read repairs, retried puts and speculative mints."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.process import runtime
from tests.native.coordinator_paths import puts
from tests.support.loopback import Loopback, run, until


def total(members: Any, family: str, label: str = "") -> int:
    """Return the sum of a metric over all given members, optionally for one label only."""
    metrics = (one.status()["metrics"][family] for one in members.values())
    return sum(row[-1] for rows in metrics for row in rows if not label or row[0] == label)


@pytest.mark.extended
def test_hinted_copies_are_counted_when_kept_and_when_delivered(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, coordinators=1) as cluster:
            client = await cluster.connect()
            away = cluster.owners_of(b"key")[0]
            await cluster.kill_node(away)
            await client.put("key", b"value")
            hints = "dynamo_hinted_copies_total"
            await until(lambda: total(cluster.nodes, hints, "kept") == 1)
            assert total(cluster.nodes, hints, "delivered") == 0
            await cluster.start_node(away, first_start=False)
            await until(lambda: total(cluster.nodes, hints, "delivered") == 1)

    run(scenario())


def test_read_repair_is_counted(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client = await cluster.connect()
            await client.put("key", b"value", w=3)
            partition = partition_of(b"key", cluster.config.settings.partitions)
            behind = cluster.nodes["n2"].node.replica.maps[partition]
            del behind[b"key"]
            assert (await client.get("key")).value == b"value"
            await until(lambda: b"key" in behind)
            assert total(cluster.coordinators, "dynamo_read_repairs_total") == 1

    run(scenario())


def test_metric_counts_retried_puts_that_a_node_deduplicated(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            for _ in range(2):
                answer = asyncio.get_running_loop().create_future()
                expires = runtime.monotonic() + 5
                cluster.coordinators["c1"].ask(puts(1), expires, answer.set_result)
                await answer
            assert total(cluster.nodes, "dynamo_recognised_puts_total") == 1

    run(scenario())


@pytest.mark.extended
def test_metric_counts_puts_resent_to_another_node_because_the_first_was_slow(
    tmp_path: Path,
) -> None:
    async def scenario() -> None:
        patient = Settings(times=Times(suspect_s=3.0))  # so the node is slow but not suspected
        async with Loopback(tmp_path, coordinators=1, settings=patient) as cluster:
            client = await cluster.connect()
            cluster.hang(cluster.owners_of(b"key")[0])
            await client.put("key", b"value")
            assert total(cluster.coordinators, "dynamo_speculative_mints_total") == 1

    run(scenario())
