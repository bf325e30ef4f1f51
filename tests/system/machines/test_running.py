"""Tests of the helpers that evaluate members' reports and client latencies."""

from typing import Any

from tests.system.machines.running import Watched, all_connected, no_hints, p99s


def report(*suspected: str, hints: bool = False) -> dict[str, Any]:
    nodes = ["n1", "n2"]
    connected = [name for name in nodes if name not in suspected]
    return {"suspected": list(suspected), "connected": connected, "hints": hints}


def watched(*seen: tuple[float, str, dict[str, Any]]) -> Watched:
    watch = Watched()
    watch.seen = list(seen)
    return watch


def test_status_history_measures_how_long_a_condition_took_to_become_true() -> None:
    watch = watched(
        (1.0, "n1", report()),
        (2.0, "c1", report("n2")),
        (5.0, "c1", report()),
        (6.0, "n1", report("n2")),
    )
    assert watch.first(1.5, all_connected) == 0.0
    assert watch.first(3.0, all_connected) == 2.0
    assert watch.first(5.5, all_connected) == 0.0
    assert watch.first(7.0, all_connected) is None
    assert (
        watched((1.0, "n1", report(hints=True)), (4.5, "n1", report())).first(2.0, no_hints) == 2.5
    )


def test_status_history_lists_when_and_for_how_long_each_node_was_suspected_to_be_down() -> None:
    watch = watched(
        (1.0, "c1", report("n1")),
        (2.0, "c1", report("n1", "n2")),
        (3.0, "c1", report("n2")),
        (3.5, "n1", report("n2")),
        (4.0, "c1", report()),
        (9.0, "c2", report()),
    )
    assert watch.suspicions(0.0) == [
        (1.0, "c1", "n1", 2.0),
        (2.0, "c1", "n2", 2.0),
        (3.5, "n1", "n2", 5.5),
    ]
    assert watch.suspicions(1.5) == [(0.5, "c1", "n2", 2.0), (2.0, "n1", "n2", 5.5)]


def test_percentiles_cover_only_given_time_span() -> None:
    took = [[at / 10, at / 1000, 0.001] for at in range(1000)]
    assert p99s(took) == [990.0, 1.0]
    assert p99s(took, 0.0, 10.0) == [99.0, 1.0]
