"""Tests that promises without their own log record survive restarts and slot transfers."""

from typing import Any

from dynamo_ray.core.exact.acceptor import RESERVED_PARTITIONS
from dynamo_ray.core.exact.ballots import initial_acceptor_ids, make_ballot
from dynamo_ray.core.exact.content import Content
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.exact.vote_transfer import VoteTransfer, on_transfer_registers
from dynamo_ray.core.membership.membership import Slot, View
from dynamo_ray.core.membership.ring import Member, Ring
from dynamo_ray.core.messages.effects import PersistVotes
from dynamo_ray.core.messages.paxos import Vote
from dynamo_ray.core.settings import Settings
from tests.core.histories import node_id, placement

A, B, C, D = map(node_id, "abcd")
SETTINGS = Settings(partitions=1)
RING = Ring(1, 3, tuple(Member(n, n.decode()[:1]) for n in (A, B, C, D)), (A, B, C))
KNOWN = placement(RING, SETTINGS)
ACCEPTOR_IDS = initial_acceptor_ids(3)


class Disk:
    """An owner of exact keys together with its fsynced data."""

    def __init__(self, me: bytes = A) -> None:
        self.me = me
        self.durable: dict[bytes, bytes] = {}
        self.fsyncs = 0
        self.start(is_new=True)

    def start(self, is_new: bool = False) -> None:
        self.owner = ExactOwner(self.me, SETTINGS, KNOWN, [dict(self.durable)])
        self.do(self.owner.begin(KNOWN, is_new=is_new))

    def do(self, out: list[Any]) -> list[Any]:
        replies = []
        for effect in out:
            if isinstance(effect, PersistVotes):
                self.fsyncs += 1
                self.durable.update(zip(effect.keys, effect.states, strict=True))
                replies += self.do(self.owner.on_synced(effect.position))
            else:
                replies.append(effect.message)
        return replies

    def ask(self, number: int, content: bytes | None = None) -> bool:
        ballot = make_ballot(ACCEPTOR_IDS, number, B)
        content = content and Content(content).to_bytes()
        vote = Vote([b"k"], [0], [ACCEPTOR_IDS], [ballot], [content], [b""], [b""])
        (voted,) = self.do(self.owner.on_request("p", vote, 0, 0))
        return voted.done[0]


def test_only_the_first_of_many_promises_costs_an_fsync() -> None:
    disk = Disk()
    before = disk.fsyncs
    assert all(disk.ask(number) for number in range(1, 100))
    assert disk.fsyncs == before + 1


def test_ballot_below_a_promise_is_refused_after_a_power_loss() -> None:
    disk = Disk()
    assert disk.ask(1) and disk.ask(7)
    disk.start()
    assert not disk.ask(5, b"late")


def test_promise_is_kept_after_the_replica_moves_to_another_node() -> None:
    source, target = Disk(), Disk(D)
    assert source.ask(1) and source.ask(7)
    source.start()  # ballot 7 is forgotten; only the reserved range is on disk
    source.owner.acceptor.closed = frozenset({0})
    page = VoteTransfer(source.owner.acceptor, 0, 1000).next(b"token", is_closed=True)
    target.do(on_transfer_registers(target.owner.acceptor, "g", page, 0, 1, 3))
    promised = target.owner.acceptor.register(0, b"k").promised
    assert promised > make_ballot(ACCEPTOR_IDS, 7, B)


def move_slot(source: ExactOwner, target: Disk, generation: int) -> list[Any]:
    """Move slot 0 to `target`. Return the records with which it begins to vote."""
    source.acceptor.closed = frozenset({0})
    page = VoteTransfer(source.acceptor, 0, 1000).next(b"token", is_closed=True)
    target.do(on_transfer_registers(target.owner.acceptor, "g", page, 0, generation, 3))
    return target.owner.on_placement(KNOWN.learn(View(slots={0: Slot(generation, target.me)})))


def test_new_owner_can_vote_in_paxos_even_if_a_full_disk_kept_the_old_owner_from_voting() -> None:
    source, target = ExactOwner(A, SETTINGS, KNOWN, [{}]), Disk(D)
    source.begin(KNOWN, is_new=True)
    source.on_failed(cut_back=True)
    assert not source.acceptor.votes_for(0)
    move_slot(source, target, 1)
    assert target.owner.acceptor.votes_for(0)


def test_partitions_new_owner_can_vote_in_paxos_even_if_the_previous_owners_disk_was_full() -> None:
    first, second, third = Disk(), Disk(D), Disk()
    assert move_slot(first.owner, second, 1)
    second.owner.on_failed(cut_back=True)
    assert not second.owner.acceptor.votes_for(0)
    move_slot(second.owner, third, 2)
    assert third.owner.acceptor.votes_for(0)


def test_transfer_from_a_node_that_lost_its_paxos_state_does_not_make_the_target_a_voter() -> None:
    source, target = ExactOwner(A, SETTINGS, KNOWN, [{}]), Disk(D)
    source.begin(KNOWN)
    move_slot(source, target, 1)
    assert not target.owner.acceptor.votes_for(0)


def test_one_fsync_reserves_ballots_for_neighbouring_partitions_but_never_lowers_a_limit() -> None:
    count = 2 * RESERVED_PARTITIONS
    settings = Settings(partitions=count)
    known = placement(Ring(count, 3, RING.members, (A, B, C) * count), settings)
    owner = ExactOwner(A, settings, known, [{} for _ in range(count)])
    owner.begin(known, is_new=True)
    acceptor, high = owner.acceptor, make_ballot(ACCEPTOR_IDS, 1 << 40, B)
    acceptor.promise_for_all(2, high)
    acceptor.closed = frozenset({3})  # its metadata may have gone to the next owner
    ballot = make_ballot(ACCEPTOR_IDS, 1, B)
    vote = Vote([b"k"], [1], [ACCEPTOR_IDS], [ballot], [None], [b""], [b""])
    (logged,) = acceptor.on_vote("p", vote, 0)
    assert sorted(logged.partitions) == [0, 1, *range(4, RESERVED_PARTITIONS)]
    assert all(acceptor.meta(partition).reserved > ballot for partition in logged.partitions)
    assert acceptor.meta(2).reserved == high
