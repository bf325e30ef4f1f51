"""Mutation tests of the rule current-disks."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from dynamo_ray.core.anti_entropy.schedule import RepairSchedule
from dynamo_ray.core.exact_repair.repairer import Repairer
from dynamo_ray.core.node import disk_check
from dynamo_ray.core.node.disk_check import ConfirmedBookmarks, DiskCheck
from dynamo_ray.core.node.disk_history import DiskHistory
from dynamo_ray.core.node.node import Node
from dynamo_ray.server.node import disk_check as driver
from dynamo_ray.server.node.durable_log import DurableLog
from dynamo_ray.server.node.server import NodeServer
from dynamo_ray.sim.faults.schedule import OLD_DISK
from dynamo_ray.storage import repair
from dynamo_ray.storage.old_copies import verdicts
from dynamo_ray.storage.recovery import Replay
from tests.sim import old_disks as stories
from tests.sim.guards.scenarios import STRICT, down
from tests.support.guards import Guard, Patch

pytestmark = pytest.mark.extended
Mutation = Callable[[Patch], None]


def replaced(owner: Any, name: str, by: Any) -> Mutation:
    return lambda patch: patch.setattr(owner, name, by)


def skipped(owner: Any, name: str, result: Any = None) -> Mutation:
    return replaced(owner, name, lambda *args: result)


def constant(owner: Any, name: str, value: Any) -> Mutation:
    fixed = property(lambda _: value, lambda *_: None)
    return lambda patch: patch.setattr(owner, name, fixed, raising=False)


def omit_own_bookmark(patch: Patch) -> None:
    patch.setattr(Node, "own_confirms", property(lambda _: 0, lambda *_: None), raising=False)


def ignore_unheard_owners(patch: Patch) -> None:
    conclude = DiskCheck._conclude

    def hasty(self: DiskCheck, *args: Any) -> None:
        with Patch.context() as meanwhile:
            meanwhile.setattr(DiskCheck, "unheard", frozenset())
            conclude(self, *args)

    patch.setattr(DiskCheck, "_conclude", hasty)


def adopt_nothing(patch: Patch) -> None:
    patch.setattr(DiskCheck, "_to_adopt", property(lambda _: {}, lambda *_: None), raising=False)


def forget_ends(self: DiskHistory, found: Any) -> DiskHistory:
    return replace(self, runs=dict.fromkeys(self.runs, found))


def always_intercept(self: NodeServer, connection: Any) -> None:
    connection.interceptor = self.fast_path


CUT_OFF = stories.old_disk_serves_nothing_while_cut_off_from_the_nodes
TWO_OLD = stories.deleted_key_stays_deleted_if_two_disks_are_old
MUTATIONS: dict[str, tuple[Mutation, Callable[[], None]]] = {
    "votes are doubted": (skipped(verdicts, "_doubt_votes"), stories.counter_never_repeats),
    "data is set aside": (skipped(verdicts, "_set_aside"), stories.old_hint_is_not_delivered),
    "answers to Confirm count": (skipped(ConfirmedBookmarks, "add"), TWO_OLD),
    "the leader's own answer counts": (omit_own_bookmark, TWO_OLD),
    "bookmarks are saved before the answer": (
        replaced(driver.DiskCheckDriver, "_when_saved", lambda self, then: then(True)),
        TWO_OLD,
    ),
    "a node waits for another": (replaced(disk_check, "ALONE_MS", 0), CUT_OFF),
    "the fast path waits too": (replaced(NodeServer, "_intercept", always_intercept), CUT_OFF),
    "the end of each run is kept": (
        replaced(DiskHistory, "limited_to", forget_ends),
        stories.old_disk_that_ran_alone_is_recognised_later,
    ),
    "an old disk waits for the owners": (
        ignore_unheard_owners,
        stories.old_disk_waits_for_an_owner_that_is_down,
    ),
    "a rebuilt node adopts bookmarks": (adopt_nothing, stories.rebuilt_node_recognises_an_old_disk),
    "only an owner's word counts": (
        replaced(DiskCheck, "_replaceable", lambda self, stale, report: stale),
        stories.newest_copies_stay_if_all_disks_are_old,
    ),
    "an owner that has missed writes is not enough": (
        replaced(RepairSchedule, "missed", frozenset()),
        stories.write_that_the_only_current_disk_has_missed_stays,
    ),
    "two such owners are enough": (
        constant(DiskCheck, "_needed", 3),
        stories.two_owners_that_are_behind_replace_an_old_disk_together,
    ),
    "an owner that has caught up is enough again": (
        skipped(RepairSchedule, "_is_behind", True),
        stories.owner_that_has_caught_up_replaces_two_old_disks,
    ),
    "a damaged owner's word does not count": (
        replaced(DiskCheck, "_vouched", lambda self: self.state.filled),
        stories.data_stays_if_all_logs_are_damaged,
    ),
    "holes in the log count": (skipped(Replay, "_on_hole"), stories.damaged_log_revives_nothing),
    "a damaged log keeps its latest records": (
        skipped(verdicts, "_records_after", ()),
        stories.damaged_logs_keep_the_writes_that_the_third_owner_missed,
    ),
    "a repair records holes": (
        skipped(repair, "record_damage"),
        stories.repaired_log_revives_nothing,
    ),
    "only fsynced positions count": (
        replaced(DurableLog, "fsynced", property(lambda self: self.store.position)),
        stories.power_loss_is_no_alarm,
    ),
    "an empty disk is not old": (
        skipped(DiskHistory, "_has_replaced", False),
        stories.empty_or_full_disk_and_a_wrong_clock_are_no_alarm,
    ),
}
GUARDS = (
    Guard(
        "current-disks",
        "a node compares its disk with the bookmarks",
        skipped(DiskCheck, "_judge"),
        replace(STRICT, durability="synced", operations=30, sync_s=0.2),
        lambda roles: [down(roles[1], 50, 100, OLD_DISK)],
        ("no_breach",),
    ),
)


@pytest.fixture
def no_healing(monkeypatch: Patch) -> None:
    """Switch healing off, because in a large cluster the next fault can come before it ends."""
    monkeypatch.setattr(Repairer, "_next_steps", lambda repairer: None)


@pytest.mark.parametrize("story", stories.STORIES)
def test_old_disks_are_recognised_and_current_ones_are_not(story: Callable[[], None]) -> None:
    story()


@pytest.mark.usefixtures("no_healing")
def test_counter_never_repeats_even_before_it_has_healed() -> None:
    stories.counter_never_repeats()


@pytest.mark.usefixtures("no_healing")
@pytest.mark.parametrize("safeguard", MUTATIONS)
def test_story_fails_without_its_safeguard(safeguard: str, monkeypatch: Patch) -> None:
    mutate, story = MUTATIONS[safeguard]
    mutate(monkeypatch)
    with pytest.raises(AssertionError):
        story()


@pytest.mark.parametrize("guard", GUARDS, ids=str)
def test_simulation_fails_without_the_check(guard: Guard, first_seed: Any) -> None:
    guard.check(first_seed)
