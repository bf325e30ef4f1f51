"""Minimal scenarios for the safety rules of exact keys. Each one fails if its rule is disabled."""

from functools import partial
from typing import Any

import pytest

from dynamo_ray.core.exact import content, gc
from dynamo_ray.core.messages.exact import Kind, Operate, Outcome
from dynamo_ray.core.messages.paxos import (
    Forget,
    RecoveredRegisters,
    RecoverRegisters,
    RegistersTransferred,
)
from dynamo_ray.sim.checkers.linearizable import NoResult
from tests.core.exact.breaks import BREAKS
from tests.core.exact.stage import BulkStage, Stage, is_accept, is_last_page
from tests.core.exact.world import World

SCENARIOS: dict[str, Any] = {}
LONG = 3000  # long enough for gossip, replacements and moves
ID_RETENTION_MS = 1000


def scenario(*rules: str) -> Any:
    """Return a decorator that registers a function in SCENARIOS as the scenario for these rules."""

    def enter(how: Any) -> Any:
        SCENARIOS.update(dict.fromkeys(rules, how))
        return how

    return enter


@scenario("an acceptor accepts nothing below what it promised")
def late_accept(s: Stage) -> None:
    s.only(0, 1)
    s.holds = is_accept
    s.put(0, b"first", 0)
    s.holds = lambda *_: False
    s.only(1, 2)
    s.put(1, b"x")
    s.only(0, 1)
    s.release()
    s.get(0)


@scenario("no ballot is promised twice")
def two_under_one_ballot(s: Stage) -> None:
    def accept_is_slow(source: Any, target: Any, message: Any) -> bool:
        if is_accept(source, target, message):
            s.slow_disks = {0}
        return is_accept(source, target, message)

    def accept_is_its_last(source: Any, target: Any, message: Any) -> bool:
        if is_accept(source, target, message):
            s.schedule(0.1, None, None, s.nodes[0].stop, (0,))
        return is_accept(source, target, message)

    s.only(0, 1)
    s.holds = accept_is_slow
    s.put(0, b"first")
    s.slow_disks = set()
    s.lose_power(0)  # resets its ballot counter
    s.only()
    s.holds = accept_is_its_last
    s.put(0, b"x")
    s.release()  # n1 receives the earlier accept first
    s.get(1)
    s.get(2)
    s.get(1)


@scenario("an answer waits for the fsync of all that it shows")
def power(s: Stage) -> None:
    s.slow_disks = {0, 1, 2}
    s.put(0, b"x")
    s.get(1)
    s.slow_disks = set()
    s.lose_power(0, 1, 2)
    s.get(0)


@scenario("an acceptor that may have lost votes recovers them first")
def damage(s: Stage) -> None:
    s.only(0, 1)
    s.put(0, b"x")
    s.damage(0)
    s.only(0, 2)
    s.go(LONG)
    s.get(0)


@scenario("a recovering acceptor copies N - Q + 1 owners before it votes")
def replacement_of_one(s: Stage) -> None:
    s.only(0, 1)
    s.put(0, b"x")
    s.only(3, 2)
    s.replace(0, 3)
    s.go(LONG)
    s.get(3)


@scenario("owners that lack votes themselves prove nothing")
def two_lost_disks(s: Stage) -> None:
    s.only(0, 1)
    s.put(0, b"x")
    s.lose_disk(0, 1)
    s.only()
    s.go(LONG)
    s.get(0)


@scenario(
    "a recovering acceptor takes a new id",
    "votes count only under the same acceptor ids",
)
def replaced_but_alive(s: Stage) -> None:
    s.only(3, 1, 2)
    s.replace(0, 3)
    s.go(LONG)
    s.only(3, 1)
    s.put(3, b"x")
    s.only(0, 2)
    s.get(0)


@scenario("no two recovering acceptors take the same id")
def two_replacements(s: Stage) -> None:
    s.only(4)
    s.replace(0, 4)
    s.go(LONG)  # n4 claims the slot, but no other node learns of that
    s.only(3, 1, 2)
    s.replace(0, 3)
    s.go(LONG)
    s.only(4, 1, 2)
    s.go(LONG)
    s.only(4, 1)
    s.put(4, b"x")
    s.only(3, 2)
    s.get(3)


@scenario("a second recovery takes another acceptor id")
def replacement_again(s: Stage) -> None:
    s.only(1, 2, 3, 4)
    s.replace(0, 3)
    s.go(LONG)
    s.move(0, to=4, by=3)
    s.go(LONG)
    s.only(1, 2, 3)
    s.replace(4, 3)
    s.go(LONG)
    s.only(4, 1)
    s.put(4, b"x")  # n4 does not know that it was replaced
    s.only(3, 2)
    s.get(3)


