"""A node that has lost its disk also forgets which slots it has given away.

It begins to recover their votes, which must not cost the slots' real owners their right to vote.
"""

from __future__ import annotations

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
