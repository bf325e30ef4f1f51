"""Tests that removing any safeguard of prefix queries produces a wrong page of keys.

Each test patches a guard out of the production code and injects a few faults
at the owners of one key.
"""

from dataclasses import replace
from typing import Any

import pytest

from dynamo_ray.core.messages import epochs
from dynamo_ray.core.messages.ranges import Range, has_value
from dynamo_ray.core.node import node, ranges
from dynamo_ray.core.scan import ranging
from dynamo_ray.core.scan.ranging import PrefixListing
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.plan import Plan
from tests.support.guards import MS, Guard, Patch, Roles

HOT = Plan(
    durability="written",
    clients=3,
    operations=15,
    keys=4,
    styles=("mixed",) * 4,
    think_us=20 * MS,
    timeout_ms=500,
    suspect_s=0.3,
    strict_share=1.0,
    odd_quorums=0.0,
    delete_share=0.4,
    prefix_clients=2,
)
# Each node has only some of the keys, so the nodes' pages end at different keys.
SPREAD = replace(HOT, nodes=6, partitions=8, keys=9, delete_share=0.1)
MOVING = replace(
    HOT,
    nodes=1,
    n=1,
    r=1,
    w=1,
    newcomers=1,
    coordinators=6,
    clients=1,
    operations=60,
    think_us=10 * MS,
)
EXACT = replace(
    HOT, clients=1, exact_clients=3, exact_keys=2, partitions=1, operations=25, prefix_clients=4
)
REAL = replace(EXACT, real_storage=True)


def no_fault(roles: Roles) -> list[Fault]:
    return []


def owners_miss_writes_in_turn(roles: Roles) -> list[Fault]:
    """Cut off each owner in turn for 150 ms, so that it misses writes."""
    return [
        Fault("split", role, at_us=at * MS, for_us=150 * MS)
        for at, role in zip(range(50, 1500, 200), roles * 3, strict=False)
    ]


def two_owners_crash(roles: Roles) -> list[Fault]:
    """Cut off one owner during some writes, then crash the two that acknowledged them."""
    away = Fault("split", roles[2], for_us=200 * MS)
    return [away, *(Fault("crash", role, at_us=210 * MS, for_us=600 * MS) for role in roles[:2])]


def one_owner_misses_writes_and_another_loses_its_disk(roles: Roles) -> list[Fault]:
    """Wipe one owner while the up-to-date owner is cut off and the third one is behind."""
    first, second, third = roles[:3]
    return [
        Fault("split", third, at_us=20 * MS, for_us=280 * MS),
        Fault("split", second, at_us=290 * MS, for_us=900 * MS),
        Fault("wipe", first, at_us=295 * MS, for_us=30 * MS),
    ]


def sole_owner_leaves(roles: Roles) -> list[Fault]:
    return [Fault("join", "n1", at_us=20 * MS), Fault("leave", "n1", at_us=120 * MS)]


def one_is_enough(patch: Patch) -> None:
    """Treat every partition as covered, however few of its owners replied."""
    original = PrefixListing._coverage
    patch.setattr(PrefixListing, "_coverage", lambda self, pages: (original(self, pages)[0], 0))


def nothing_doubted(patch: Patch) -> None:
    patch.setattr(ranges.RangeQueries, "_doubted", lambda self, is_exact: frozenset())


def epoch_not_checked(patch: Patch) -> None:
    original = epochs.check_epoch

    def check_epoch(*args: Any) -> Any:
        return None if isinstance(args[3], Range) else original(*args)

    patch.setattr(node, "check_epoch", check_epoch)


def any_value_counts(patch: Patch) -> None:
    """Prefer the owner's state that has a value, instead of merging the two states."""
    patch.setattr(ranging, "merge", lambda a, b: a if has_value(a, 0) else b)


def up_to_the_longest_page(patch: Patch) -> None:
    patch.setattr(ranging, "min", max, raising=False)


def ends_with_the_limit(patch: Patch) -> None:
    """Extend a page's range to the last key that any node returned, which skips keys in between."""
    original = PrefixListing._end

    def end(self: PrefixListing) -> Any:
        span = original(self)
        last = max((page.keys[-1] for page in self._pages.values() if page.keys), default=span.end)
        return replace(span, end=max(span.end, last))

    patch.setattr(PrefixListing, "_end", end)


def from_the_key_itself(patch: Patch) -> None:
    """Start each page before the last key of the previous page, so that keys repeat."""
    original = ranges.RangeQueries.on_request

    def on_request(self: Any, to: Any, message: Range, now_ms: int) -> Any:
        return original(self, to, replace(message, after=message.after[:-1]), now_ms)

    patch.setattr(ranges.RangeQueries, "on_request", on_request)


def pages_do_not_wait(patch: Patch) -> None:
    original = ranges.RangeQueries._answer

    def answer(self: Any, *args: Any) -> Any:
        return [replace(reply, after=0) for reply in original(self, *args)]

    patch.setattr(ranges.RangeQueries, "_answer", answer)


def all_have_votes(patch: Patch) -> None:
    patch.setattr(ranges, "has_all_votes", lambda exact, partition: True)


def the_earlier_vote(patch: Patch) -> None:
    later = ranging._later
    patch.setattr(ranging, "_later", lambda one, other: other if later(one, other) == one else one)


GUARDS = (
    Guard(
        "",
        "R owners of each partition must reply",
        one_is_enough,
        HOT,
        two_owners_crash,
        ("keys_found",),
    ),
    Guard(
        "",
        "an owner that doubts a partition does not count towards R",
        nothing_doubted,
        HOT,
        one_owner_misses_writes_and_another_loses_its_disk,
        ("keys_found",),
    ),
    Guard(
        "",
        "a node refuses a query that assumes a different ring",
        epoch_not_checked,
        MOVING,
        sole_owner_leaves,
        ("keys_found",),
    ),
    Guard(
        "",
        "the owners' states of a key are merged",
        any_value_counts,
        HOT,
        owners_miss_writes_in_turn,
        ("keys_found",),
    ),
    Guard(
        "",
        "the merged page ends where the first of the nodes' pages ends",
        up_to_the_longest_page,
        SPREAD,
        no_fault,
        ("keys_found",),
    ),
    Guard(
        "",
        "no key is skipped between two pages",
        ends_with_the_limit,
        SPREAD,
        no_fault,
        ("keys_found",),
    ),
    Guard(
        "",
        "a page does not repeat the last key of the previous page",
        from_the_key_itself,
        HOT,
        no_fault,
        ("keys_found",),
    ),
    Guard(
        "",
        "a node sends a page only after the data in it is logged",
        pages_do_not_wait,
        replace(HOT, append_us=20 * MS),
        no_fault,
        ("no_breach",),
    ),
    Guard(
        "",
        "an owner that lacks votes does not count in a query for exact keys",
        all_have_votes,
        REAL,
        one_owner_misses_writes_and_another_loses_its_disk,
        ("keys_found",),
    ),
    Guard(
        "",
        "if two owners disagree on an exact key, the later vote wins",
        the_earlier_vote,
        EXACT,
        owners_miss_writes_in_turn,
        ("keys_found",),
    ),
)


@pytest.mark.extended
@pytest.mark.parametrize("guard", GUARDS, ids=str)
def test_prefix_query_is_wrong_if_a_safeguard_is_removed_and_correct_with_it(
    guard: Guard, first_seed
) -> None:
    guard.check(first_seed)
