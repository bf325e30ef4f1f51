"""Tests of the benchmark statistics and load loop: percentiles, ratios and pooled rounds."""

import asyncio
import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.harness import report, workloads
from benchmarks.harness.processes import family, taken_s
from benchmarks.harness.report import Round
from tests.support.loopback import run as run_in_virtual_time


def a_round(milliseconds: Sequence[float], elapsed_s: float = 1.0, keys: int = 1) -> Round:
    return Round(tuple(ms / 1000 for ms in milliseconds), elapsed_s, keys)


def flat(milliseconds: float, calls: int) -> Round:
    return a_round([milliseconds] * calls, elapsed_s=calls * milliseconds / 1000)


@pytest.mark.extended
class TestPercentile:
    def test_percentile_is_an_observed_latency(self) -> None:
        assert report.percentile([float(n) for n in range(1, 101)], 500) == 50.0
        assert report.percentile([float(n) for n in range(1, 101)], 990) == 99.0
        assert report.percentile([float(n) for n in range(1, 1001)], 999) == 999.0

    def test_percentile_accepts_unsorted_latencies(self) -> None:
        assert report.percentile([3.0, 1.0, 2.0], 500) == 2.0

    @pytest.mark.parametrize(("calls", "thousandths"), [(0, 500), (99, 990), (999, 999)])
    def test_percentile_is_none_for_too_few_calls(self, calls: int, thousandths: int) -> None:
        assert report.percentile([1.0] * calls, thousandths) is None

    @given(st.lists(st.floats(0, 10), min_size=2), st.sampled_from([500, 990, 999]))
    def test_at_least_p_percent_of_samples_are_at_or_below_percentile_p(
        self, latencies: list[float], thousandths: int
    ) -> None:
        found = report.percentile(latencies, thousandths)
        if found is not None:
            below = sum(latency <= found for latency in latencies)
            strictly_below = sum(latency < found for latency in latencies)
            assert below * 1000 >= thousandths * len(latencies)
            assert strictly_below * 1000 < thousandths * len(latencies)


class TestFigure:
    def test_reported_value_is_the_median_over_rounds(self) -> None:
        rounds = [flat(ms, 10) for ms in (1.0, 9.0, 2.0)]
        assert report.figure(rounds, rounds, "p50_ms") == (2.0, 1.0, False)

    def test_ratio_to_the_baseline_is_the_median_of_the_ratios_of_all_repetitions(self) -> None:
        """The median ratio ignores noise that slows both sides (round 2) or only one (round 3)."""
        baseline = [flat(1.0, 10), flat(4.0, 10), flat(2.0, 10)]
        rounds = [flat(2.0, 10), flat(8.0, 10), flat(10.0, 10)]
        assert report.figure(rounds, baseline, "p50_ms").ratio == pytest.approx(2.0)

    def test_percentile_is_computed_over_all_rounds_if_each_round_has_too_few_samples(self) -> None:
        found = report.figure([flat(4.0, 60)] * 2, [flat(2.0, 1000)] * 2, "p99_ms")
        assert (found.value, found.pooled) == (4.0, True)
        assert found.ratio == pytest.approx(2.0)

    def test_no_percentile_is_reported_if_all_rounds_have_too_few_calls(self) -> None:
        found = report.figure([flat(4.0, 60)] * 2, [flat(2.0, 2000)] * 2, "p999_ms")
        assert found == (None, None, True)

    def test_percentile_of_a_benchmarked_store_is_unaffected_by_too_few_baseline_samples(
        self,
    ) -> None:
        found = report.figure([flat(4.0, 1000)] * 2, [flat(2.0, 60)] * 2, "p99_ms")
        assert (found.value, found.pooled) == (4.0, False)
        assert found.ratio == pytest.approx(2.0)

    def test_throughput_counts_keys_not_calls(self) -> None:
        assert a_round([1.0] * 5, elapsed_s=0.5, keys=1000).keys_per_s == 10_000


