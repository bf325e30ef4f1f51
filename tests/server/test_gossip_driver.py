"""Tests of how a member batches gossiped changes of owners, and when it applies them."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from dynamo_ray.core.membership.gossip import unknown_rows
from dynamo_ray.core.membership.membership import (
    Slot,
    TransferRequest,
    View,
    merge_views,
    view_from,
)
from dynamo_ray.core.messages.kinds import DIGESTS, HEARD, NEWS
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.server.gossip_driver import GossipDriver
from dynamo_ray.wire.keys import PEER
from dynamo_ray.wire.options import ignore

NODE = bytes(8)


class Member:
    """A driver's member, which also acts as its connection and its event loop."""

    role = PEER

    def __init__(self) -> None:
        self.view = View()
        self.learned: list[list[int]] = []
        self.replies: list[tuple[int, list[int]]] = []
        self.timers: list[Callable[[], None]] = []
        self.driver = GossipDriver(self.view, {}, list, Random(0), self.learn, ignore)

    def learn(self, view: View) -> None:
        self.learned.append(sorted(view.slots))
        self.view = merge_views(self.view, view)
        self.driver.on_view(self.view)

    def reply(self, call: int, kind: int, fields: Any) -> None:
        self.replies.append((kind, sorted(self.view.slots)))

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> object:
        self.timers.append(callback)
        return callback

    def hear(self, slot: int, call: int = 0) -> None:
        self.driver.handle(self, call, NEWS, [View(slots={slot: Slot(1, NODE)}).to_rows()])


@pytest.fixture
def member(monkeypatch: pytest.MonkeyPatch) -> Member:
    """A member that has applied the new owner of slot 0, and queued those of slots 1 and 2."""
    member = Member()
    monkeypatch.setattr("asyncio.get_running_loop", lambda: member)
    for slot in (0, 1, 0, 2):
        member.hear(slot)
    return member


def test_first_gossip_push_is_applied_at_once_and_later_ones_in_a_batch(member: Member) -> None:
    assert member.learned == [[0]]
    member.timers.pop()()
    member.timers.pop()()
    assert not member.timers
    member.hear(3)
    assert member.learned == [[0], [1, 2], [3]]


def test_queued_gossip_is_applied_before_it_is_acknowledged(member: Member) -> None:
    member.hear(1, call=1)
    ((kind, slots),) = member.replies
    assert kind == HEARD and 1 in slots


@pytest.mark.parametrize(
    "event",
    [
        lambda one: one.driver.exchange(NODE),
        lambda one: one.driver.handle(one, 1, DIGESTS, [b""]),
        lambda one: one.driver.handle(one, 0, NEWS, [View(removals={NODE: b""}).to_rows()]),
    ],
)
def test_view_exchanges_and_membership_changes_are_not_batched(member: Member, event: Any) -> None:
    event(member)
    assert member.learned == [[0], [1, 2]]


def test_closed_member_drops_its_queued_gossip(member: Member) -> None:
    member.driver.close()
    member.timers.pop()()
    assert member.learned == [[0]] and not member.timers


@pytest.mark.parametrize("slots", [7, [[]], [[[], 1, NODE]], [[5, 1, b"short"]]])
def test_gossip_with_malformed_membership_entries_is_refused(member: Member, slots: Any) -> None:
    member.driver.handle(member, 1, NEWS, [[[], slots, [], []]])
    assert member.replies == [(Refused.KIND, [0])]


def test_gossip_decoding_skips_known_entries_and_keeps_new_ones() -> None:
    request = TransferRequest(0, b"1", NODE)
    held = View({}, dict.fromkeys((0, 1), Slot(1, NODE)), dict.fromkeys((2, 3), request))
    new = View({}, {1: Slot(2, NODE)}, {3: request._replace(stamp=b"2")})
    assert view_from(unknown_rows(held, merge_views(held, new).to_rows())) == new
