"""Tests of the partitions in which an acceptor votes after a change of the view."""

import pytest

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.registers import Registers
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import Slot, View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.settings import Settings

A, B = b"a" * 8, b"b" * 8


@pytest.mark.parametrize(
    ("slot", "voting", "without_votes"),
    [
        pytest.param(Slot(1, A), {0, 1}, set(), id="a move was cancelled"),
        pytest.param(Slot(1, B), {1}, set(), id="given away"),
        pytest.param(Slot(2, A), {1}, {0}, id="another node may have voted in between"),
    ],
)
def test_acceptor_stops_voting_for_a_partition_if_ownership_may_have_passed_to_another_node(
    slot: Slot, voting: set[int], without_votes: set[int]
) -> None:
    settings = Settings(n=1, r=1, w=1, partitions=4)
    placement = placed(
        ClusterConfig(bytes(16), "c", settings, (Member(A, "a"), Member(B, "b"))), View()
    )
    acceptor = Acceptor(A, Registers([{} for _ in range(4)]), 1)
    acceptor.on_placement(placement)
    acceptor.begin_founding()
    acceptor.record_founding()
    acceptor.on_placement(placement.learn(View(slots={0: slot})))
    assert (set(acceptor.voting), acceptor.without_votes) == (voting, without_votes)
