"""Tests of when a coordinator has no work for a tick, so that its server may leave that out."""

from dynamo_ray.core.messages.messages import Merged
from tests.core.coordination.coordinators import MINTED, OWNERS, ask, coordinator, reply
from tests.core.coordination.routes import put_of


def test_coordinator_needs_ticks_until_a_put_has_all_its_copies():
    at = coordinator()
    assert at.is_idle
    (mint,) = ask(at, put_of(keys=[b"k"]))
    assert not at.is_idle
    for copy in reply(at, mint, MINTED, 0.001):
        assert not at.is_idle
        reply(at, copy, Merged(), 0.002)
    assert at.is_idle


def test_coordinator_needs_ticks_while_an_owner_has_to_be_told_of_a_missed_copy():
    at = coordinator()
    at.skipped.add(OWNERS[0], [0])
    assert not at.is_idle
