"""Tests the checkers of mints with written histories of one put. Times are in µs."""

import pytest

from dynamo_ray.sim.black_box.calls import FAILED, OK, UNKNOWN, Put
from dynamo_ray.sim.black_box.limits import Limits
from dynamo_ray.sim.checkers.mints import Mints, SeenMint

PUT = b"key", b"id"
REFUSED = ["no_failed_mints"]


def history(outcomes: list[str], minted_at: int) -> Mints:
    """Return calls with one id, from 10 to 20, from 30 to 40 and so on, and one mint."""
    mints = Mints()
    for number, outcome in enumerate(outcomes):
        mints.on_called(PUT, Put("client", b"key", 20 * number + 10, value=b"value"))
        mints.on_returned(PUT, 20 * number + 20, outcome)
    mints.seen.append(SeenMint("n1", minted_at, PUT, before=b"old state"))
    return mints


def complaints(mints: Mints) -> list[str]:
    return [one.checker for one in mints.verdicts(Limits()) if not one.ok]


@pytest.mark.parametrize(
    ("outcomes", "minted_at", "expected"),
    [
        ([OK], 15, []),
        ([OK], 21, []),
        ([UNKNOWN], 21, []),
        ([FAILED], 15, REFUSED),
        ([FAILED], 21, REFUSED),
        ([FAILED, OK], 35, []),
        ([UNKNOWN, OK], 25, []),
        ([UNKNOWN, OK], 41, []),
        ([UNKNOWN, FAILED], 15, []),
        ([FAILED, FAILED], 15, REFUSED),
    ],
)
def test_mint_must_agree_with_what_the_caller_was_told(outcomes, minted_at, expected) -> None:
    assert complaints(history(outcomes, minted_at)) == expected


def test_failed_put_may_be_minted_only_if_its_node_takes_it_back() -> None:
    mints = history([FAILED], 15)
    mints.on_undone("n2", {(b"key", b"old state")})
    mints.on_undone("n1", {(b"key", b"later state")})
    assert complaints(mints) == REFUSED
    mints.on_undone("n1", {(b"key", b"old state")})
    assert complaints(mints) == []
