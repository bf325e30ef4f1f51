"""Tests of the reports that tell a node which copies it has missed."""

from dynamo_ray.core.membership.missed_copies import MissedCopies

A, B = b"a", b"b"


def test_lost_report_is_repeated_with_what_was_missed_meanwhile() -> None:
    missed = MissedCopies(may_relay=True)
    missed.add(A, [1])
    (first,) = missed.on_tick(0, [A, B], ())
    missed.add(A, [2])
    assert not missed.on_tick(5, [A, B], ())
    missed.on_end(first, False, 5)
    (second,) = missed.on_tick(6, [A, B], ())
    assert second == (A, A, {1, 2})
    missed.on_end(second, True, 6)
    assert not missed.on_tick(6.1, [A, B], ()) and missed.owners == {A}
    assert not missed.on_tick(7, [A, B], ()) and not missed.owners


def test_report_for_an_unreachable_node_is_relayed_once_and_kept_until_it_is_removed() -> None:
    missed = MissedCopies(may_relay=True)
    missed.add(A, [1])
    (report,) = missed.on_tick(0, [B], ())
    assert report == (B, A, {1})
    missed.on_end(report, True, 0)
    assert not missed.on_tick(1000, [B], ()) and missed.owners == {A}
    assert not missed.on_tick(1001, [B], [A]) and not missed.owners
