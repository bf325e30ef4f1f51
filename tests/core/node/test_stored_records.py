"""Tests what a node concludes from the record that an earlier release left of a stopped node."""

import pytest

from dynamo_ray.core.membership.drained import Phase, phase_in
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View
from dynamo_ray.core.node.backup_record import BackupRecord
from dynamo_ray.core.versions.garbage import Due
from tests.core.histories import incarnation, placement, writer
from tests.core.tombstones.test_collector import RING, SETTINGS, A, B, node


def stored(level, low_bits=0):
    return MemberRecord(incarnation(1), level << 32 | low_bits, B, NODE_ROLE, "b", "", 0)


@pytest.mark.parametrize("level, phase", [(0, Phase.OPEN), (14, Phase.OPEN), (15, Phase.EMPTY)])
def test_third_revision_says_empty_only_since_release_0_9(level, phase):
    assert phase_in(stored(level, 3)) is phase


@pytest.mark.parametrize("level, is_assumed", [(0, True), (10, True), (11, False)])
def test_all_keys_of_a_node_that_recorded_no_backups_are_assumed_to_be_in_one(level, is_assumed):
    at = node(A)
    record = BackupRecord(at, b"", has_gap=True, is_new=False, is_old_disk=False)
    known = placement(RING, SETTINGS).learn(View().with_records([stored(level)]))
    record.on_tick(known, 10**12, is_dated=True)
    due = Due(0, 0, 0, at.background.reaper.backed_up.bounds(0))
    assert due.may_be_backed_up(writer("b", key_epoch=7)) is is_assumed
