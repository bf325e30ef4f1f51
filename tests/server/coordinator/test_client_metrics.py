"""Tests of a coordinator's metrics on client requests."""

from pathlib import Path
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    Code,
    Failure,
    GetDone,
    Mint,
    PutDone,
    Refused,
)
from dynamo_ray.core.messages.ranges import ClientRange, RangeDone
from dynamo_ray.core.metrics.families import FAMILIES
from dynamo_ray.core.metrics.histogram import histogram_from
from dynamo_ray.server.coordinator.client_metrics import ClientMetrics, outcomes_of
from dynamo_ray.server.coordinator.server import SHUTTING_DOWN
from tests.native.coordinator_paths import puts
from tests.support.loopback import Loopback, run

BUSY, UNSURE = Failure(1, Code.OVERLOADED, 2, 0), Failure(1, Code.UNKNOWN, 2, 1)
GETS = ClientGet((b"a", b"b"))


def counted(metrics: dict[str, Any]) -> dict[tuple[str, str], int]:
    """Return the non-zero operation counts, keyed by operation and outcome."""
    rows = metrics["dynamo_operations_total"]
    return {(op, outcome): count for op, outcome, count in rows if count}


@pytest.mark.parametrize(
    ("message", "reply", "outcomes"),
    [
        (GETS, GetDone([None] * 2, [b""] * 2), "ok ok"),
        (GETS, GetDone([None] * 2, [b""] * 2, True, (BUSY,)), "degraded refused"),
        (GETS, GetDone([None] * 2, [b""] * 2, False, (UNSURE,)), "ok failed"),
        (puts(1, 1), PutDone([b""] * 2, (UNSURE,)), "ok unknown"),
        (puts(1, 1), PutDone([b""] * 2, (Failure(0, Code.KEY_SIZE, 1, 2),)), "invalid ok"),
        (puts(1, 1), Refused(Code.UNAVAILABLE), "failed failed"),
        (puts(1, 1), SHUTTING_DOWN, "refused refused"),
        (ClientRange(b"k", b"", 9), RangeDone([b"key"], b"key", True, 2, 2), "ok"),
        (ClientRange(b"k", b"", 9), RangeDone([b"key"], b"key", True, 2, 1, 3), "failed"),
    ],
)
def test_metrics_count_one_outcome_per_key_and_only_writes_can_have_an_unknown_outcome(
    message: Any, reply: Any, outcomes: str
) -> None:
    assert " ".join(outcome for _, outcome in outcomes_of(message, reply)) == outcomes


def test_request_not_from_a_client_is_answered_but_not_counted() -> None:
    answers, replies = ClientMetrics(), list[Any]()
    answers.instrument(Mint([], [], [], [], [], []), 0.0, replies.append)(SHUTTING_DOWN)
    assert replies == [SHUTTING_DOWN] and not counted(answers.metrics(None))


def test_read_of_a_clock_counts_only_if_it_fails_and_then_as_a_put_that_was_not_applied():
    answers, reply = ClientMetrics(), GetDone([None] * 2, [b""] * 2, False, (UNSURE,))
    answers.instrument(ClientClocks((b"a", b"b")), 0.0, id)(reply)
    assert counted(answers.metrics(None)) == {("put", "failed"): 1}


def test_failure_counters_are_exported_as_zero_before_any_failure() -> None:
    """A failure counter starts at 0, or Prometheus would miss its first increase."""
    rows = ClientMetrics().metrics(None)["dynamo_operations_total"]
    assert ["get", "failed", 0] in rows and ["put", "unknown", 0] in rows


def test_client_operations_are_counted_by_key_and_timed_by_request(tmp_path: Path) -> None:
    async def scenario() -> dict[str, Any]:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            client = await cluster.connect()
            await client.put_many({f"key {i}": b"v" for i in range(20)})
            await client.put("key 1", b"w", context=(await client.get("key 1")).context)
            await client.delete("key 2")
            with pytest.raises(dynamo_ray.InvalidContextError):
                await client.put("key 3", b"w", context=b"made up by somebody")
            assert len([key async for key in client.keys("key")]) == 19
            await client.exact.put("n", b"1")
            await client.exact.add("n")
            with pytest.raises(dynamo_ray.DynamoError):
                await client.exact.put("n", b"1", if_absent=True)
            await client.exact.get("n")
            return dict(cluster.coordinators["c1"].status()["metrics"])

    metrics = run(scenario())
    assert counted(metrics) == {
        ("put", "ok"): 21,
        ("put", "invalid"): 1,
        ("get", "ok"): 1,
        ("delete", "ok"): 1,
        ("keys", "ok"): 1,
        ("exact_put", "ok"): 1,
        ("exact_put", "conflict"): 1,
        ("exact_add", "ok"): 1,
        ("exact_get", "ok"): 1,
    }
    took = {op: histogram_from(row) for op, row in metrics["dynamo_request_seconds"]}
    counts = {op: one.count for op, one in took.items()}
    assert counts == {"put": 4, "get": 1, "keys": 1, "exact_put": 3, "exact_get": 1}
    assert all(0 < one.total_s < 60 for one in took.values())
    assert metrics.keys() <= FAMILIES.keys()
