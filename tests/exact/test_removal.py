"""Scenarios in which removing a register too early would lose a write or bring a value back."""

from __future__ import annotations

import pytest

from dynamo_ray.core.exact import sweep
from dynamo_ray.core.messages.exact import Forget, Kind
from tests.exact.stage import Stage

RETENTION_MS = 1000


@pytest.fixture
def stage(monkeypatch: pytest.MonkeyPatch) -> Stage:
    monkeypatch.setattr(sweep, "ID_RETENTION_MS", RETENTION_MS)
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


def test_delayed_forget_does_not_remove_a_later_write(stage: Stage) -> None:
    stage.do(0, Kind.DELETE)
    stage.holds = lambda source, target, message: isinstance(message, Forget)
    stage.go(1.5 * RETENTION_MS)
    assert len(stage.held) == 2
    stage.put(0, b"new")
    stage.release()
    stage.only(1, 2)
    assert stage.get(1) == b"new"


def test_giver_deletes_its_registers_and_a_replaced_node_keeps_them(stage: Stage) -> None:
    stage.put(0, b"value")
    stage.move(0, to=3, by=0)
    stage.go(5000)
    assert holders(stage) == [1, 2, 3]
    stage.replace(1, 4)
    stage.go(5000)
    assert not stage.nodes[1].owner.acceptor.memory(0).held
    assert holders(stage) == [1, 2, 3, 4]
