"""Tests that a slot moves to a node without exact-key support only if the slot has no votes."""

from dynamo_ray.core.exact.content import Content
from dynamo_ray.core.exact.vote_transfer import VoteTransfer
from dynamo_ray.core.messages.messages import Code, Refused
from tests.core.exact.test_reserved_ballots import Disk

KNOWS_NONE = Refused(Code.BAD_REQUEST, "no message is of kind 68")


def taken(disk: Disk) -> tuple[bool, bool]:
    disk.owner.acceptor.closed = frozenset({0})
    transfer = VoteTransfer(disk.owner.acceptor, 0, 1000)
    page = transfer.next(b"token", is_closed=True)
    return transfer.on_page_reply(page, KNOWS_NONE), transfer.is_complete


def test_replica_without_paxos_state_may_move_to_a_node_of_an_old_release() -> None:
    assert taken(Disk()) == (True, True)


def test_replica_with_paxos_state_may_not_move_to_a_node_of_an_old_release() -> None:
    promised, accepted = Disk(), Disk()
    assert promised.ask(1) and taken(promised) == (False, False)
    assert accepted.ask(1, Content(b"value", 1).to_bytes()) and taken(accepted) == (False, False)
