"""Tests of a storage node's request metrics, with and without the fast path."""

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from dynamo_ray import __version__
from dynamo_ray.core.messages.messages import (
    AllRefused,
    Code,
    Fetch,
    Merge,
    Merged,
    Minted,
    Refused,
)
from dynamo_ray.core.metrics.families import COUNTER, FAMILIES, HISTOGRAM
from dynamo_ray.core.metrics.histogram import BOUNDS, Histogram, histogram_from
from dynamo_ray.core.settings import Settings
from dynamo_ray.native import ENVIRONMENT, module
from dynamo_ray.server.node.metrics import FAST, NodeMetrics
from dynamo_ray.wire.frames import FrameReader, pack
from tests.native.node_paths import NODES, history
from tests.native.node_paths import Served as Node
from tests.support.loopback import Loopback, run, run_for_real

WAYS = ["Python", *(["native"] if module() is not None else [])]


def counts_of(rows: list[list[Any]]) -> dict[str, int]:
    return {label: histogram_from(row).count for label, row in rows}


@pytest.mark.parametrize("durability", ["written", "synced"])
@pytest.mark.parametrize("way", WAYS)
def test_each_request_is_timed_once_by_its_kind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str, durability: str
) -> None:
    if way == "Python":
        monkeypatch.setenv(ENVIRONMENT, "0")

    async def scenario() -> list[dict[str, Any]]:
        settings = Settings(durability=durability)
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=settings) as cluster:
            client = await cluster.connect()
            for i in range(10):
                await client.put(f"key {i}", b"v")
            for i in range(20):
                await client.get(f"key {i}")
            await client.exact.put("n", b"1")
            return [node.status()["metrics"] for node in cluster.nodes.values()]

    nodes = run(scenario())
    took = [counts_of(node["dynamo_node_request_seconds"]) for node in nodes]
    total = {kind: sum(one.get(kind, 0) for one in took) for kind in ("mint", "merge", "fetch")}
    # The last requests may still be in flight when the client has its answer, and a slow node
    # causes a second mint. Each put begins with a fetch.
    assert 10 <= total["mint"] <= 13 and 10 <= total["merge"] <= 26 and 60 <= total["fetch"] <= 90
    assert any("operate" in one for one in took) and any("vote" in one for one in took)
    fsyncs = [counts_of(node["dynamo_fsync_seconds"]) for node in nodes]
    assert all(one["exact"] for one in fsyncs)
    assert (sum(one.get("data", 0) for one in fsyncs) >= 20) == (durability == "synced")


@pytest.mark.extended
@pytest.mark.skipif(module() is None, reason="the C library is not built")
def test_fast_path_metrics_count_each_answer_by_its_kind() -> None:
    total: Counter[str] = Counter()
    for seed in range(6, 60):
        node, expected = Node(with_fast_path=True), Counter[str]()
        served = NodeMetrics(node.fast_path)
        for frame in history(seed, Node(NODES[1]), node, 60):
            before, answer = node.taken, node.ask(frame)
            if node.taken > before:
                served.on_sent(answer + answer, 0.002)
                served.on_sent(answer[:-1], 0.5)  # a truncated frame is not counted
                ((_, kind, *_),) = FrameReader().feed(answer)
                expected[FAST[kind - Minted.KIND]] += 2
        rows = served.metrics()["dynamo_node_request_seconds"]
        assert counts_of(rows) == expected, seed
        assert all(histogram_from(row).quantile(1) == 0.0022 for _, row in rows)
        total += expected
    assert min(total[kind] for kind in ("mint", "merge", "fetch")) > 10


def test_refused_requests_are_counted_but_not_timed() -> None:
    served = NodeMetrics(None)
    for message, answer in (
        (Merge([], [], []), Refused(Code.OVERLOADED)),
        (None, AllRefused([1, 3], Refused(Code.READ_ONLY))),
        (Merge([], [], [], durable=True), 1),
        (Fetch([], []), 1),
    ):
        served.on_answer(served.asked(None, 1, message), answer)
    metrics = served.metrics()
    assert counts_of(metrics["dynamo_node_request_seconds"]) == {"delivery": 1, "fetch": 1}
    refused = dict(metrics["dynamo_node_refused_total"])
    assert (refused["overloaded"], refused["read_only"], refused["no_memory"]) == (1, 2, 0)


@pytest.mark.extended
def test_servers_export_only_declared_metrics_and_their_size_is_bounded(tmp_path: Path) -> None:
    async def scenario() -> list[dict[str, Any]]:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client = await cluster.connect()
            await client.put_many({f"key {i}": b"v" for i in range(100)})
            await client.get_many([f"key {i}" for i in range(100)])
            members: list[Any] = [*cluster.nodes.values(), *cluster.coordinators.values()]
            return [one.status()["metrics"] for one in members]

    for metrics in run_for_real(scenario()):
        assert len(json.dumps(metrics)) < 8000
        for name, rows in metrics.items():
            family = FAMILIES[name]
            assert all(len(row) == len(family.labels) + 1 for row in rows), name
            numbers = [row[-1] for row in rows]
            if family.kind == HISTOGRAM:
                assert all(histogram_from(one).count for one in numbers)
            else:
                assert all(one >= 0 for one in numbers)
            assert name.endswith("_total") == (family.kind == COUNTER)
        (built,) = metrics["dynamo_build_info"]
        assert built[0] == __version__ and built[-1] == 1
        (busy,), (starved,) = (
            metrics[f"dynamo_loop_{what}_seconds_total"][0] for what in ("busy", "starved")
        )
        assert 0 <= starved <= busy
        assert metrics["process_start_time_seconds"][0][0] > 0


@pytest.mark.skipif(module() is None, reason="the C library is not built")
def test_latency_histogram_of_the_c_code_equals_the_python_one() -> None:
    node, expected = Node(with_fast_path=True), Histogram()
    served, merged = NodeMetrics(node.fast_path), pack((1, Merged.KIND))
    for seconds in (0.0, *BOUNDS, *(1.01 * bound for bound in BOUNDS), 1e9):
        served.on_sent(merged, seconds)
        expected.observe(seconds)
    ((kind, row),) = served.metrics()["dynamo_node_request_seconds"]
    assert (kind, row) == ("merge", expected.to_row())
