"""Tests of the epoch check: sender and receiver must agree on the owners (rule same-ring)."""

from typing import Any

import pytest

from dynamo_ray.core.membership.membership import Slot, View
from dynamo_ray.core.membership.ring import Member, Ring
from dynamo_ray.core.messages.epochs import ANY_EPOCH, CLOSED, OTHER_EPOCH, check_epoch, epoch_for
from dynamo_ray.core.messages.messages import Code, Fetch, Merge, Mint, Refused
from dynamo_ray.core.messages.repair import (
    CommitTransfer,
    Compare,
    Confirm,
    Copy,
    Offer,
    Reap,
    Scan,
)
from tests.core.histories import node_id
from tests.core.transfers import CLIENT, TWO, A, B, C, World, keys, value_of

MEMBERS = tuple(Member(node_id(x), x) for x in "abc")
RING = Ring(3, 1, MEMBERS, (A, A, B))
MOVED = Ring(3, 1, MEMBERS, (A, C, B))
"""Partition 1 has another owner."""
ALL = frozenset(range(3))
NONE: frozenset[int] = frozenset()
CONFIRM, REAP = Confirm([], [], [], []), Reap([], [], [], [])


def fetch(*partitions: int) -> Fetch:
    return Fetch([b"k"] * len(partitions), list(partitions))


def merge(*partitions: int, durable: bool = False) -> Merge:
    return Merge([b"k"] * len(partitions), list(partitions), [b""] * len(partitions), b"", durable)


def mint(*partitions: int) -> Mint:
    rows = len(partitions)
    return Mint([b"k"] * rows, list(partitions), [b"v"] * rows, [b""] * rows, [], [0] * rows, b"")


ABOUT_0: list[Any] = [
    fetch(0),
    merge(0),
    mint(0),
    Copy(0, b""),
    Scan(0, b""),
    Compare(0, b""),
    Offer(0, 0, 1),
    CommitTransfer(0, 0, 1, b""),
]
ABOUT_1: list[Any] = [
    fetch(1),
    merge(1),
    mint(1),
    Copy(1, b""),
    Scan(1, b""),
    Compare(1, b""),
    Offer(1, 1, 1),
]


@pytest.mark.parametrize("message", [*ABOUT_0, *ABOUT_1, fetch(0, 1), CONFIRM, REAP])
def test_request_under_the_same_ring_is_accepted(message: Any) -> None:
    assert check_epoch(RING, ALL, NONE, message, epoch_for(RING, message)) is None


@pytest.mark.parametrize("message", ABOUT_0, ids=lambda m: type(m).__name__)
def test_request_based_on_another_ring_is_accepted_if_its_partitions_have_the_same_owners(
    message: Any,
) -> None:
    assert RING.epoch != MOVED.epoch
    assert check_epoch(RING, ALL, NONE, message, epoch_for(MOVED, message)) is None


@pytest.mark.parametrize("message", ABOUT_1, ids=lambda m: type(m).__name__)
def test_request_is_refused_if_sender_and_receiver_disagree_on_the_owners(message: Any) -> None:
    assert check_epoch(RING, ALL, NONE, message, epoch_for(MOVED, message)) == OTHER_EPOCH
    assert check_epoch(MOVED, ALL, NONE, message, epoch_for(RING, message)) == OTHER_EPOCH


def test_batch_is_refused_if_sender_and_receiver_disagree_on_the_owners_of_any_key() -> None:
    epoch = RING.epoch_of(0)
    assert check_epoch(RING, ALL, NONE, fetch(0, 1, 0), epoch) is None
    assert check_epoch(MOVED, ALL, NONE, fetch(0, 1, 0), epoch) == OTHER_EPOCH


def test_request_is_refused_if_sender_and_receiver_order_the_owners_differently() -> None:
    """The order matters because the first owner mints."""
    one, other = Ring(1, 2, MEMBERS, (A, B)), Ring(1, 2, MEMBERS, (B, A))
    assert check_epoch(one, ALL, NONE, mint(0), epoch_for(other, mint(0))) == OTHER_EPOCH


