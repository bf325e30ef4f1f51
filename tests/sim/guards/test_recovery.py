"""Mutation tests of the rule repeatable-recovery."""

import pytest

from dynamo_ray.core.node.disk_history import DiskHistory
from dynamo_ray.server.node import disk_check
from dynamo_ray.storage import replays
from dynamo_ray.storage.old_copies import verdicts
from dynamo_ray.storage.recovery import Replay
from tests.sim.bad_disks import FORKS, ONE_PASS, SEVERAL_PASSES, Case, Scene, scene
from tests.storage.directories import Directory
from tests.storage.sectors import UNREADABLE, Fault
from tests.support.guards import Patch

pytestmark = [pytest.mark.extended, FORKS]


def keep_what_was_read(patch: Patch) -> None:
    nothing = property(lambda _: set(), lambda *_: None)
    patch.setattr(Replay, "unreadable", nothing, raising=False)


def trust_later_passes(patch: Patch) -> None:
    patch.setattr(replays, "_first_difference", lambda first, later: "")


def trust_the_verdict(patch: Patch) -> None:
    patch.setattr(verdicts, "_left_open", lambda *_: frozenset())


def pose_as_a_replacement(patch: Patch) -> None:
    patch.setattr(disk_check, "history_in_place_of_lost", lambda disk, *_: DiskHistory(disk))


def in_the_second_replay(at: Scene) -> Fault:
    return at.bad_sector()._replace(after=1)


def in_later_passes(at: Scene) -> Fault:
    return at.lost_deletion()._replace(way=UNREADABLE, after=1)


def bad_bookmarks(at: Scene) -> Fault:
    return Fault(UNREADABLE, "BOOKMARKS", 0, 1)


MUTATIONS = {
    trust_later_passes: (SEVERAL_PASSES, [in_later_passes]),
    trust_the_verdict: (ONE_PASS, [Scene.lost_deletion, in_the_second_replay]),
    pose_as_a_replacement: (ONE_PASS, [Scene.bad_sector, bad_bookmarks]),
}


@pytest.mark.parametrize("mutate", MUTATIONS)
def test_deleted_key_returns_without_the_safeguard(mutate) -> None:
    keys_per_pass, faults = MUTATIONS[mutate]
    with scene(keys_per_pass) as at:
        at.check(case := Case(tuple(fault(at) for fault in faults)))
        with Patch.context() as patch:
            mutate(patch)
            assert "not None" in at.run(case).problem


def test_second_recovery_differs_without_the_safeguard(monkeypatch: Patch) -> None:
    directory = Directory(2, "killed", "written", 0)
    faults = [one for one in directory.faults(directory.start, 1024) if one.way == UNREADABLE]
    keep_what_was_read(monkeypatch)
    with pytest.raises(AssertionError, match="a second recovery differs"):
        for fault in faults:
            directory.check_start(fault)
