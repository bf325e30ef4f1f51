"""A node that has lost its disk also forgets which slots it has given away.

It begins to recover their votes, which must not cost the slots' real owners their right to vote.
"""

from unittest.mock import patch

import pytest

from dynamo_ray.core.exact import gc
from dynamo_ray.core.exact.acceptor_recovery import VOTES_MISSING
from dynamo_ray.core.exact.ballots import acceptor_id_of
from dynamo_ray.core.membership.membership import Slot, View
from dynamo_ray.core.messages.effects import Send
from dynamo_ray.core.messages.exact import Kind
from dynamo_ray.core.messages.paxos import RecoveredRegisters, RecoverRegisters
from dynamo_ray.core.messages.repair import TransferCommitted
from tests.core.exact.stage import Stage


def written() -> Stage:
    stage = Stage()
    stage.checks_epochs = True
    stage.put(0, b"kept")
    return stage


def transfer(stage: Stage, source: int, target: int) -> None:
    (slot,) = stage.nodes[source].placement.ring.slots_of(stage.nodes[source].node)
    stage.move(slot, target, source)
    stage.go(1500)
    stage.caller.placement = stage.nodes[target].placement
    assert stage.caller.placement.ring.slots[slot] == stage.nodes[target].node


def lose_disks_while_cut_off(stage: Stage, *numbers: int) -> None:
    stage.only(*numbers)
    stage.lose_disk(*numbers)
    stage.go(1500)
    stage.only()
    stage.go(3000)


def requests_after(stage: Stage, slots: dict[int, Slot]) -> list[RecoverRegisters]:
    """Tell the first node of new owners, and return the recovery requests that it then sends."""
    member = stage.nodes[0]
    member.owner.on_placement(member.placement.learn(View(slots=slots)))
    effects = member.owner.on_tick(member.now_ms, stage.wall_ms, frozenset())
    sent = [one.message for one in effects if isinstance(one, Send)]
    return [one for one in sent if isinstance(one, RecoverRegisters)]


def test_node_that_regained_a_partition_recovers_its_paxos_state_after_a_disk_loss() -> None:
    stage = written()
    transfer(stage, 0, 3)
    transfer(stage, 1, 0)
    lose_disks_while_cut_off(stage, 0)
    assert stage.lacking() == "" and stage.get(0) == b"kept"


def test_disk_loss_at_two_former_replicas_does_not_disturb_the_current_paxos_voters() -> None:
    stage = written()
    before = dict(stage.nodes[2].owner.acceptor.voting)
    transfer(stage, 0, 3)
    transfer(stage, 1, 4)
    lose_disks_while_cut_off(stage, 0, 1)
    transfer(stage, 4, 0)
    transfer(stage, 3, 1)
    assert stage.get(0) == b"kept"
    assert [node.owner.acceptor.voting for node in stage.nodes[:3]] == [before] * 3


def test_acceptor_id_taken_for_one_slot_is_not_reused_to_recover_another_slot() -> None:
    """Two slots can have equal ids. Reusing the other's would leave its lost votes valid."""
    stage = written()
    member = stage.nodes[0]
    (own,) = member.placement.ring.slots_of(member.node)
    (other,) = member.placement.ring.slots_of(stage.nodes[1].node)
    lose_disks_while_cut_off(stage, 0)
    voted_as = acceptor_id_of(member.owner.acceptor.meta(0).acceptor_ids, own)
    transfer(stage, 0, 3)
    first, _ = requests_after(stage, {other: Slot(5, member.node)})
    assert acceptor_id_of(first.acceptor_ids, other) == voted_as
    returned = {own: Slot(5, member.node), other: Slot(6, stage.nodes[4].node)}
    second, _ = requests_after(stage, returned)
    assert acceptor_id_of(second.acceptor_ids, own) > voted_as


def test_accepted_data_loss_does_not_apply_to_a_later_recovery_of_the_partition() -> None:
    stage = written()
    member = stage.nodes[0]
    (own,) = member.placement.ring.slots_of(member.node)
    lose_disks_while_cut_off(stage, 0, 1)
    assert member.owner.accept_loss([0]) == {0}
    assert requests_after(stage, {own: Slot(5, stage.nodes[3].node)}) == []
    requests = requests_after(stage, {own: Slot(6, member.node)})
    assert [one.accepts_loss for one in requests] == [False, False]


def test_accepted_data_loss_ends_if_the_partition_leaves_and_returns_between_two_ticks() -> None:
    stage = written()
    member = stage.nodes[0]
    (own,) = member.placement.ring.slots_of(member.node)
    lose_disks_while_cut_off(stage, 0, 1)
    assert member.owner.accept_loss([0]) == {0}
    member.learn(View(slots={own: Slot(5, stage.nodes[3].node)}))
    requests = requests_after(stage, {own: Slot(6, member.node)})
    assert [one.accepts_loss for one in requests] == [False, False]