class TestSpread:
    def test_summary_shows_median_interquartile_range_and_full_range(self) -> None:
        shown = report.spread([1.0, 1.4, 1.1, 1.3, 1.2])
        assert shown == "1.20 (half of the rounds 1.10 … 1.30, all 1.00 … 1.40)"

    def test_summary_of_one_round_shows_its_value_as_median_and_range(self) -> None:
        assert report.spread([39.24], 1) == "39.2 (half of the rounds 39.2 … 39.2, all 39.2 … 39.2)"

    def test_summary_without_measurements_is_shown_as_a_dash(self) -> None:
        assert report.spread([]) == "–"


class TestPage:
    results = {
        ("put", "b"): [flat(2.0, 200)] * 3,
        ("put", "floor"): [flat(1.0, 200)] * 3,
        ("get", "floor"): [flat(1.0, 200)] * 3,
    }

    def test_result_rows_are_sorted_and_have_ratios_to_the_baseline(self) -> None:
        lines = report.summarise(self.results, "floor")
        lines = report.ordered(lines, ["put", "get"], ["floor", "b"])
        named = [(line["workload"], line["contestant"]) for line in lines]
        assert named == [("put", "floor"), ("put", "b"), ("get", "floor")]
        assert lines[1]["figures"]["p50_ms"]["ratio"] == pytest.approx(2.0)
        assert lines[1]["figures"]["keys_per_s"]["ratio"] == pytest.approx(0.5)

    def test_ratios_are_missing_without_baseline(self) -> None:
        (line,) = report.summarise({("put", "b"): self.results["put", "b"]}, "floor")
        assert line["figures"]["p50_ms"] == {"value": 2.0, "ratio": None, "pooled": False}
        assert report.table([line], "floor").row_count == 2

    def test_printed_table_has_a_row_for_every_result(self) -> None:
        assert report.table(report.summarise(self.results, "floor"), "floor").row_count == 3 + len(
            {"put", "get"}
        )

    def test_json_report_includes_the_results_of_every_benchmark_repetition(
        self, tmp_path: Path
    ) -> None:
        path = tmp_path / "run.json"
        report.save(path, report.summarise(self.results, "floor"), {"cpus": 2})
        found: dict[str, Any] = json.loads(path.read_text())
        assert found["cpus"] == 2
        assert [len(line["rounds"]) for line in found["results"]] == [3, 3, 3]

    @pytest.mark.parametrize(
        ("value", "text"),
        [
            (None, "–"),
            (0.21, "0.210"),
            (2.346, "2.35"),
            (15.07, "15.1"),
            (239.7, "240"),
            (27_345.0, "27,300"),
            (1_317_000.0, "1,320,000"),
        ],
    )
    def test_numbers_are_formatted_with_three_significant_digits(
        self, value: float | None, text: str
    ) -> None:
        assert report.number(value) == text


class Twin:
    """A dict-backed store for benchmarks that counts how many of its calls overlap."""

    in_flight = 1
    verbs: Sequence[str] = workloads.VERBS

    def __init__(self, name: str) -> None:
        self.name = name
        self.map: dict[bytes, bytes] = {}
        self.inside = self.most_inside = self.puts = 0
        self.turns: list[str] = []

    async def start(self) -> None: ...
    async def close(self) -> None: ...

    async def put(self, key: bytes, value: bytes) -> None:
        self.puts += 1
        self.inside += 1
        self.most_inside = max(self.most_inside, self.inside)
        await asyncio.sleep(0)
        self.map[key] = value
        self.inside -= 1

    async def get(self, key: bytes) -> bytes | None:
        self.turns.append(self.name)
        return self.map.get(key)

    async def put_many(self, mapping: Mapping[bytes, bytes]) -> None:
        self.map.update(mapping)

    async def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return [self.map.get(key) for key in keys]


class Forgetful(Twin):
    async def put(self, key: bytes, value: bytes) -> None: ...


