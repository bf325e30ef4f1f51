"""Tests that the benchmarks print the tables of benchmarks/README.md, with the right figures."""

import re
from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness import report, workloads
from benchmarks.harness.cpu_cases import CASES
from benchmarks.harness.report import Round
from benchmarks.harness.schedule import Run
from benchmarks.questions import cpu_per_operation, exact_key_speed, speed_beside_peers
from benchmarks.questions.latency_across_failure import headline
from benchmarks.questions.latency_across_failure.__main__ import ORDINARY, selected
from benchmarks.questions.latency_across_failure.table import Results, Speed, summary
from benchmarks.questions.recovery_time.table import HEADS, row_of
from benchmarks.questions.throughput_by_machines import throughput
from benchmarks.questions.throughput_by_machines.load import Latencies

README = (Path(__file__).resolve().parents[2] / "benchmarks/README.md").read_text("utf-8")


def table_of(title: str) -> list[str]:
    section = README.split(f"\n## {title}\n")[1].split("\n## ")[0]
    return re.findall(r"(?m)^\|.*", section)


def layout(table: Sequence[str]) -> list[object]:
    """Return a table's head, and each row's label and which of its cells are filled."""
    rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table[2:])
    return [table[0], *((label, *map(bool, cells)) for label, *cells in rows)]


def with_faults(offered: dict) -> dict[str, Results]:
    """Return results in which every fault triples the latency."""
    healthy, slow = ([Run([s] * 2000, [s] * 2000)] for s in (0.001, 0.003))
    return {
        name: Results({None: healthy} | dict.fromkeys(faults, slow), [], [Speed(1, 1, 1, 1)])
        for name, faults in selected(offered, [""]).items()
    }


def measured(stores: Sequence, loads: Sequence[workloads.Workload]) -> list[dict]:
    """Return results in which the nth store takes n ms for each call."""
    results = {
        (load.name, store.name): [Round((n / 1000,) * 4, n / 250, load.keys_per_call, n / 1000)]
        for n, store in enumerate(stores, 1)
        for load in loads
        if load.verb in store.verbs and load.in_flight <= getattr(store, "max_in_flight", 64)
    }
    return report.summarise(results, stores[0].name)


def test_headline() -> None:
    table = headline.headline_table(with_faults(headline.FAULTS), seconds=8)
    assert layout(table) == layout(table_of("Headline figures"))


def test_faults_that_the_headline_lacks() -> None:
    table = summary(with_faults(ORDINARY))
    assert layout(table) == layout(table_of("Latency across a failure"))
    assert table[-1] == "| Redis, replica hung | 3.00 | 0 | 0 |"


def test_stores_that_run_by_default() -> None:
    stores = [*speed_beside_peers.floors_and_peers(), *speed_beside_peers.stores()]
    assert {one.name for one in stores} > speed_beside_peers.ON_REQUEST
    assert all(speed_beside_peers.is_chosen(one.name, [""]) for one in stores)
    chosen = [one for one in stores if speed_beside_peers.is_chosen(one.name, [])]
    table = speed_beside_peers.summary(measured(chosen, workloads.WORKLOADS))
    assert layout(table) == layout(table_of("Comparison with other stores"))
    assert (
        "| a dict in one actor | 4.00 × | 4.00 × | 0.25 × | 0.25 × | 250,000 | 250,000 |" in table
    )


def test_exact_keys() -> None:
    speed = exact_key_speed
    stores = speed.Exact, speed.Etcd, speed.RedisSynced, speed.ExactApart
    table = speed.summary(measured(stores, speed.WORKLOADS))
    assert layout(table) == layout(table_of("Exact keys"))
    assert "| median put, ms | 1.00 | 2.00 | 3.00 |" in table
    assert table[-1].endswith("| 250 | | 333 |")


def test_cpu_time() -> None:
    arms = dict(zip(cpu_per_operation.IMPLEMENTATIONS, ([(30, 10)], [(6, 4)]), strict=True))
    table = cpu_per_operation.summary(dict.fromkeys(CASES, arms))
    assert layout(table) == layout(table_of("CPU time"))
    assert table[-1].endswith("| 40.0 µs | 10.0 µs | 0.25 × |")


def test_many_machines() -> None:
    latencies = Latencies([0.002] * 100)
    points = {n: throughput.Throughput(latencies, 1 / n, 0, {}) for n in throughput.SIZES}
    table = throughput.summary(points)
    assert layout(table) == layout(table_of("Many machines"))
    assert table[-1] == "| 48 | 4,800 | 2.00 × | 2.0 ms |"


def test_recovery() -> None:
    assert report.markdown(HEADS, []) == table_of("Recovery")[:2]
    assert row_of("backup", 3.0, 2.0, 5_000_000, None) == "| backup | 3.0 | 1.50 | 5 MB |"


def test_front_page_repeats_only_rows_of_the_headline_table() -> None:
    front = (Path(__file__).resolve().parents[2] / "README.md").read_text("utf-8")
    rows = re.findall(r"(?m)^\|.*", front.split("\n## Headline figures\n")[1].split("\n## ")[0])
    assert len(rows) > 2 and set(rows) <= set(table_of("Headline figures"))
