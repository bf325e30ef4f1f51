"""Tests of the state machines behind `exact.wait`, fed with events in any order."""

from collections import deque
from dataclasses import replace
from math import inf
from random import Random

import pytest

from dynamo_ray.core.client import waits as client_waits
from dynamo_ray.core.client.waits import MAX_READS, Waits
from dynamo_ray.core.deadlines import Deadlines
from dynamo_ray.core.messages import long_polls
from dynamo_ray.core.messages.encoding import BadMessageError, from_fields, to_fields
from dynamo_ray.core.messages.long_polls import Subscribers, Subscription
from dynamo_ray.core.messages.watches import ClientPoll, Notices, Poll

ID = b"s" * 16


class Link:
    """Both ends of a subscription, with messages in flight between them."""

    def __init__(self):
        self.wanted, self.watched, self.now = set(), set(), 0.0
        self.near = Subscription(ID, Poll)
        self.far = Subscribers(self.watched.add, self.watched.remove)
        self.polls, self.replies = deque(), deque()

    def toggle(self, watch):
        (self.near.remove if watch in self.wanted else self.near.add)(watch)
        self.wanted ^= {watch}

    def send(self):
        if self.near.wants_poll:
            self.polls.append(self.near.next_poll())

    def deliver_poll(self):
        if self.polls:
            poll = self.polls.popleft()
            self.far.on_poll(poll.number, poll, self.now)

    def deliver_reply(self, is_lost=False):
        self.replies += self.far.take_replies(self.now)
        if self.replies and self.near.is_open((reply := self.replies.popleft()).to):
            if is_lost or reply.message.is_lost:
                ended = self.near.reset()
            else:
                ended = self.near.on_notices(reply.to, reply.message)
            for watch in ended:
                self.wanted.remove(watch)

    def tick(self, seconds):
        self.now += seconds
        self.far.on_tick(self.now)

    def settle(self):
        for _ in range(30):
            self.send(), self.deliver_poll(), self.deliver_reply(), self.tick(1)


def test_subscriber_and_server_agree_on_the_watches_after_any_order_of_events():
    for seed in range(300):
        rng, link = Random(seed), Link()
        for _ in range(60):
            watch, draw = (b"k", rng.randrange(3)), rng.random()
            if draw < 0.3:
                link.toggle(watch)
            elif draw < 0.45:
                link.far.notify(watch)
            elif draw < 0.47:
                link.deliver_reply(is_lost=True)
            elif draw < 0.49:
                link.polls.reverse()  # calls through Ray may overtake each other
            elif draw < 0.5:
                link.tick(rng.choice((3, 20)))
            else:
                rng.choice((link.send, link.deliver_poll, link.deliver_reply))()
        link.settle()
        assert link.watched == link.wanted and link.far.count == len(link.wanted), seed
        for watch in list(link.wanted):
            link.far.notify(watch)
        link.settle()
        assert not link.wanted and link.far._bytes == 0, seed


def test_recreated_watch_ignores_a_late_notification_meant_for_the_removed_watch():
    near, watch = Subscription(ID, Poll), (b"k", 1)
    for change in (near.add, near.remove, near.add):
        change(watch)
        if (number := near.next_poll().number) == 2:
            near.on_notices(number, Notices())
    assert near.on_notices(1, Notices([b"k"], [1])) == []
    assert near.on_notices(3, Notices([b"k"], [1])) == [watch]


def test_watches_of_a_dropped_subscriber_are_removed_gradually_over_several_ticks(monkeypatch):
    monkeypatch.setattr(long_polls, "DROPS_PER_TICK", 1000)
    link = Link()
    for version in range(2500):
        link.toggle((b"k", version))
    link.settle()
    link.far.drop_all()
    assert [link.tick(0) or link.far.count for _ in range(3)] == [1500, 500, 0]


def test_long_poll_that_cannot_stay_open_is_answered_at_once_with_a_retry_delay():
    far = Subscribers(print, print)
    far.on_poll("ray", Poll(ID, 1, True, [b"k"], [1]), 0.0, may_hold=False)
    (reply,) = far.take_replies(0.0)
    waits, poll = watching(b"k")
    waits.on_polled(poll, reply.message, 5.0)
    assert waits.polls_at == 5.2


