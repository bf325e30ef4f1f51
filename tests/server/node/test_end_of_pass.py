"""Tests of what a starting node does with its memory at the end of a pass."""

from unittest import mock

import pytest

from dynamo_ray.core.replica.recent_put_ids import RecentPuts
from dynamo_ray.server.node import recovery_memory
from dynamo_ray.server.node.recovery_memory import RecoveryMemory


@pytest.mark.parametrize(
    ("resident", "share", "is_long", "reclaims"),
    [(501, 1, True, True), (500, 1, True, False), (1, 0.5, True, True), (501, 1, False, False)],
)
def test_memory_is_returned_before_another_pass_or_above_half_the_limit(
    resident, share, is_long, reclaims, monkeypatch
) -> None:
    monkeypatch.setattr(recovery_memory, "resident", lambda: resident)
    monkeypatch.setattr(recovery_memory, "reclaim_now", reclaim := mock.Mock())
    room, tables = RecoveryMemory(lambda: 1000), [{b"key": b"state"}]
    if is_long:  # a short log ends before the first look at the memory
        assert not room.is_short(tables, 1)
    room.on_pass_end(tables, share)
    assert reclaim.mock_calls == [mock.call(tables)] * reclaims


@pytest.mark.parametrize(("share", "is_set_aside"), [(0.5, True), (1, False)])
def test_put_ids_are_set_aside_only_before_another_pass(share, is_set_aside) -> None:
    room, puts = RecoveryMemory(lambda: 0), RecentPuts(keep_ms=1000, most=4)
    puts.remember([(b"id", b"dot")])
    room.collect_in(puts)
    room.on_pass_end([], share)
    assert (puts.get(b"id") is None) == is_set_aside
