"""Mutation tests for the safeguards of hinted handoff and anti-entropy."""

from dataclasses import replace

import pytest

from dynamo_ray.core.anti_entropy import block_comparison, schedule
from dynamo_ray.core.node import node
from dynamo_ray.core.replica import fingerprints, hints, replica
from dynamo_ray.sim.faults.schedule import Fault
from tests.sim.guards.scenarios import (
    HOT,
    ONE_COPY,
    THREE,
    down,
    first_owner_crashes_three_times,
    point,
)
from tests.support.guards import MS, Guard, Patch, Roles

# There is no stand-in, so only anti-entropy can find the writes that the third owner misses.
COMPARING = replace(HOT, n=3, w=2, repair_s=0.2)


def owner_misses_writes_while_down(roles: Roles) -> list[Fault]:
    return [down(roles[2], 100, 60_000)]


def owner_misses_writes_while_paused(roles: Roles) -> list[Fault]:
    """Pause the third owner for the rest of the run, after it has taken part in anti-entropy."""
    return [down(roles[2], 2600, 60_000, "pause")]


def disk_is_full_after_a_restart(roles: Roles) -> list[Fault]:
    """Restart the first owner, and fill its disk while its hinted copies are delivered."""
    return [down(roles[0], 10, 300), point("full", roles[0], roles[0], "incarnation", 1, 600)]


def owner_is_replaced_before_hint_delivery(roles: Roles) -> list[Fault]:
    return [down(roles[0], 100, 60_000), Fault("replace", roles[0], at_us=400 * MS)]


def hint_beside_the_copy(patch: Patch) -> None:
    original = replica.Replica.record
    patch.setattr(
        replica.Replica, "record", lambda self, changes: replace(original(self, changes), hints=())
    )


def edge_triggered(patch: Patch) -> None:
    """Deliver hints only at the moment when their owner becomes reachable again."""

    def on_tick(
        self: node.Node, now_ms: int, wall_ms: int, unreachable: frozenset[bytes]
    ) -> object:
        back = getattr(self, "was_away", frozenset()) - unreachable
        away[id(self)] = unreachable
        others = frozenset(self.replica.hints.owners()) - back
        return original(self, now_ms, wall_ms, unreachable | others)

    away: dict[int, frozenset[bytes]] = {}
    original = node.Node.on_tick
    patch.setattr(
        node.Node, "was_away", property(lambda self: away.get(id(self), frozenset())), False
    )
    patch.setattr(node.Node, "on_tick", on_tick)


def differences_ignored(patch: Patch) -> None:
    patch.setattr(block_comparison, "differing_leaves", lambda ours, theirs: [])


def only_keys_are_hashed(patch: Patch) -> None:
    original = fingerprints.fingerprint
    patch.setattr(fingerprints, "fingerprint", lambda key, state: original(key, b""))


def nothing_is_marked(patch: Patch) -> None:
    patch.setattr(fingerprints.Fingerprints, "on_changed", lambda *rest: None)


def downtime_ignored(patch: Patch) -> None:
    for event in ("on_interrupted", "on_absent", "on_missed"):
        patch.setattr(schedule.RepairSchedule, event, lambda *rest: None)


def hints_not_redirected(patch: Patch) -> None:
    patch.setattr(hints.Hints, "on_ring", lambda *rest: None)


GUARDS = (
    Guard(
        "copy-with-hint",
        "a stand-in logs a copy and its hint in one record",
        hint_beside_the_copy,
        ONE_COPY,
        first_owner_crashes_three_times,
        ("no_breach", "copies_equal"),
    ),
    Guard(
        "copy-with-hint",
        "a stand-in delivers its copy to the key's current owner",
        hints_not_redirected,
        replace(THREE, newcomers=1, operations=25),
        owner_is_replaced_before_hint_delivery,
        ("copies_equal",),
    ),
    Guard(
        "level-triggered",
        "hinted handoff is retried periodically, not only when an owner returns",
        edge_triggered,
        replace(ONE_COPY, operations=14),  # the disk stays full only while the clients work
        disk_is_full_after_a_restart,
        ("copies_equal",),
    ),
    Guard(
        "level-triggered",
        "anti-entropy repairs copies that no client reads",
        differences_ignored,
        COMPARING,
        owner_misses_writes_while_down,
        ("copies_equal",),
    ),
    Guard(
        "level-triggered",
        "fingerprints hash each key's state, not only the key",
        only_keys_are_hashed,
        COMPARING,
        owner_misses_writes_while_down,
        ("copies_equal",),
    ),
    Guard(
        "level-triggered",
        "a write invalidates its key's fingerprint",
        nothing_is_marked,
        replace(COMPARING, think_us=400 * MS),
        owner_misses_writes_while_paused,
        ("copies_equal",),
    ),
    Guard(
        "level-triggered",
        "anti-entropy runs soon after an unreachable owner returns",
        downtime_ignored,
        replace(COMPARING, think_us=400 * MS, repair_s=50.0),
        owner_misses_writes_while_paused,
        ("copies_equal",),
    ),
)


@pytest.mark.extended
@pytest.mark.parametrize("guard", GUARDS, ids=str)
def test_simulation_fails_if_a_safeguard_is_removed_and_passes_with_it(
    guard: Guard, short_settling, first_seed
) -> None:
    guard.check(first_seed)
