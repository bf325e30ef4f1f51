"""Tests of the benchmark that measures CPU time per request as the cluster grows."""

from benchmarks.harness.cpu_cases import Case
from benchmarks.harness.timed_cluster import Taken
from benchmarks.questions.cpu_by_cluster_size import told


def test_cpu_time_of_an_idle_cluster_is_subtracted_from_the_measurement() -> None:
    assert Taken(10, 6, 4).less(Taken(2, 1, 0), 3) == Taken(4, 3, 4)


def test_uniformly_slow_benchmark_run_does_not_skew_cpu_time_ratios_between_cluster_sizes() -> None:
    """Ratios are computed within each round, so a uniformly slow round does not distort them."""
    case = Case("a put", "put", 1, 1)
    small = [Taken(10, 5, 5), Taken(20, 10, 10), Taken(10, 5, 5)]
    large = [Taken(15, 10, 5), Taken(30, 20, 10), Taken(20, 5, 5)]
    head, _, line, idle = told({case: {3: small, 30: large}}, {3: [0.01], 30: [0.02, 0.01, 0.04]})
    assert head == "| | 3 nodes | 30 nodes |"
    assert line.startswith("| a put | 20.0 (10.0 + 5.0 + 5.0) | 30.0 (20.0 + 10.0 + 5.0) × 1.50 (")
    assert idle == "| an idle node, of a core | 1.0% | 2.0% |"