@scenario("an owner fsyncs a new acceptor id before it sends registers")
def forgotten_replacement(s: Stage) -> None:
    s.slow_disks = {2}
    s.only(3, 1, 2)
    s.replace(0, 3)
    s.go(LONG)
    s.only(3, 1)
    s.put(3, b"x")
    s.slow_disks = set()
    s.lose_power(2)
    s.only(0, 2)
    s.get(0)


@scenario("acceptor ids are transferred with the slot")
def acceptor_ids_travel(s: Stage) -> None:
    s.only(3, 1, 2)
    s.is_quiet = True  # the others learn of the recovering acceptor only through its acceptor id
    s.replace(0, 3)
    s.go(LONG)
    s.only(3, 1)
    s.put(3, b"x")
    s.only(0, 2, 4)
    s.is_quiet = False
    s.move(2, to=4, by=2)
    s.go(LONG)
    s.only(0, 4)
    s.get(0)


@scenario("a source stops voting before it sends the last registers")
def write_while_closed(s: Stage) -> None:
    s.holds = is_last_page
    s.move(0, to=3, by=0)
    while not s.held:
        s.go(1)
    s.only(0, 1)
    s.put(0, b"x")
    s.only(0, 3)
    s.release()
    s.go(LONG)
    s.only(3, 2)
    s.get(3)


@scenario("a register that changes after it was sent is sent again")
def write_while_copied(s: Stage) -> None:
    s.holds = lambda source, target, message: isinstance(message, RegistersTransferred)
    s.move(0, to=3, by=0)
    while not s.held:
        s.go(1)
    s.only(0, 1)
    s.put(0, b"x")
    s.only(0, 3)
    s.release()
    s.go(LONG)
    s.only(3, 2)
    s.get(3)


@scenario("a target drops its old registers of the partition")
def old_copy(s: Stage) -> None:
    s.put(0, b"old")
    s.holds = is_last_page
    s.move(0, to=3, by=0)
    s.go(LONG)
    s.only(0, 1, 2)  # the transfer fails, and leaves the value at n3
    s.holds = lambda *_: False
    s.go(LONG)
    s.do(0, Kind.DELETE)
    s.go(2 * LONG)  # all owners drop the tombstone
    s.only()
    s.go(LONG)
    s.only(3, 2)
    s.get(3)


@scenario("a source that lacks votes transfers no right to vote")
def replacement_gives(s: Stage) -> None:
    s.only(0, 1)
    s.put(0, b"x")
    s.only(3, 4)
    s.replace(0, 3)
    s.go(LONG)
    s.move(0, to=4, by=3)
    s.go(LONG)
    s.only(4, 2)
    s.get(4)


@scenario("a slot that was given has no votes here any more")
def lost_view(s: Stage) -> None:
    s.only(0, 3)
    s.move(0, to=3, by=0)
    s.go(LONG)
    s.only(3, 1)
    s.put(3, b"x")
    s.nodes[0].saved = s.founded  # the stored view is lost
    s.lose_power(0)
    s.only(0, 2)
    s.get(0)


@scenario("an answer shows only what a majority accepted under one ballot")
def seen_and_gone(s: Stage) -> None:
    s.holds = is_accept
    s.put(0, b"x")
    s.only(0, 1)
    s.get(1)
    s.only(1, 2)
    s.get(2)


@scenario("a key stores the ids of its recent writes")
def counted_twice(s: Stage) -> None:
    id_ = s.new_id()
    s.do(0, Kind.ADD, b"1", id_=id_)
    s.do(1, Kind.ADD, b"1", id_=id_, again=True)
    s.get(0)


@scenario("an id that may have been forgotten is not done again")
def counted_late(s: Stage) -> None:
    id_ = s.new_id()
    s.do(0, Kind.ADD, b"1", id_=id_)
    s.go(2 * ID_RETENTION_MS)
    for _ in range(2):  # a single operation might come from a wrong clock
        s.do(0, Kind.ADD, b"1")
    s.do(1, Kind.ADD, b"1", id_=id_, again=True)
    s.get(0)


@scenario("an operation that its client has finished is not applied again")
def counted_after_its_end(s: Stage) -> None:
    id_ = s.new_id()
    s.do(0, Kind.ADD, b"1", id_=id_)
    s.do(0, Kind.ADD, b"1", settled_ms=s.wall_ms)
    s.do(1, Kind.ADD, b"1", id_=id_, again=True)
    s.get(0)


