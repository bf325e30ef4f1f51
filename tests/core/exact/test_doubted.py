"""Test that an owner's doubted votes stay invalid even if the log record of the doubt fails."""

from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.membership.ring import Member, Ring
from dynamo_ray.core.settings import Settings
from tests.core.histories import node_id, placement

A, B, C = map(node_id, "abc")
SETTINGS = Settings(partitions=1)
RING = Ring(1, 3, tuple(Member(n, n.decode()[:1]) for n in (A, B, C)), (A, B, C))


def test_acceptor_that_may_have_lost_votes_abstains_even_if_it_fails_to_log_that_fact() -> None:
    known = placement(RING, SETTINGS)
    maps: list[dict[bytes, bytes]] = [{}]
    first = ExactOwner(A, SETTINGS, known, maps)
    first.begin(known, is_new=True)
    first.on_synced(1)
    assert first.acceptor.votes_for(0)

    again = ExactOwner(A, SETTINGS, known, maps)
    assert again.begin(known, unsure=[0])
    again.on_failed(cut_back=True)
    assert not again.acceptor.votes_for(0)
    assert again.acceptor.without_votes == {0}
