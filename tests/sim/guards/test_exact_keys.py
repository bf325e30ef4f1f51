"""Tests that removing any safeguard of exact keys produces a non-linearizable history.

Each test patches a guard out of the production code and injects a few faults
at the owners of one key. tests/core/exact/ checks the same rules on the state machines alone. These
runs add coordinators, logs and client retries.
"""

from dataclasses import replace
from typing import Any

import pytest

from dynamo_ray.core.coordination import quorum_read
from dynamo_ray.core.exact import content
from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.acceptor_recovery import VoteRecovery
from dynamo_ray.core.exact.ballots import NO_BALLOT
from dynamo_ray.core.exact.registers import Registers
from dynamo_ray.core.exact_repair.repairer import Repairer
from dynamo_ray.core.messages.effects import Reply
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.network import LinkQuality
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import run_seed
from tests.core.exact.breaks import BULK_BREAKS
from tests.support.guards import MS, Guard, Patch, Roles

pytestmark = pytest.mark.extended

HOT = Plan(
    durability="written",
    clients=1,
    operations=15,
    partitions=1,
    think_us=20 * MS,
    timeout_ms=400,
    suspect_s=0.3,
    exact_clients=3,
)
IN_PYTHON = replace(HOT, native=False)  # for rules that the C code implements too
SLOW = replace(IN_PYTHON, link_quality=LinkQuality(slow_share=0.3, slow_us=400 * MS), operations=25)


def one_is_enough(patch: Patch) -> None:
    patch.setattr(VoteRecovery, "needed", 1)


def promises_are_not_kept(patch: Patch) -> None:
    vote = Acceptor._vote

    def accepts_all(self: Any, place: Any, memory: Any, request: Any, *more: Any) -> Any:
        register = self.register(*place)
        self.register = lambda *place: register._replace(promised=NO_BALLOT)
        try:
            return vote(self, place, memory, request, *more)
        finally:
            del self.register

    patch.setattr(Acceptor, "_vote", accepts_all)
    BULK_BREAKS["no ballot below a promise is accepted"](patch)


def votes_do_not_wait(patch: Patch) -> None:
    patch.setattr(Registers, "reply", lambda self, to, message, shown: [Reply(to, message)])
    BULK_BREAKS["the reply waits for the fsync"](patch)


def operation_ids_forgotten(patch: Patch) -> None:
    patch.setattr(content, "_with_result", lambda changed, *operation: changed)


def first_reading_is_trusted(patch: Patch) -> None:
    common = quorum_read.most_common
    patch.setattr(quorum_read, "most_common", lambda one, ages: common(one[:1] * len(one), ages))


def one_owner_misses_writes_and_another_loses_its_disk(roles: Roles) -> list[Fault]:
    """Wipe one owner while the up-to-date owner is cut off and the third one is behind."""
    first, second, third = roles[:3]
    return [
        Fault("split", third, at_us=20 * MS, for_us=280 * MS),
        Fault("split", second, at_us=290 * MS, for_us=900 * MS),
        Fault("wipe", first, at_us=295 * MS, for_us=30 * MS),
    ]


def first_owner_is_paused_three_times(roles: Roles) -> list[Fault]:
    return [Fault("pause", roles[0], at_us=at * MS, for_us=350 * MS) for at in (30, 450, 900)]


def both_owners_that_voted_lose_power(roles: Roles) -> list[Fault]:
    """Cut the power of two owners just as one gets the other's vote, while the third is cut off."""
    first, second, third = roles[:3]
    return [Fault("split", third, at_us=10 * MS, for_us=800 * MS)] + [
        Fault("power", role, for_us=20 * MS, after=(first, reply, count))
        for reply in ("Voted", "Accepted")
        for count in (3, 9, 15, 21)
        for role in (second, first)
    ]


def coordinators_crash(roles: Roles) -> list[Fault]:
    return [
        Fault("coordinator", name, for_us=100 * MS, after=(name, "ExactDone", count))
        for name in ("c1", "c2")
        for count in (2, 6, 10)
    ]


