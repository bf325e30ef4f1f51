"""Tests of the decisions about old disks. tests/sim/old_disks.py tests whole clusters."""

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.node.disk_check import (
    ALONE_MS,
    Bookmarks,
    ConfirmedBookmarks,
    DiskCheck,
    Report,
    Verdict,
)
from dynamo_ray.core.node.disk_history import (
    ANY_PARTITION,
    Bookmark,
    DiskHistory,
    Extent,
    history_in_place_of_lost,
)
from dynamo_ray.core.settings import Settings

ME, B, C = NODES = b"a" * 8, b"b" * 8, b"c" * 8
MEMBERS = tuple(Member(node, node.decode()) for node in NODES)
RING = placed(ClusterConfig(bytes(16), "test", Settings(partitions=2), MEMBERS), View()).ring
BOTH, NONE = frozenset({0, 1}), frozenset[bytes]()
WHOLE = Extent(10, 0, {ANY_PARTITION: 10})


def at(position: int, run: int = 1, node: bytes = ME) -> Bookmark:
    return Bookmark(node, run, position, 0, 7)


def restarted(found: Extent = WHOLE) -> DiskCheck:
    history = DiskHistory(7, False, {1: found}).with_run(0, 0)
    check = DiskCheck(ME, Bookmarks(history), 10, RING, 2, is_blank=False)
    check.on_members(RING, NODES, ())
    return check


def hear(
    check: DiskCheck, seen: Bookmark, required: Bookmark, held: frozenset[int] = BOTH
) -> Verdict | None:
    for node in B, C:
        check.on_report(Report(node, at(1, node=node), seen, {ME: required}, BOTH))
    check.decide(0, NONE, held, 0)
    return check.state.verdict


def test_data_is_set_aside_only_behind_a_required_bookmark() -> None:
    assert hear(restarted(), at(10), at(10)) is None
    assert hear(restarted(), at(11), at(10)) == Verdict(True, frozenset())
    assert hear(restarted(), at(11), at(11)) == Verdict(True, BOTH)


def test_damage_costs_only_its_partition_and_no_votes() -> None:
    assert hear(restarted(Extent(10, 0, {1: 4})), at(10), at(5)) == Verdict(
        False, frozenset({1}), 5
    )


def restarted_after(check: DiskCheck, found: Extent) -> DiskCheck:
    history = check.state.history.limited_to(found).with_run(0, 0)
    again = DiskCheck(ME, Bookmarks(history), 10, RING, 2, is_blank=False)
    again.on_members(RING, NODES, ())
    return again


def test_damage_counts_after_a_check_that_has_set_nothing_aside() -> None:
    check = restarted(Extent(10, 0, {1: 4}))
    assert hear(check, at(10), at(5), held=frozenset({0})) is None and check.has_passed
    assert hear(restarted_after(check, WHOLE), at(10), at(5)) is None
    again = restarted_after(check, Extent(10, 0, {0: 2, 1: 4}))
    assert hear(again, at(10), at(5), held=frozenset({0})) == Verdict(False, frozenset({0}), 5)


def test_damage_counts_after_a_verdict_that_has_set_nothing_aside() -> None:
    check = restarted()
    assert hear(check, at(12), at(12), held=frozenset()) == Verdict(True, frozenset())
    assert hear(restarted_after(check, WHOLE), at(12), at(12)) is None
    # The positions after 10 were written anew, and so after the removal.
    again = restarted_after(check, Extent(14, 0, {0: 2}))
    assert hear(again, at(12), at(12)) == Verdict(False, frozenset({0}), 10)


def test_verdict_on_reopened_partitions_keeps_only_records_after_the_removal() -> None:
    history = DiskHistory(7, False, {2: Extent()}).reopened(frozenset({1})).with_run(0, 0)
    check = DiskCheck(ME, Bookmarks(history), 10, RING, 2, is_blank=False)
    assert hear(check, at(10), at(5)) == Verdict(False, frozenset({1}), 5)


def test_damaged_partition_that_must_stay_causes_no_restart() -> None:
    """Each start finds the damage again until there is a snapshot, so restarts would not end."""
    check = restarted(Extent(10, 0, {1: 4}))
    check.on_report(Report(B, None, at(10), {ME: at(5)}, BOTH, behind=BOTH))
    check.on_report(Report(C, None, at(10), {ME: at(5)}, frozenset()))
    check.decide(0, NONE, BOTH, 0)
    assert (check.state.verdict, check.may_serve, check.kept) == (None, True, 1)


