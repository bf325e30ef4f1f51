"""Tests the checkers of mints with written histories of one put. Times are in µs."""

import pytest

from dynamo_ray.sim.black_box.calls import FAILED, OK, UNKNOWN, Put
from dynamo_ray.sim.black_box.limits import Limits, Span
from dynamo_ray.sim.checkers.mints import Mints, SeenMint

PUT = b"key", b"id"
LATE, REFUSED = ["no_late_mints"], ["no_failed_mints"]


def history(outcomes: list[str], minted_at: int, has_context: bool = False) -> Mints:
    """Return calls with one id, from 10 to 20, from 30 to 40 and so on, and one mint."""
    mints = Mints()
    for number, outcome in enumerate(outcomes):
        mints.on_called(PUT, Put("client", b"key", 20 * number + 10, value=b"value"))
        mints.on_returned(PUT, 20 * number + 20, outcome)
    mints.seen.append(SeenMint("n1", minted_at, PUT, has_context, before=b"old state"))
    return mints


def complaints(mints: Mints, limits: Limits | None = None) -> list[str]:
    return [one.checker for one in mints.verdicts(limits or Limits()) if not one.ok]


@pytest.mark.parametrize(
    ("outcomes", "minted_at", "expected"),
    [
        ([OK], 15, []),
        ([OK], 21, LATE),
        ([UNKNOWN], 21, []),
        ([FAILED], 15, REFUSED),
        ([FAILED], 21, REFUSED),
        ([FAILED, OK], 35, []),
        ([UNKNOWN, OK], 25, []),
        ([UNKNOWN, OK], 41, LATE),
        ([UNKNOWN, FAILED], 15, []),
        ([FAILED, FAILED], 15, REFUSED),
    ],
)
def test_mint_must_agree_with_what_the_caller_was_told(outcomes, minted_at, expected) -> None:
    assert complaints(history(outcomes, minted_at)) == expected


def test_context_excuses_a_late_mint_but_not_that_of_a_failed_put() -> None:
    assert complaints(history([OK], 21, has_context=True)) == []
    assert complaints(history([FAILED], 21, has_context=True)) == REFUSED


@pytest.mark.parametrize(
    ("limits", "expected"),
    [
        (Limits(freezes=[Span("n1", 0, 12)]), []),
        (Limits(freezes=[Span("n1", 0, 9), Span("n1", 21, 30)]), LATE),
        (Limits(faults=[Span("n1", 0)], breaks=[Span("c1", 0)]), LATE),
    ],
)
def test_only_a_freeze_during_the_call_is_an_excuse(limits, expected) -> None:
    assert complaints(history([OK], 21), limits) == expected


def test_failed_put_may_be_minted_only_if_its_node_takes_it_back() -> None:
    mints = history([FAILED], 15)
    mints.on_undone("n2", {(b"key", b"old state")})
    mints.on_undone("n1", {(b"key", b"later state")})
    assert complaints(mints) == REFUSED
    mints.on_undone("n1", {(b"key", b"old state")})
    assert complaints(mints) == []
