"""Tests that the rules for ordinary keys have guards, and that random seeds find them too."""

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
@pytest.mark.timeout(0)
def test_random_simulations_detect_most_removals_of_a_safeguard() -> None:
    """All guards try the same seed in turn, so that few runs go to those that no seed finds."""
    unfound = list(GUARDS)
    for seed in range(400):
        unfound = [guard for guard in unfound if passes_without(guard, seed)]
        if len(unfound) < len(GUARDS) / 2:
            return
    pytest.fail(f"400 seeds pass without each of these: {'; '.join(map(str, unfound))}")


def passes_without(guard: Guard, seed: int) -> bool:
    with guard.removed():
        return run_seed(seed, ladder=False).ok