@pytest.mark.parametrize(
    "wrong",
    [
        {"subscriber": b"short"},
        {"number": "1"},
        {"keys": ["text"]},
        {"versions": []},
        {"ended_keys": None},
        {"keys": [b"k"] * 1001, "versions": [0] * 1001},
    ],
    ids=lambda wrong: next(iter(wrong)),
)
def test_malformed_poll_is_rejected(wrong):
    poll = replace(ClientPoll(ID, 1, True, [b"k"], [1]), **wrong)
    with pytest.raises(BadMessageError, match="watch"):
        from_fields(poll.KIND, to_fields(poll))


def watching(key):
    waits = Waits(ID)
    waits.add(key, 1, "first", 0.0)
    assert waits.take_reads(0.0) == [key] and waits.on_read(key, 1, 0.0) == []
    return waits, waits.take_poll()


@pytest.mark.parametrize("after", [0, 4, 5, 6])
@pytest.mark.parametrize("version", [0, 5])
def test_wait_goes_on_only_while_the_key_is_at_the_given_version(version, after):
    waits = Waits(ID)
    waits.add(b"k", after, "waiter", 0.0)
    waits.take_reads(0.0)
    goes_on = (version, after) in ((0, 0), (5, 5))
    assert waits.on_read(b"k", version, 0.0) == ([] if goes_on else ["waiter"])


def test_waiter_never_gets_the_result_of_a_read_that_began_before_its_wait():
    waits = Waits(ID)
    waits.add(b"k", 0, "early", 0.0)
    waits.take_reads(0.0)
    waits.add(b"k", 0, "late", 0.0)
    assert waits.take_reads(0.0) == [] and waits.on_read(b"k", 1, 0.0) == ["early"]
    assert waits.take_reads(0.0) == [b"k"] and waits.on_read(b"k", 2, 0.0) == ["late"]
    assert waits.is_empty


def test_spurious_notifications_make_a_waiter_read_less_often():
    (waits, poll), now, pauses = watching(b"k"), 0.0, []
    for lasted_s in [0] * 10 + [60]:
        now += lasted_s
        waits.on_polled(poll, Notices([b"k"], [1]), now)
        pauses.append(round(max(0, waits.reads_at - now), 2))
        now = max(now, waits.reads_at)
        assert waits.take_reads(now) == [b"k"] and waits.on_read(b"k", 1, now) == []
        poll = waits.take_poll()
    assert pauses == [0, 0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.64, 1, 1, 0]


def test_retries_are_rate_limited_if_reads_of_many_watched_keys_fail(monkeypatch):
    monkeypatch.setattr(client_waits, "SLOW_READS_PER_S", 100)
    waits, reads = Waits(ID), []
    for number in range(1000):
        waits.add(b"%d" % number, 0, number, 0.0)
    while (now := waits.reads_at) < 60:
        keys = waits.take_reads(now)
        assert len(keys) <= MAX_READS
        for key in keys:
            waits.on_read_failed(key, "down", True, now)
        reads += [now] * len(keys)
    assert 20 * 50 <= sum(now > 40 for now in reads) <= 20 * 200


def test_cancelled_key_watches_leak_no_memory_even_if_the_server_sends_no_notifications():
    waits, _ = watching(b"kept")
    for number in range(5000):
        key = b"%d" % number
        waits.add(key, 0, number, 0.0)
        waits.take_reads(0.0), waits.on_read(key, 0, 0.0)
        waits.remove(key, 0, number)
    assert list(waits._keys) == [b"kept"] and waits.reads_at == waits.polls_at == inf


def test_deadline_heap_stays_small_if_one_deadline_is_rescheduled_many_times():
    deadlines = Deadlines()
    deadlines.set("first", 1)
    for due in range(10_000):
        deadlines.set("moved", 10_002 - due)
    assert len(deadlines._heap) < 100
    assert deadlines.pop_due(2) == ["first"] and deadlines.pop_due(10**6) == ["moved"]