@pytest.mark.parametrize("message", [CONFIRM, REAP])
def test_tombstone_removal_requests_require_agreement_on_the_whole_ring(message: Any) -> None:
    """A node that the sender does not know may still hold the key that is being reaped."""
    assert check_epoch(RING, ALL, NONE, message, epoch_for(MOVED, message)) == OTHER_EPOCH
    newcomer = Ring(3, 1, (*MEMBERS, Member(node_id("d"), "d")), RING.slots)
    assert check_epoch(RING, ALL, NONE, message, epoch_for(newcomer, message)) == OTHER_EPOCH


def test_node_accepts_a_hinted_handoff_batch_only_if_it_owns_every_key_in_it() -> None:
    home = merge(1, durable=True)
    assert epoch_for(RING, home) == ANY_EPOCH == epoch_for(MOVED, home)
    assert check_epoch(RING, frozenset({0, 1}), NONE, home, ANY_EPOCH) is None
    assert check_epoch(MOVED, frozenset({0}), NONE, home, ANY_EPOCH) == OTHER_EPOCH
    both = merge(0, 1, durable=True)
    assert check_epoch(MOVED, frozenset({0}), NONE, both, ANY_EPOCH) == OTHER_EPOCH


@pytest.mark.parametrize("message", [*ABOUT_0, *ABOUT_1, CONFIRM, REAP])
def test_request_that_a_node_sends_to_itself_needs_no_ring_epoch(message: Any) -> None:
    assert check_epoch(RING, NONE, ALL, message, None) is None


def test_partition_refuses_writes_in_the_last_step_of_a_transfer() -> None:
    closed = frozenset({1})
    for message in (mint(1), merge(1), mint(0, 1)):
        assert check_epoch(RING, ALL, closed, message, RING.epoch_of(1)) == CLOSED
    for message in (mint(0), merge(0), fetch(1), Compare(1, b""), Copy(1, b"")):
        assert check_epoch(RING, ALL, closed, message, RING.epoch_of(1)) is None
    assert check_epoch(RING, ALL, closed, merge(1, durable=True), ANY_EPOCH) == CLOSED


@pytest.mark.parametrize("partition", [-1, 3, True, "0", None, [0]])
def test_invalid_partition_number_is_not_reported_as_a_ring_mismatch(
    partition: Any,
) -> None:
    assert check_epoch(RING, ALL, NONE, Compare(partition, b""), b"anything") is None


# The epoch check in a complete node.


def code_of(answer: Any) -> int | None:
    return answer.code if isinstance(answer, Refused) else None


def test_former_owner_refuses_reads_and_writes_of_a_moved_partition() -> None:
    """The requests carry the old epoch, as from a coordinator that has not seen the transfer."""
    at = World(TWO, {A: [keys(3), {}]})
    before = at.placements[C].ring.epoch_of(0)
    at.learn(A, View(slots={0: Slot(1, B)}))
    for message in (fetch(0), Merge([b"k"], [0], [value_of(1)])):
        at.perform(A, at.nodes[A].on_request(CLIENT, message, 0, 0, 0, before))
        assert code_of(at.answers.pop()) == Code.OTHER_EPOCH
    assert at.held(A).keys() == keys(3).keys()
    at.perform(A, at.nodes[A].on_request(CLIENT, fetch(1), 0, 0, 0, before))
    assert code_of(at.answers.pop()) is None


def test_hint_reaches_new_owner_after_nodes_exchange_views() -> None:
    at = World(TWO, {A: [{}, {}]})
    at.learn(A, View(slots={0: Slot(1, B)}))
    replica = at.nodes[C].replica
    (record, _) = replica.on_merge("to", Merge([b"k"], [0], [value_of(1)], A))
    at.perform(C, [record])
    at.tick(C)
    assert at.placements[C].ring.owners(0) == (B,)
    at.tick(C)
    assert b"k" in at.disks[C][0], "B refused the hint, which triggers a view exchange"
    at.tick(C)
    assert b"k" in at.disks[B][0] and b"k" not in at.disks[C][0]
    assert at.sent[-1][0] == B and isinstance(at.sent[-1][1], Merge)
    assert at.placements[B].ring.owners(0) == (B,)