def test_verdict_leaves_open_what_lacks_a_record_before_the_last_removal() -> None:
    damaged, old = Verdict(False, frozenset({0}), 5), Verdict(True, frozenset({0}))
    assert damaged.leaves_open(Extent(10, 0, {0: 4, 1: 4}), BOTH) == {1}
    assert not damaged.leaves_open(Extent(10, 0, {1: 5}), BOTH)
    assert damaged.leaves_open(Extent(4, 0, {ANY_PARTITION: 4}), BOTH) == {1}
    assert not old.leaves_open(WHOLE, BOTH)
    assert old.leaves_open(Extent(10, 0, {1: 9}), BOTH) == {1}
    assert old.leaves_open(Extent(None, 0, {ANY_PARTITION: 10}), BOTH) == {1}


def test_only_reopened_partitions_lack_records_even_if_the_log_has_lost_its_end() -> None:
    history = DiskHistory(7, False, {2: Extent()}).checked(0).reopened(frozenset({1}))
    assert history.limited_to(Extent(None, 0, {ANY_PARTITION: 1})).lacking(at(9), BOTH) == {1}


def test_holes_count_although_the_history_is_lost() -> None:
    for found, lacking in (Extent(10, 0, {1: 4}), {1}), (Extent(None, 0, WHOLE.intact), BOTH):
        history = history_in_place_of_lost(8, found, 1).limited_to(found).with_run(1, 0)
        assert history.lacking(at(11), BOTH) == lacking and not history.lacking(at(4), BOTH)
        assert not history.is_behind(at(11))
    assert history_in_place_of_lost(8, WHOLE, 1) == DiskHistory(8, is_new=True)


def test_lost_run_is_recognised_once_even_if_the_clock_was_set_back() -> None:
    check, lost = restarted(), at(3, run=99)
    assert hear(check, lost, lost) == Verdict(True, BOTH)
    history = check.state.history
    assert not history.is_behind(lost) and not history.lacking(lost, BOTH)


def test_wait_of_a_lone_node_begins_when_a_member_reaches_it() -> None:
    check, down = restarted(), frozenset({B, C})
    check.on_reached(5 * ALONE_MS)
    check.decide(5 * ALONE_MS, down, BOTH, 0)
    before = check.may_serve
    check.decide(6 * ALONE_MS, down, BOTH, 0)
    assert (before, check.may_serve, check.has_passed) == (False, True, False)
    assert check.report_for(B, at(20, run=2)).own is None


def test_node_does_not_vouch_for_a_partition_that_it_has_never_had() -> None:
    check = restarted()
    hear(check, at(10), at(10))
    check.on_partitions(BOTH, frozenset({1}), frozenset())
    check.on_partitions(BOTH, BOTH, frozenset())
    report = check.report_for(B, None)
    assert report.vouched == {0} and not report.required


def test_earlier_runs_and_removed_nodes_are_forgotten() -> None:
    check = restarted()
    hear(check, at(10), at(10))
    check.require([at(1, node=C)])
    check.on_members(RING, (ME, B), [C])
    check.require([at(2, node=C)])
    state = check.state
    assert (list(state.seen), state.required, len(state.history.runs)) == ([B], {}, 1)


def test_confirmed_bookmarks_are_due_before_the_second_confirm() -> None:
    for now_ms in range(0, 24_000, 499):
        confirmed = ConfirmedBookmarks(24_000)
        confirmed.add(at(1), now_ms)
        assert not confirmed.take_due(now_ms + 12_000)
        assert confirmed.take_due(now_ms + 18_000) == [at(1)]


def test_delayed_report_does_not_set_a_bookmark_back() -> None:
    check = restarted()

    def seen_after(own):
        check.on_report(Report(B, own, None, {}, BOTH))
        return check.report_for(B, None).seen

    latest, of_new_disk = at(5, run=3, node=B), Bookmark(B, 2, 0, 0, disk=8)
    assert seen_after(latest) == latest
    assert seen_after(at(4, run=3, node=B)) == seen_after(at(9, run=2, node=B)) == latest
    assert seen_after(of_new_disk) == of_new_disk  # whose machine's clock is behind


def test_new_disk_that_returns_after_its_own_replacement_is_old() -> None:
    history = DiskHistory(8, True, {10: WHOLE, 30: Extent()})
    assert history.is_behind(at(1, run=20)) and history.lacking(at(1, run=20), BOTH) == BOTH
    assert not history.is_behind(at(1, run=5))
    assert not history.is_behind(at(1, run=40))  # the replaced machine's clock was ahead
