"""Tests of an acceptor that logs its recovered votes in several records."""

import pytest

from dynamo_ray.core.exact import acceptor_recovery
from dynamo_ray.core.exact.ballots import acceptor_id_of, with_new_acceptor_id
from tests.core.exact.stage import Stage, is_accept

KEYS = [b"k%d" % i for i in range(9)]


@pytest.fixture
def stage(monkeypatch):
    """A cluster in which n2 has just stored the first page of its recovered votes."""
    monkeypatch.setattr(acceptor_recovery, "PAGE_KEYS", 2)
    stage = Stage()
    stage.send(0, *KEYS)
    stage.go()
    stage.lose_disk(2)
    for _ in range(50_000):
        stage.go(0.02)
        if stage.nodes[2].owner.registers.count(0):
            break
    owner = stage.nodes[2].owner
    assert owner.registers.count(0) == 2 and not owner.acceptor.voting
    return stage


@pytest.mark.parametrize("fault", ["none", "log", "power"])
def test_acceptor_votes_only_once_all_pages_are_logged(stage, fault):
    if fault == "log":
        stage.fail_log(2)
    elif fault == "power":
        stage.go(1)
        stage.lose_power(2)
    stage.go(2000)
    assert stage.nodes[2].owner.acceptor.voting and stage.nodes[2].disk[0].keys() > set(KEYS)


def test_acceptor_id_that_arrives_between_two_pages_is_kept(stage):
    node = stage.nodes[2]
    acceptor, index = node.owner.acceptor, node.placement.ring.owners(0).index(stage.nodes[0].node)
    ids = with_new_acceptor_id(acceptor.meta(0).acceptor_ids, index, b"12345678")
    node.do([acceptor.registers.put(acceptor.merge_acceptor_ids(0, ids))])
    stage.go(100)
    assert acceptor_id_of(acceptor.meta(0).acceptor_ids, index) >= acceptor_id_of(ids, index)


@pytest.mark.parametrize("is_guarded", [True, False])
def test_recovery_does_not_complete_a_majority_for_an_outvoted_value(is_guarded, monkeypatch):
    """Two of five owners accepted x. Then n2 promised a later ballot, and only n3 accepted y."""
    if not is_guarded:
        monkeypatch.setattr(acceptor_recovery.Recovery, "propose_disputed", lambda *_: None)
    stage = Stage(5)
    stage.holds = lambda a, b, message: is_accept(a, b, message) and b is not stage.nodes[1]
    for owners, proposer, value in ((0, 1, 2), 0, b"x"), ((2, 3, 4), 3, b"y"):
        stage.only(*owners)
        stage.put(proposer, value)
        stage.go(1000)
    stage.held.clear()
    stage.release()
    stage.only(0, 1, 2, 4)
    stage.lose_disk(2)
    stage.go(3000)
    stage.only(0, 1, 2)
    first = stage.get(0)
    stage.only(2, 3, 4)
    stage.get(3)  # n3 learns the new acceptor id
    assert (first, stage.get(3)) == (b"x", b"x" if is_guarded else b"y")
