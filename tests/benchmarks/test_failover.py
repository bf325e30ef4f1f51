"""Tests that the failover benchmark sees pauses, failures and lost writes, and really kills."""

from __future__ import annotations

import shutil
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import pytest

from benchmarks.failover import schedule
from benchmarks.failover.__main__ import measure_round
from benchmarks.failover.dynamo import dynamo_in
from benchmarks.failover.etcd import running_etcd
from benchmarks.failover.exact import exact_keys_in
from benchmarks.failover.schedule import Run, run_schedule
from benchmarks.failover.sentinel import watched_redis
from benchmarks.failover.table import Column, table
from benchmarks.family import family
from benchmarks.peers import require_redis
from benchmarks.workloads import Missing


class Scripted:
    """A store whose keys say how it misbehaves. Only its pauses and waits move the clock."""

    errors: tuple[type[Exception], ...] = (ConnectionError,)

    def __init__(self) -> None:
        self.now = 0.0
        self._values: dict[bytes, bytes] = {}

    def get(self, key: bytes) -> bytes:
        if key == b"unreadable":
            raise ConnectionError
        if key == b"slow":
            self.now += 5
        return b"context of " + key

    def put(self, key: bytes, value: bytes, context: bytes) -> None:
        assert context == b"context of " + key
        if key == b"unwritable":
            raise ConnectionError
        self._values[key] = b"an older value" if key == b"forgotten" else value

    def values_of(self, keys: Sequence[bytes]) -> list[Sequence[bytes | None]]:
        return [(self._values.get(key),) for key in keys]

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Scripted:
    scripted = Scripted()
    monkeypatch.setattr(schedule, "perf_counter", lambda: scripted.now)
    monkeypatch.setattr(schedule, "time", scripted)
    monkeypatch.setattr(schedule, "SPIN_S", 0)
    return scripted


def test_stall_adds_to_the_latency_of_every_call_scheduled_during_it(store: Scripted) -> None:
    run = run_schedule(store, [b"a", b"slow", b"b", b"c", b"d"], period_s=2)
    assert (run.gets_s, run.puts_s) == ([0, 5, 3, 1, 0], [0, 4, 2, 0, 0])
    assert (run.longest_pause_s, run.failed, run.lost) == (6, 0, 0)


def test_missing_value_counts_as_lost_only_if_its_put_was_acknowledged(store: Scripted) -> None:
    run = run_schedule(store, [b"a", b"forgotten", b"unwritable", b"unreadable"], period_s=2)
    assert (run.failed, run.lost, len(run.gets_s), len(run.puts_s)) == (2, 1, 4, 3)


def test_benchmark_aborts_if_the_store_falls_far_behind_the_schedule(store: Scripted) -> None:
    with pytest.raises(TimeoutError, match="behind the schedule"):
        run_schedule(store, [b"slow"] * 10, period_s=0.5)


def test_results_table_computes_percentiles_from_the_pooled_samples_of_all_runs() -> None:
    runs = [Run([0.001] * 1000, [0.002], 0.5, 1, 0), Run([0.25] * 2, [0.002], 0.25, 2, 4)]
    assert table({"store": Column(runs, [0.003])})[2:10] == [
        "| get, median | 1.00 ms |",
        "| get, 99.9th percentile | 250 ms |",
        "| put, median | 2.00 ms |",
        "| put, 99.9th percentile | – |",
        "| longest pause | 500 ms |",
        "| failed operations | 3 |",
        "| acknowledged puts lost | 4 |",
        "| get of 1,000 keys, median | 3.00 ms |",
    ]


@pytest.mark.ray
def test_failover_benchmark_completes_on_ray_with_one_node_killed(
    ray_here: str, tmp_path: Path
) -> None:
    columns: dict[str, Column] = defaultdict(Column)
    measure_round("dynamo_ray", partial(dynamo_in, tmp_path), ["node"], 0.5, columns)
    [run] = columns["dynamo_ray, node killed"].runs
    assert (len(run.puts_s), run.failed, run.lost) == (250, 0, 0)


@pytest.mark.ray
def test_benchmark_loses_no_linearizable_put_when_a_node_is_killed(
    ray_here: str, tmp_path: Path
) -> None:
    columns: dict[str, Column] = defaultdict(Column)
    measure_round("exact", partial(exact_keys_in, tmp_path), ["node"], 0.5, columns, is_exact=True)
    [run] = columns["exact, node killed"].runs
    assert (len(run.puts_s), run.failed, run.lost) == (50, 0, 0)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is not installed")
def test_etcd_client_moves_to_the_new_leader() -> None:
    with running_etcd() as etcd:
        first = etcd._leader
        etcd.kill("leader")
        etcd.put(b"key", b"value", None)
        assert etcd.values_of([b"key"]) == [(b"value",)]
        assert etcd._leader != first


@pytest.mark.slow
def test_redis_sentinel_fails_over_and_the_benchmark_leaves_no_process() -> None:
    try:
        require_redis(hiredis=True)
    except Missing as missing:
        pytest.skip(str(missing))
    before = set(family())
    columns: dict[str, Column] = defaultdict(Column)
    measure_round("Redis", watched_redis, ["master"], 0.5, columns)
    [run] = columns["Redis, master killed"].runs
    assert len(run.gets_s) == 250 and run.puts_s
    assert set(family()) <= before
