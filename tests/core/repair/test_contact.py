"""Tests that hints wait for an exchange of views after a node was out of contact."""

import pytest

from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.messages.effects import ExchangeViews
from dynamo_ray.core.repair.contact import Contact

ME, A, B = b"me", b"a", b"b"


@pytest.mark.parametrize("removals", [{}, {ME: b""}, {ME: B}])
def test_only_a_member_resumes_hinted_handoff(removals):
    contact = Contact(ME)
    assert contact.on_tick([A, B], frozenset([A])) == []
    assert contact.on_tick([B], frozenset()) == []
    assert contact.on_tick([A, B], frozenset()) == [ExchangeViews(A)]
    assert contact.interrupted == {A}
    contact.on_view(View(removals=removals))
    contact.on_exchanged(A)
    assert contact.interrupted == ({A} if removals else set())
    assert contact.on_tick([A, B], frozenset()) == []


def test_nodes_that_have_left_are_forgotten():
    contact = Contact(ME)
    contact.on_interrupted([A, B])
    contact.on_view(View(removals={A: b""}))
    assert contact.interrupted == {B}