def test_recovery_ends_if_the_node_learns_that_it_has_only_inherited_the_slot() -> None:
    """The owners stay the same, but the slot is not the node's until it has published it."""
    stage = written()
    transfer(stage, 0, 3)
    stage.is_quiet = True
    stage.nodes[3].stop(0)
    stage.replace(3, 0, tells=[1, 2])
    stage.holds = lambda source, target, message: isinstance(message, RecoveredRegisters)
    stage.lose_disk(0)
    stage.go_until_held(2)
    stage.nodes[0].learn(stage.nodes[1].placement.view)
    stage.release()
    stage.go(3000)
    assert stage.lacking() == ""


@pytest.mark.parametrize("returns_by", ["transfer", "replacement"])
def test_id_of_an_unfinished_recovery_is_not_reused_after_another_node_has_voted_with_it(
    returns_by: str,
) -> None:
    stage = written()
    member = stage.nodes[0]
    (own,) = member.placement.ring.slots_of(member.node)
    stage.holds = lambda source, target, message: isinstance(message, RecoveredRegisters)
    stage.damage(0)
    stage.go_until_held(2)
    stage.slow_disks = {0}
    stage.release()
    # The target gets the recovered votes. The source fails to log them, and recovers again.
    held_back = TransferCommitted | RecoveredRegisters
    stage.holds = lambda source, target, message: isinstance(message, held_back)
    stage.move(own, 3, 0)
    member.look_after_slots()
    stage.go_until_held()
    stage.fail_log(0)
    stage.go_until_held(3)
    del stage.held[1:]
    stage.release()
    stage.go(1000)
    voted_as = acceptor_id_of(stage.nodes[3].owner.acceptor.voting[0], own)
    if returns_by == "transfer":  # the target loses the votes, and returns the slot without them
        stage.only(0, 3)
        stage.damage(3)
        transfer(stage, 3, 0)
        stage.only()
    else:
        stage.nodes[3].stop(0)
        stage.replace(3, 0, tells=[1, 2])
    stage.go(4000)
    assert acceptor_id_of(member.owner.acceptor.voting[0], own) > voted_as


def delete_without_n2(stage: Stage) -> None:
    with patch.object(gc, "ID_RETENTION_MS", 1000):
        stage.do(3, Kind.DELETE)
        stage.go(20_000)
    assert [b"k" in node.owner.registers.maps[0] for node in stage.nodes[2:]] == [
        True,
        False,
        False,
    ]


def displaced(*numbers: int, deletes: bool = False) -> Stage:
    """Return a cluster in which n2 missed transfers, and stored new ids of the former owners.

    With `deletes`, n2 also missed that the key was deleted, and that its tombstone was removed.
    """
    stage = written()
    stage.only(0, 1, 3, 4)
    for number in numbers:
        transfer(stage, number, number + 3)
    if deletes:
        delete_without_n2(stage)
    before = stage.nodes[2].owner.acceptor.voting[0]
    stage.only(2, *numbers)
    stage.lose_disk(*numbers)
    stage.go(1500)
    assert stage.nodes[2].owner.acceptor.voting[0] > before
    stage.only()
    stage.go(3000)
    stage.get(2)  # spreads the ids
    stage.go(5000)
    return stage


def test_owner_that_is_displaced_by_a_former_owner_recovers_by_itself() -> None:
    stage = displaced(0)
    assert stage.lacking() == "" and stage.get(3) == b"kept"


def test_two_displaced_owners_wait_for_the_operator_and_then_still_have_the_value() -> None:
    stage = displaced(0, 1)
    assert stage.lacking() == "lost"
    assert [node.owner.accept_loss([0]) for node in stage.nodes[3:]] == [{0}, {0}]
    stage.go(3000)
    assert stage.lacking() == "" and stage.get(3) == b"kept"


@pytest.mark.parametrize("moves", [False, True], ids=["in place", "after a transfer"])
def test_accepting_the_loss_at_displaced_owners_revives_no_deleted_key(moves: bool) -> None:
    stage = displaced(0, 1, deletes=True)
    owners = (0, 1) if moves else (3, 4)
    for number in owners if moves else ():
        transfer(stage, number + 3, number)
    assert [stage.nodes[one].owner.accept_loss([0]) for one in owners] == [{0}, {0}]
    stage.go(3000)
    assert stage.lacking() == "" and [stage.get(one) for one in (*owners, 2)] == [None] * 3


def test_recovering_node_with_a_full_disk_does_not_keep_changing_its_acceptor_id() -> None:
    stage = written()
    stage.damage(2)
    stage.nodes[2].is_log_shut, stage.nodes[2].left = True, []
    stage.go(2000)
    ids = stage.nodes[0].owner.acceptor.voting[0]
    stage.go(2000)
    assert stage.nodes[0].owner.acceptor.voting[0] == ids


def test_owner_that_has_stopped_voting_for_a_transfer_does_not_answer_a_recovery() -> None:
    """The target may already have the acceptor ids, and would then miss the new one."""
    owner = written().nodes[0].owner
    owner.acceptor.closed = frozenset({0})
    request = RecoverRegisters(0, owner.acceptor.voting[0], b"")
    (reply,) = owner.on_request(print, request, 1, 0)
    assert reply.message == VOTES_MISSING
