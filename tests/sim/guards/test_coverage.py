"""Tests that the rules for ordinary keys have guards, and that random seeds find them too."""

from __future__ import annotations

import pytest

from dynamo_ray.sim.run import run_seed
from tests.sim.guards import (
    test_durability,
    test_early_removal,
    test_garbage_collection,
    test_membership,
    test_old_disks,
    test_repair,
    test_versions,
)
from tests.support.guards import Guard

SUBJECTS = (test_durability, test_versions, test_repair, test_garbage_collection, test_membership)
SUBJECTS += (test_early_removal, test_old_disks)
GUARDS = tuple(guard for subject in SUBJECTS for guard in subject.GUARDS)


def test_every_simulated_invariant_has_a_mutation_test() -> None:
    assert {guard.rule for guard in GUARDS} >= {
        "persist-first",
        "fresh-ids",
        "new-dots",
        "put-modes",
        "overwrites",
        "minimal-contexts",
        "one-merge",
        "known-outcomes",
        "one-event",
        "durable-release",
        "proven-copies",
        "digest-reads",
        "copy-with-hint",
        "level-triggered",
        "joint-removal",
        "dated-versions",
        "majority-time",
        "expired-alone",
        "backup-grace",
        "bounded-clocks",
        "single-writer",
        "same-ring",
        "synced-transfer",
        "checked-bytes",
        "current-disks",
    }


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.timeout(0)
def test_random_simulations_detect_most_removals_of_a_safeguard(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Print how many random seeds it takes to detect each removed guard. Most need under 400."""
    needed = {str(guard): seeds_needed(guard, 400) for guard in GUARDS}
    with capsys.disabled():
        for name, seeds in needed.items():
            print(f"{name:60} {seeds or 'more than 400'}")
    assert sum(seeds > 0 for seeds in needed.values()) > len(GUARDS) / 2


def seeds_needed(guard: Guard, most: int) -> int:
    """Return how many random seeds run until one fails without the guard, or 0 if none does."""
    with guard.removed():
        found = (not run_seed(seed, ladder=False).ok for seed in range(most))
        return next((at + 1 for at, is_found in enumerate(found) if is_found), 0)
