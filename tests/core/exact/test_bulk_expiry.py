"""Scenarios in which expired values are replaced with tombstones without a Paxos prepare."""

import pytest

from dynamo_ray.core.exact import gc
from dynamo_ray.core.exact.ballots import make_ballot
from dynamo_ray.core.exact.content import has_value
from dynamo_ray.core.messages.exact import Kind, Outcome
from dynamo_ray.core.messages.paxos import Accept, Accepted, Forget, Vote
from tests.core.exact.stage import Stage
from tests.core.exact.world import allow_bulk_rounds

RETENTION_MS, TTL_MS = 3000, 4000


@pytest.fixture(autouse=True)
def short_retention(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gc, "ID_RETENTION_MS", RETENTION_MS)


def leased(n=3, value=b"lease", ttl_ms=TTL_MS, has_bulk_rounds=True, ahead_ms=0) -> Stage:
    stage = Stage(n)
    for node in stage.nodes:
        allow_bulk_rounds(node.owner, has_bulk_rounds)
    id_ = (stage.wall_ms + ahead_ms).to_bytes(8, "big") + stage.new_id()[8:]
    stage.do(0, Kind.PUT, value, id_=id_, ttl_ms=ttl_ms)
    stage.go(10)
    return stage


def requests_within(stage: Stage, for_ms: int) -> list[type]:
    """Let time pass, and return the types of the Paxos requests that the second owner gets."""
    seen = []
    stage.holds = lambda _, target, message: target is stage.nodes[1] and seen.append(type(message))
    stage.go(for_ms)
    return [one for one in seen if one in (Accept, Vote, Forget)]


def registers(stage: Stage):
    return [node.owner.acceptor.register(0, b"k") for node in stage.nodes[:3]]


def is_gone(stage: Stage) -> bool:
    removers = [node.owner._remover for node in stage.nodes]
    is_running = any(one._expiries or one.in_flight.total() for one in removers)
    return not is_running and not any(one.content for one in registers(stage))


@pytest.mark.parametrize(
    "n, has_bulk_rounds, first",
    [(2, True, Accept), (3, True, Accept), (4, True, Vote), (3, False, Vote)],
)
def test_option_to_expire_keys_without_paxos_prepare_works_for_2_or_3_replicas_but_not_4(
    n, has_bulk_rounds, first
):
    stage = leased(n, has_bulk_rounds=has_bulk_rounds)
    assert requests_within(stage, TTL_MS + 1000) == [first, Forget]
    assert is_gone(stage)


def test_expiry_of_an_old_value_on_a_stale_replica_does_not_delete_the_newer_value() -> None:
    stage = leased()
    stage.only(1, 2)
    stage.put(1, b"lasting")
    stage.only()
    stage.nodes[0].owner.proposer.on_promised(registers(stage)[1].promised)
    stage.go(TTL_MS + 1000)
    assert all(one.content.endswith(b"lasting") for one in registers(stage))


def test_proposer_keeps_an_expired_value_until_another_owner_accepts_the_deletion() -> None:
    stage = leased()
    stage.holds = lambda source, target, message: isinstance(message, Accept)
    stage.go(TTL_MS + 1000)
    sent = next(one for one in stage.held[-1][2] if isinstance(one, Accept))
    own = registers(stage)[0]
    assert own.promised == sent.ballots[0] and has_value(own.content)
    assert requests_within(stage, 1500) == [Accept, Forget], "lost requests are retried"
    assert is_gone(stage)


def test_tombstone_stays_while_an_owner_does_not_reply() -> None:
    stage = leased()
    stage.only(0, 1)
    assert Forget not in requests_within(stage, TTL_MS + 1000)
    assert [has_value(one.content) for one in registers(stage)] == [False, False, True]


def test_tombstone_refused_by_one_replica_is_resent_before_it_is_garbage_collected() -> None:
    stage = leased()
    acceptor = stage.nodes[2].owner.acceptor
    acceptor.least_promised[0] = make_ballot(acceptor.meta(0).acceptor_ids, 1000, b"somebody")
    on_request = stage.nodes[2].on_request
    stage.nodes[2].on_request = lambda *request: stage.nodes[2].later(5, on_request, *request)
    assert requests_within(stage, TTL_MS + 1500) == [Accept, Vote, Vote, Vote, Forget]
    assert is_gone(stage)


@pytest.mark.parametrize("is_estimated", [False, True])
def test_owner_expires_a_key_only_after_the_full_ttl_has_passed_on_its_own_clock(is_estimated):
    node = leased().nodes[0]
    acceptor, rules = node.owner.acceptor, node.owner._remover.rules
    if is_estimated:
        since, _, _ = acceptor.timers.ttl_start((0, b"k"))
        acceptor.timers.start_ttl((0, b"k"), (since, -(10**9), True))
    conditional = node.owner.proposer.next_ballot(b"")
    assert not rules.expire(acceptor, {b"k": 0}, conditional, node.now_ms + TTL_MS).keys


@pytest.mark.parametrize(
    "is_busy, size, ahead_ms, early, late",
    [
        (True, 256, 0, [], [Accept, Forget]),
        (True, 400, 0, [Accept], [Vote, Forget]),
        (True, 256, 3_600_000, [Accept], []),
        (False, 256, 0, [Accept], [Vote, Forget]),
    ],
)
def test_busy_node_postpones_the_cleanup_of_small_expired_values(
    is_busy, size, ahead_ms, early, late
) -> None:
    stage = leased(value=bytes(size), ttl_ms=500, ahead_ms=ahead_ms)
    stage.nodes[0].owner._gc.on_operations(gc.BUSY_OPERATIONS - 2 + is_busy)
    assert requests_within(stage, RETENTION_MS - 100) == early
    assert requests_within(stage, 1000) == late


@pytest.mark.parametrize("promised", [b"short", b"\xff" * 52], ids=["short", "greatest"])
def test_deleting_an_expired_key_is_retried_after_a_malformed_paxos_reply(promised) -> None:
    stage = leased()
    answer, damaged = stage.answer, [Accepted([], [], [promised])] * 2

    def answer_badly(node, to, reply):
        answer(node, to, damaged.pop() if damaged and isinstance(reply, Accepted) else reply)

    stage.answer = answer_badly
    stage.go(TTL_MS + 2000)
    assert not damaged and is_gone(stage)
    assert stage.put(0, b"next") is Outcome.DONE
