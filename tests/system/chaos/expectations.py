"""What the result of a drill must show."""

from tests.system.chaos.drills import DrillResult

# Three times the failure detection time, to allow for a busy machine, plus the request itself.
GAP_S = 3 * 0.6 + 1.0


def assert_nothing_failed(drilled: DrillResult, gap_s: float = GAP_S) -> None:
    """Assert that no sloppy request failed or stalled, and that all checkers passed."""
    failed = drilled.puts_failed, drilled.puts_unknown, drilled.gets_failed
    assert failed == (0, 0, 0), drilled.errors
    assert drilled.longest_gap_s < gap_s
    assert_sound(drilled)


def assert_sound(drilled: DrillResult) -> None:
    """Assert that enough requests ran, the replicas converged and all checkers passed."""
    assert drilled.puts > 50 and drilled.gets > 50
    assert drilled.found == {}
    assert drilled.exact > 100
    assert drilled.lost == 0
    assert drilled.settled_s is not None