@scenario("a refusal is remembered if others may have the operation")
def refused_and_done(s: Stage) -> None:
    s.put(0, b"old")
    id_ = s.new_id()
    assert s.do(0, Kind.PUT, b"x", 0, id_=id_, again=True)[0] is Outcome.REFUSED
    s.do(0, Kind.DELETE)
    s.do(1, Kind.PUT, b"x", 0, id_=id_, again=True)
    s.get(0)


@scenario("a tombstone goes when all owners have it")
def back_from_the_dead(s: Stage) -> None:
    s.put(0, b"old")
    s.only(0, 1)
    s.do(0, Kind.DELETE)
    s.go(LONG)
    s.only(0, 2)
    s.get(0)


@scenario("the GC watermark keeps the promise of a removed key")
def late_accept_of_the_dead(s: Stage) -> None:
    s.put(0, b"prepares the next ballot")
    s.holds = lambda source, target, message: target is s.nodes[2] and is_accept(0, 0, message)
    s.put(0, b"old")
    s.holds = lambda *_: False
    s.do(0, Kind.DELETE)
    s.go(LONG)
    s.release()
    s.only(0, 2)
    s.get(0)


@scenario("the GC watermark keeps the operation ids of a removed key")
def late_copy_of_the_dead(s: Stage) -> None:
    id_ = s.new_id()
    s.do(0, Kind.ADD, b"1", id_=id_)
    s.do(0, Kind.DELETE)
    s.go(LONG)
    s.do(1, Kind.ADD, b"1", id_=id_, again=True)
    s.get(0)


@scenario("the GC watermark keeps the version of a removed key")
def version_again(s: Stage) -> None:
    s.put(0, b"old")
    s.do(0, Kind.DELETE)
    s.go(LONG)
    s.put(0, b"x")


@scenario("a lifetime is known by the operation that began it")
def lease_after_another(s: Stage) -> None:
    s.holds = is_accept
    s.do(0, Kind.PUT, b"mine", 0, ttl_ms=LONG)  # version 1, stored only at n0
    s.go(LONG - 1000)
    s.holds = lambda *_: False
    s.only(1, 2)
    s.do(1, Kind.PUT, b"x", ttl_ms=LONG)  # also version 1
    s.only(0, 1)
    s.get(1)
    # Now n0 has the second value too.
    s.go(1500)
    s.get(0)


@scenario("a write that was proposed is refused only under a higher accepted ballot")
def expired_only_at_the_proposer(s: Stage) -> None:
    s.do(0, Kind.PUT, b"lease", ttl_ms=20)
    s.go(25)
    s.lose_power(1, 2)  # they refuse the prepared ballot, and time the lease from zero
    s.slow_disks = {0}
    assert s.put(0, b"x", 0) is Outcome.REFUSED
    s.slow_disks = set()
    s.nodes[0].sync(s.nodes[0].log[-1].position)
    s.only(0, 1)
    s.get(0)


# These expose their bug only if a key's first write has a prepare, which a bulk round skips.
NEED_A_PREPARE = late_accept, two_under_one_ballot, seen_and_gone, lease_after_another


def violation_of(rule: str, patch: pytest.MonkeyPatch, cluster: type[Stage] = Stage) -> str:
    """Run the scenario for `rule`, and return the violation found, or "" if there is none."""
    patch.setattr(content, "ID_RETENTION_MS", ID_RETENTION_MS)
    patch.setattr(gc, "ID_RETENTION_MS", ID_RETENTION_MS)
    stage = cluster()
    SCENARIOS[rule](stage)
    return stage.judged()