GUARDS = (
    Guard(
        "one-vote-history",
        "a recovering acceptor copies votes from enough owners to overlap with every majority",
        one_is_enough,
        replace(HOT, real_storage=True),
        one_owner_misses_writes_and_another_loses_its_disk,
        ("linearizable",),
    ),
    Guard(
        "one-promise",
        "an owner accepts no ballot lower than the one that it promised",
        promises_are_not_kept,
        SLOW,
        first_owner_is_paused_three_times,
        ("linearizable",),
    ),
    Guard(
        "checked-base",
        "an owner refuses a write that was computed from an outdated register",
        BULK_BREAKS["a base below the accepted ballot is refused"],
        replace(SLOW, exact_keys=3),
        first_owner_is_paused_three_times,
        ("linearizable",),
    ),
    Guard(
        "agreed-reads",
        "a quorum read needs equal replies from a majority",
        first_reading_is_trusted,
        replace(
            HOT,
            native=False,
            operations=40,
            link_quality=LinkQuality(slow_share=0.1, slow_us=60 * MS),
        ),
        lambda roles: [],
        ("linearizable",),
    ),
    Guard(
        "fsynced-votes",
        "an owner fsyncs a vote before sending it",
        votes_do_not_wait,
        replace(IN_PYTHON, sync_us=20 * MS, operations=30),
        both_owners_that_voted_lose_power,
        ("linearizable",),
    ),
    Guard(
        "known-outcomes",
        "a retried operation is recognised by its id",
        operation_ids_forgotten,
        IN_PYTHON,
        coordinators_crash,
        ("linearizable",),
    ),
)


@pytest.mark.parametrize("guard", GUARDS, ids=str)
def test_history_is_not_linearizable_if_a_safeguard_is_removed(guard: Guard, first_seed) -> None:
    guard.check(first_seed)


def without(method: str) -> Any:
    return lambda patch: patch.setattr(Repairer, method, lambda *_: [])


HEALING_GUARDS = (
    Guard(
        "",
        "a proposer tells a returning owner that it was left out",
        without("_shared_with"),
        replace(HOT, exact_keys=8, think_us=100 * MS),
        lambda roles: [Fault("split", roles[2], at_us=500 * MS, for_us=9000 * MS)],
        says="disagree",
    ),
    Guard(
        "",
        "a proposer tells an owner which writes it has refused",
        without("on_unconfirmed"),
        replace(HOT, exact_keys=4, think_us=100 * MS),
        lambda roles: [
            Fault("crowded", roles[2], other="all memory", at_us=500 * MS, for_us=9000 * MS)
        ],
        says="disagree",
    ),
    Guard(
        "",
        "a node compares its exact keys after its start",
        without("_suspect"),
        replace(HOT, exact_keys=4, operations=5),
        lambda roles: [
            Fault("crash", role, at_us=at * MS, for_us=9000 * MS)
            for role, at in zip(roles, (150, 150, 1), strict=False)
        ],
        says="disagree",
    ),
)


@pytest.mark.parametrize("guard", HEALING_GUARDS, ids=str)
def test_owners_disagree_if_a_reason_to_heal_is_ignored(guard: Guard, first_seed) -> None:
    guard.check(first_seed)


@pytest.mark.parametrize("seed", range(5))
def test_writes_proceed_while_all_owners_race_to_remove_the_same_tombstone(seed: int) -> None:
    """With skewed clocks, all owners consider a tombstone old enough to remove at once."""
    world = replace(
        HOT,
        exact_keys=4,
        skew_ms=3_600_000,
        append_us=20 * MS,
        sync_us=60 * MS,
        link_quality=LinkQuality(delay_us=3000, slow_share=0.2, slow_us=200 * MS),
    )
    assert run_seed(seed, world, ()).ok


def test_linearizable_keys_stay_writable_despite_an_hour_of_clock_skew_between_replicas() -> None:
    """Owners must not judge an operation id's age by their own system clocks.

    Otherwise one owner forgets ids up to a time that the next rejects, and the key is unwritable.
    """
    world, schedule = (
        Plan(durability="written", skew_ms=3_600_000, exact_clients=4),
        [Fault("crash", "n2", at_us=8524)],
    )
    assert run_seed(2917, world, schedule).ok
