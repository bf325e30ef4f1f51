"""Tests that hints wait for an exchange of views after a node was out of contact."""

import pytest

from dynamo_ray.core.handoff.contact import Contact
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.messages.effects import ExchangeViews

ME, A, B = b"me", b"a", b"b"


@pytest.mark.parametrize("removals", [{}, {ME: b""}, {ME: B}])
def test_hinted_handoff_resumes_after_an_outage_only_if_the_sender_is_still_a_member(removals):
    contact = Contact(ME)
    assert contact.on_tick([A, B], frozenset([A])) == []
    assert contact.on_tick([B], frozenset()) == []
    assert contact.on_tick([A, B], frozenset()) == [ExchangeViews(A)]
    assert contact.interrupted == {A}
    contact.on_view(View(removals=removals))
    contact.on_exchanged(A)
    assert contact.interrupted == ({A} if removals else set())
    assert contact.on_tick([A, B], frozenset()) == []


def test_removed_node_is_dropped_from_the_peers_whose_hinted_handoff_is_paused():
    contact = Contact(ME)
    contact.on_interrupted([A, B])
    contact.on_view(View(removals={A: b""}))
    assert contact.interrupted == {B}