@pytest.mark.parametrize("rule", SCENARIOS)
def test_disabling_any_one_paxos_safety_rule_causes_a_linearizability_violation(
    rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert violation_of(rule, monkeypatch) == ""
    assert violation_of(rule, monkeypatch, BulkStage) == ""
    BREAKS[rule](monkeypatch)
    assert "no order explains" in violation_of(rule, monkeypatch)
    if SCENARIOS[rule] not in NEED_A_PREPARE:
        assert "no order explains" in violation_of(rule, monkeypatch, BulkStage)


def ends_of(stage: Stage, by: int, ttl_ms: int) -> list[Any]:
    stage.do(by, Kind.PUT, b"lease", ttl_ms=ttl_ms)
    stage.go(ttl_ms - 50)
    before = stage.get(by)
    stage.go(150)
    return [before, stage.get(by)]


def test_value_expires_at_the_end_of_its_ttl_and_not_before() -> None:
    stage = Stage()
    assert ends_of(stage, 0, 1000) == [b"lease", None]
    assert ends_of(stage, 2, 5000) == [b"lease", None]


def test_expired_linearizable_key_is_removed_in_the_background(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The key is also removed at an owner that missed the Forget message."""
    monkeypatch.setattr(gc, "ID_RETENTION_MS", ID_RETENTION_MS)
    stage = Stage()
    stage.do(0, Kind.PUT, b"lease", ttl_ms=100)
    stage.holds = lambda source, target, message: (
        isinstance(message, Forget) and target is stage.nodes[2]
    )
    stage.go(2 * ID_RETENTION_MS)
    stage.holds = lambda *_: False
    left = [b"k" in node.owner.registers.maps[0] for node in stage.nodes[:3]]
    assert left == [False, False, True]
    stage.go(4 * ID_RETENTION_MS)
    assert not any(b"k" in node.owner.registers.maps[0] for node in stage.nodes)


def test_put_without_a_reachable_majority_is_refused_at_once() -> None:
    stage = Stage()
    for node in stage.nodes[1:3]:
        node.stop(0)
    stage.go(300)
    began = stage.now
    assert stage.put(0, b"x") is NoResult.NOT_DONE
    assert stage.now - began < 10


def test_reply_to_a_batch_has_a_result_for_each_operation() -> None:
    stage = Stage()
    ids = [stage.new_id() for _ in range(4)]
    keys = [b"a", b"b", b"a", b"a", b"b"]
    kinds = [Kind.ADD, Kind.PUT, Kind.ADD, Kind.PUT, Kind.GET]
    values = [b"2", b"x", b"3", b"y", None]
    conditions = [None, None, None, 0, None]
    asked = Operate(keys, [0] * 5, kinds, values, conditions, [0] * 5, [*ids, b""])
    replies: list[Any] = []
    stage.ask(
        stage.caller, stage.nodes[0].node, asked, lambda *end: replies.append(end[2]), 900, 900
    )
    stage.go()
    (done,) = replies
    assert done.outcomes == [
        Outcome.DONE,
        Outcome.DONE,
        Outcome.DONE,
        Outcome.REFUSED,
        Outcome.DONE,
    ]
    assert done.versions == [1, 1, 2, 2, 1]
    assert done.values == [b"2", None, b"5", b"5", b"x"]
    assert done.failures == ()


def test_every_paxos_safety_rule_has_a_test_scenario() -> None:
    assert SCENARIOS.keys() == BREAKS.keys()


def test_key_is_unavailable_after_a_majority_of_disks_is_lost_until_accept_loss_is_called() -> None:
    stage = Stage()
    stage.put(0, b"kept")
    stage.lose_disk(0, 1)
    stage.go(LONG)
    assert isinstance(stage.get(2), NoResult)
    for number in (0, 1):
        assert stage.nodes[number].owner.accept_loss(range(1)) == {0}
    stage.go(LONG)
    assert stage.get(0) == stage.get(1) == stage.get(2) == b"kept"
    assert stage.put(1, b"more") == Outcome.DONE


def test_forced_recovery_from_data_loss_waits_for_an_unreachable_owner_that_may_have_the_data() -> (
    None
):
    stage = Stage()
    stage.put(0, b"kept")
    stage.lose_disk(0, 1)
    stage.only(0, 1)
    for number in (0, 1):
        stage.nodes[number].owner.accept_loss(range(1))
    stage.go(LONG)
    assert isinstance(stage.get(0), NoResult)
    stage.only()
    stage.go(LONG)
    assert stage.get(0) == b"kept"


def test_node_that_lost_its_disk_recovers_its_paxos_state_even_from_slow_peers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stage = Stage()
    stage.put(0, b"kept")

    def carry(source: Any, target: Any, what: Any, *args: Any) -> None:
        is_slow = any(isinstance(one, RecoverRegisters | RecoveredRegisters) for one in args)
        stage.schedule(800 if is_slow else 0.5, target, None, what, args)

    monkeypatch.setattr(stage, "carry", carry)
    monkeypatch.setattr(stage, "ask", partial(World.ask, stage, wait=5000))
    stage.lose_disk(0)
    stage.go(20_000)
    assert stage.nodes[0].owner.acceptor.votes_for(0)


def test_requests_fail_at_once_if_a_majority_of_owners_lost_their_paxos_state() -> None:
    stage = Stage()
    stage.put(0, b"kept")
    stage.lose_disk(0, 1)
    stage.go(LONG)
    before = stage.now
    assert stage.get(0) is stage.put(2, b"more") is NoResult.NOT_DONE
    assert stage.now - before < 50
