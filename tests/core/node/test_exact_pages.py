"""Tests of the pages in which an owner lists its exact keys. They show only fsynced data."""

from typing import Any

import pytest

from dynamo_ray.core.exact.ballots import Register, initial_acceptor_ids, make_ballot
from dynamo_ray.core.exact.content import Content
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.membership.ring import Member, Ring
from dynamo_ray.core.messages.effects import Reply
from dynamo_ray.core.messages.repair import Copied, Copy
from dynamo_ray.core.messages.summaries import KeySummary, summary_from
from dynamo_ray.core.node import exact_pages
from dynamo_ray.core.node.exact_pages import page
from dynamo_ray.core.settings import Settings
from tests.core.histories import node_id, placement

A = node_id("a")
SETTINGS = Settings(n=1, r=1, w=1, partitions=1)
RING = Ring(1, 1, (Member(A, "a"),), (A,))
BALLOT = make_ballot(initial_acceptor_ids(1), 1, A)
HELD = Register(BALLOT, BALLOT, Content(b"value", 7).to_bytes()).to_bytes()
DELETED = Register(BALLOT, BALLOT, Content(None, 8).to_bytes()).to_bytes()
PROMISED = Register(BALLOT).to_bytes()


def owner(unsure: tuple[int, ...] = ()) -> ExactOwner:
    """Return an owner after its first restart, with the partitions in `unsure` doubted."""
    maps: list[dict[bytes, bytes]] = [{}]
    first = ExactOwner(A, SETTINGS, placement(RING, SETTINGS), maps)
    first.begin(placement(RING, SETTINGS), is_new=True)
    again = ExactOwner(A, SETTINGS, placement(RING, SETTINGS), maps)
    for record in again.begin(placement(RING, SETTINGS), unsure):
        again.on_synced(record.position)
    return again


def reply_of(replies: list[Reply]) -> Copied:
    (reply,) = replies
    message: Any = reply.message
    assert isinstance(message, Copied)
    return message


def test_linearizable_keys_are_sent_to_a_scan_only_after_they_are_fsynced() -> None:
    one = owner()
    record = one.registers.put([(0, b"k", HELD)])
    assert page(one, "caller", Copy(0, b"")) == []
    (reply,) = one.on_synced(record.position)
    assert isinstance(reply, Reply) and reply.to == "caller"
    assert reply_of([reply]).keys == [b"k"]


def test_listing_of_linearizable_keys_has_versions_and_sizes_but_no_values() -> None:
    one = owner()
    rows = [(0, b"a", HELD), (0, b"b", DELETED), (0, b"c", PROMISED)]
    one.on_synced(one.registers.put(rows).position)
    shown = reply_of(page(one, None, Copy(0, b"")))
    assert shown.complete
    assert [summary_from(mark) for mark in shown.states] == [
        KeySummary(BALLOT, 7, 5),
        KeySummary(BALLOT, 0, 0),
        KeySummary(b"", 0, 0),
    ]


def test_key_listing_is_flagged_incomplete_if_the_node_may_have_lost_paxos_state() -> None:
    assert not reply_of(page(owner(unsure=(0,)), None, Copy(0, b""))).complete


def test_page_of_linearizable_keys_starts_after_the_last_key_of_the_previous_page(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(exact_pages, "PAGE_KEYS", 2)
    one = owner()
    one.on_synced(one.registers.put([(0, key, HELD) for key in (b"c", b"a", b"b")]).position)
    first = reply_of(page(one, None, Copy(0, b"")))
    assert (first.keys, first.size) == ([b"a", b"b"], 2)
    assert reply_of(page(one, None, Copy(0, b"b"))).keys == [b"c"]
