"""Tests that the source of a slot keeps its copy until the target has taken over, at N = 1."""

import pytest

from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.messages.repair import CommitTransfer
from dynamo_ray.core.node.status import strays
from tests.core.transfers import ALONE, A, B, C, D, World, keys, transfer_request


def published() -> World:
    """Return a cluster in which A has just published B as the owner of its only slot."""
    at = World(ALONE, {A: [keys(3)]}, transfer_requests={0: transfer_request(B)})
    while not at.published:
        at.tick()
    return at


def test_old_owner_keeps_a_transferred_partition_until_the_new_owner_confirms() -> None:
    at = published()
    at.lost = (CommitTransfer,)
    at.run()
    assert at.held(A) == keys(3) and strays(at.nodes[A]) == 1
    assert "Merge" not in at.kinds[at.kinds.index("CommitTransfer") :]
    at.lost = ()
    at.run(3)
    assert at.held(A) == {} and strays(at.nodes[A]) == 0 and at.nodes[A].background.source.is_idle


def test_source_resends_a_partition_to_the_replacement_of_a_dead_transfer_target() -> None:
    at = published()
    at.away = frozenset({B})
    at.run()
    at.learn(C, View(removals={B: C}))
    at.tell(A, C)
    at.run()
    assert at.held(C) == keys(3) and at.held(A) == {} and at.nodes[A].background.source.is_idle


def test_source_resends_a_partition_if_the_target_loses_its_disk_after_the_transfer() -> None:
    at = published()
    at.disks[B], at.granted[B] = [{}], {}
    at.start(B)
    at.run()
    assert at.held(B) == keys(3) and at.held(A) == {}


def test_transfer_source_that_restarts_resends_the_partition_to_a_target_that_lost_it() -> None:
    at = published()
    at.disks[B], at.granted[B] = [{}], {}
    at.start(A)
    at.start(B)
    at.run()
    assert at.held(B) == keys(3) and at.held(A) == {}


@pytest.mark.parametrize("is_confirmed_late", [False, True])
def test_confirmation_of_an_earlier_transfer_does_not_delete_data_received_since(
    is_confirmed_late: bool,
) -> None:
    """The slot goes from A to B to C. C dies while returning it, so A has the only copy."""
    at = published()

    def move(generation: int, target: bytes) -> None:
        for node in at.nodes:
            at.learn(node, View(transfer_requests={0: transfer_request(target, generation)}))
        for _ in range(10):
            at.tick(B, C, *([] if is_confirmed_late else [A]))
            at.tell()

    move(1, C)
    assert at.owners() == {C}
    at.put(C, b"new")
    written = dict(at.held(C))
    at.slow = {C}  # C never announces the next owner
    move(2, A)
    assert at.held(A) == written and at.granted[A] == {0: (0, 3)}
    at.away = frozenset({C})
    at.tick(A)
    at.learn(D, View(removals={C: D}))
    for _ in range(10):
        at.tell(A, B, D)
        at.tick(A, B, D)
    assert at.held(D) == written and at.held(A) == {}


def test_partition_that_was_received_and_passed_on_is_deleted_without_being_sent_again() -> None:
    at = published()
    at.run()
    for node in at.nodes:
        at.learn(node, View(transfer_requests={0: transfer_request(C, 1)}))
    at.run()
    assert at.held(C) == keys(3) and at.held(B) == {}
    last_commit = len(at.kinds) - at.kinds[::-1].index("CommitTransfer")
    assert "Merge" not in at.kinds[last_commit:]
