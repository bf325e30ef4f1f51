"""Scenarios in which removing a register too early would lose a write or bring a value back."""

import pytest

from dynamo_ray.core.exact import gc
from dynamo_ray.core.messages.exact import Kind
from dynamo_ray.core.messages.paxos import Forget, Vote
from tests.core.exact.stage import Stage

RETENTION_MS = 1000


@pytest.fixture
def stage(monkeypatch: pytest.MonkeyPatch) -> Stage:
    monkeypatch.setattr(gc, "ID_RETENTION_MS", RETENTION_MS)
    return Stage()


def holders(stage: Stage) -> list[int]:
    return [at for at, node in enumerate(stage.nodes) if b"k" in node.owner.registers.maps[0]]


def test_owner_that_missed_a_delete_gets_the_tombstone_before_it_is_removed(stage: Stage) -> None:
    stage.put(0, b"old")
    stage.only(0, 1)
    stage.do(0, Kind.DELETE)
    stage.only()
    stage.go(2 * RETENTION_MS)
    assert holders(stage) == []


def test_tombstone_of_an_expired_value_stays_while_an_owner_lacks_it(stage: Stage) -> None:
    stage.do(0, Kind.PUT, b"lease", ttl_ms=2 * RETENTION_MS)
    stage.only(0, 1)
    stage.go(4 * RETENTION_MS)
    assert stage.get(0) is None
    stage.lose_power(2)  # so it times the lease from zero again
    stage.only(0, 2)
    assert stage.get(0) is None


def test_delayed_tombstone_removal_does_not_remove_a_later_write(stage: Stage) -> None:
    stage.do(0, Kind.DELETE)
    stage.holds = lambda source, target, message: isinstance(message, Forget)
    stage.go(1.5 * RETENTION_MS)
    assert len(stage.held) == 2
    stage.put(0, b"new")
    stage.release()
    stage.only(1, 2)
    assert stage.get(1) == b"new"


def test_former_owner_deletes_its_paxos_state_after_a_handoff_but_not_after_a_forced_removal(
    stage: Stage,
) -> None:
    stage.put(0, b"value")
    stage.move(0, to=3, by=0)
    stage.go(5000)
    assert holders(stage) == [1, 2, 3]
    stage.replace(1, 4)
    stage.go(5000)
    assert not stage.nodes[1].owner.acceptor.meta(0).voting_as
    assert holders(stage) == [1, 2, 3, 4]


def test_lease_acquired_while_its_key_is_being_garbage_collected_does_not_expire_early(
    stage: Stage,
) -> None:
    remover = stage.nodes[0]
    for node in stage.nodes:
        node.offset, node.rate = node.offset + stage.now * (node.rate - 1), 1.0
    stage.do(0, Kind.DELETE)
    stage.holds = lambda one, other, message: isinstance(message, Vote) and remover in (one, other)
    while not stage.held:
        stage.go(1)
    reads, stage.held = stage.held, []
    stage.go(150)
    began = stage.now
    stage.do(1, Kind.PUT, b"lease", 0, ttl_ms=1000)
    for stage.held in (reads, stage.held):  # noqa: B020
        stage.release()
    while stage.get(0) is not None:
        stage.go(5)
    assert stage.now - began >= 1000


@pytest.mark.parametrize("restarted", [(0,), (0, 1, 2)], ids=["one restart", "all restart"])
def test_one_fast_clock_does_not_expire_a_redis_ttl_early(stage: Stage, restarted) -> None:
    stage.do(0, Kind.SET, b"1", ttl_ms=20_000)
    stage.go(500)
    stage.lose_power(*restarted)
    owner = stage.nodes[0].owner
    on_tick = owner.on_tick
    owner.on_tick = lambda now, wall, away: on_tick(now, wall + 3_600_000, away)
    stage.go(1000)
    ballot = owner.acceptor.register(0, b"k").accepted
    stage.go(1000)
    assert owner.acceptor.register(0, b"k").accepted == ballot, "the removal is tried for ever"
    assert stage.get(0) == b"1"
    stage.go(19_000)
    assert stage.get(0) is None


def test_value_does_not_expire_early_because_one_owner_overestimates_its_age(
    stage: Stage,
) -> None:
    stage.do(0, Kind.SET, b"1", ttl_ms=20_000)
    timers = stage.nodes[0].owner.acceptor.timers
    timers.start_ttl((0, b"k"), (timers.ttl_start((0, b"k"))[0], -(10**9), True))
    stage.do(0, Kind.ADD, b"1")
    assert stage.get(1) == b"2"