class TestRounds:
    space = workloads.Keyspace(keys=2000)

    def test_keys_and_values_have_fixed_sizes_and_are_reproducible(self) -> None:
        again = workloads.Keyspace(keys=2000)
        assert {len(key) for key in self.space.keys} == {16}
        assert {len(value) for value in self.space.values} == {100}
        assert (again.keys, again.values) == (self.space.keys, self.space.values)
        assert [len(batch) for batch in self.space.batches] == [1000, 1000]

    def test_closed_loop_makes_the_given_number_of_calls_at_the_given_concurrency(self) -> None:
        twin = Twin("a")
        put = workloads.call_of(twin, "put", self.space)
        latencies, _ = asyncio.run(workloads.closed_loop(put, 8, 100, seconds=60))
        assert (len(latencies), twin.puts, twin.most_inside) == (100, 100, 8)

    def test_closed_loop_stops_at_time_limit(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(workloads, "perf_counter", lambda: asyncio.get_running_loop().time())

        async def slow(_: int) -> None:
            await asyncio.sleep(0.01)

        latencies, elapsed = run_in_virtual_time(workloads.closed_loop(slow, 2, 300, seconds=0.05))
        assert 2 <= len(latencies) <= 12
        assert elapsed >= 0.05

    def test_put_workload_writes_different_values_on_its_second_pass_over_the_keys(self) -> None:
        twin = Twin("a")
        put = workloads.call_of(twin, "put", self.space)

        async def two_passes() -> tuple[dict[bytes, bytes], dict[bytes, bytes]]:
            await workloads.closed_loop(put, 1, 2000, 60)
            first = dict(twin.map)
            for number in range(2000, 4000):
                await put(number)
            return first, dict(twin.map)

        first, second = asyncio.run(two_passes())
        assert all(first[key] != second[key] for key in first)

    def test_custom_benchmark_operation_is_called_with_each_generated_value_in_order(self) -> None:
        class Collector(Twin):
            async def collect(self, value: bytes) -> None:
                self.map[value] = value

        one = Collector("a")
        collect = workloads.call_of(one, "collect", self.space)
        asyncio.run(workloads.closed_loop(collect, 1, 2000, 60))
        assert list(one.map) == self.space.values

    @pytest.mark.extended
    def test_order_of_the_benchmarked_stores_rotates_each_round(self) -> None:
        turns: list[str] = []
        twins = [Twin(name) for name in "abc"]
        for twin in twins:
            twin.turns = turns
        get = workloads.Workload("get", 1, calls=1, warm_up=0)
        taken = asyncio.run(workloads.compare(twins, [get], self.space, rounds=3, seconds=1))
        assert "".join(turns) == "abc" + "bca" + "cab"
        assert {len(rounds) for rounds in taken.values()} == {3}

    @pytest.mark.extended
    def test_store_is_skipped_for_a_workload_that_it_does_not_support(self) -> None:
        twin, other = Twin("a"), Twin("b")
        other.verbs = ("put_many",)
        get = workloads.Workload("get", 1, calls=1, warm_up=0)
        taken = asyncio.run(
            workloads.compare([twin, other], [get], self.space, rounds=1, seconds=1)
        )
        assert [contestant for _, contestant in taken] == ["a"]

    def test_benchmark_fails_for_a_store_that_loses_data(self) -> None:
        asyncio.run(workloads.load_and_check(Twin("honest"), self.space))
        with pytest.raises(AssertionError, match="forgetful returned a value that differs"):
            asyncio.run(workloads.load_and_check(Forgetful("forgetful"), self.space))


@pytest.mark.extended
def test_benchmark_counts_the_cpu_time_of_child_processes_and_reports_it_per_key() -> None:
    code = "import time\nwhile time.process_time() < 0.2: pass\nprint(flush=True)\ninput()"
    command = [sys.executable, "-c", code]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdin is not None and child.stdout is not None
        child.stdout.readline()
        pids = family()
        assert child.pid in pids and taken_s([child.pid]) >= 0.2
        child.stdin.write(b"\n")
        child.stdin.flush()
    taken = Round((0.001,) * 10, 1.0, 100, servers_s=0.002, client_s=0.001)
    assert report.figure([taken] * 3, [taken] * 3, "servers_us").value == pytest.approx(2.0)
    assert report.figure_of(taken, "client_us") == pytest.approx(1.0)
    assert report.figure_of(Round((0.001,), 1.0), "servers_us") is None
