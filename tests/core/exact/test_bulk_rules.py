"""Minimal scenarios for the rules of bulk rounds. Each one fails if its rule is disabled.

A scenario fails if its history is not linearizable, or if it returns False.
"""

from dataclasses import replace
from typing import Any

import pytest

from dynamo_ray.core.exact import gc
from dynamo_ray.core.exact.acceptor import RESERVED_BALLOTS
from dynamo_ray.core.exact.ballots import (
    NO_NODE_ID,
    ballot_counter,
    initial_acceptor_ids,
    make_ballot,
)
from dynamo_ray.core.exact.content import MAX_AHEAD_MS, NO_ID, TIME
from dynamo_ray.core.exact.metadata import Watermark
from dynamo_ray.core.messages.exact import Kind, Outcome
from dynamo_ray.core.messages.messages import Code
from dynamo_ray.core.messages.paxos import Accept, SetCutoff
from dynamo_ray.core.versions.expiry import KEEP_TTL
from dynamo_ray.sim.checkers.linearizable import NoResult
from tests.core.exact.breaks import BULK_BREAKS
from tests.core.exact.stage import BulkStage, is_accept, is_last_page
from tests.core.exact.test_compaction import (
    LONG_MS,
    RETENTION_MS,
    compact_now,
    compact_without_n2,
    cutoffs,
    holders,
)

SCENARIOS: dict[str, tuple[Any, int]] = {}
HIGH = 10_000  # a ballot counter that no scenario reaches by itself
UNRESERVED = 3 * RESERVED_BALLOTS


def scenario(*rules: str, n: int = 3) -> Any:
    """Return a decorator that registers a function as the scenario for these rules."""

    def enter(how: Any) -> Any:
        SCENARIOS.update(dict.fromkeys(rules, (how, n)))
        return how

    return enter


def count_from(s: BulkStage, by: int, counter: int) -> None:
    """Make `counter` that of the next ballot of node `by`."""
    s.nodes[by].owner.proposer._number = counter - 1


def delayed_put(s: BulkStage, to: int, condition: int | None = 0) -> None:
    """Run a put at n0 that reaches only node `to`, and its accept only at `s.release()`."""
    s.only(0, to)
    s.holds = is_accept
    s.put(0, b"late", condition)
    s.go()
    s.holds = lambda *_: False


def roll_back(s: BulkStage) -> None:
    """Let the slow disk of n0 fail once, which undoes that node's unsynced votes."""
    node, s.slow_disks = s.nodes[0], set()
    node.log.clear()
    node.is_syncing = False
    node.do(node.owner.on_failed(cut_back=True))


def close(s: BulkStage, *numbers: int) -> None:
    """Let only these nodes refuse to vote, as at the end of a transfer."""
    for number, node in enumerate(s.nodes):
        node.owner.acceptor.closed = frozenset({0} if number in numbers else ())


def takes_one_round_trip(s: BulkStage) -> bool:
    s.sent.clear()
    return s.put(0, b"quick") is Outcome.DONE and set(map(type, s.sent)) <= {Accept}


# ---- what an owner accepts


@scenario("a base below the accepted ballot is refused", "a refusal is no vote")
def proposer_has_missed_a_write(s: BulkStage) -> None:
    s.only(1, 2)
    s.put(1, b"x")
    s.only()
    count_from(s, 0, HIGH)
    s.put(0, b"second", 0)


@scenario("a prepared ballot below a promise is refused")
def another_proposer_has_written_since(s: BulkStage) -> None:
    s.put(0, b"old")
    s.only(1, 2)
    s.put(1, b"x")
    s.only()
    s.put(0, b"second", 1)


@scenario("an owner promises the following ballot")
def ballot_between_two_writes(s: BulkStage) -> None:
    count_from(s, 0, HIGH)
    count_from(s, 1, HIGH)
    another_proposer_has_written_since(s)


@scenario("a conditional ballot is promised only once")
def ballot_is_repeated_after_a_restart(s: BulkStage) -> None:
    s.slow_disks, s.holds = {0}, is_accept
    count_from(s, 0, UNRESERVED)
    s.put(0, b"late")
    counter = ballot_counter(s.sent[-1].ballots[0])
    s.slow_disks, s.holds = set(), lambda *_: False
    s.lose_power(0)
    count_from(s, 0, UNRESERVED - HIGH)
    s.send(0, b"reserves the ballot")
    s.go()
    count_from(s, 0, counter)
    s.only(0, 1)
    s.put(0, b"x")
    s.release()
    s.only(1, 2)
    s.get(2)
    s.get(1)


@scenario("a base below the cutoff is refused")
def proposer_has_missed_a_compaction(s: BulkStage) -> None:
    compact_without_n2(s)
    acceptor = s.nodes[1].owner.acceptor  # its GC watermark would refuse that base too
    meta = acceptor.meta(0)
    acceptor.store(0, meta._replace(watermark=meta.watermark._replace(promised=b"")))
    s.only(1, 2)
    count_from(s, 2, HIGH)
    s.put(2, b"x", 1)


def remove_without_n0(s: BulkStage) -> None:
    """Write and remove the key so that only the GC watermarks of n1 and n2 remember it."""
    s.only(1, 2)
    s.do(1, Kind.ADD, b"1")
    s.do(1, Kind.DELETE)
    s.go(2 * RETENTION_MS)
    compact_now(s, by=1, without=0)
    assert holders(s) == []
    s.holds = lambda source, target, message: (
        target is s.nodes[0] and isinstance(message, SetCutoff)
    )
    s.only()
    s.go(2 * LONG_MS)
    assert holders(s) == cutoffs(s) == []
    assert s.nodes[0].owner.acceptor.meta(0).watermark == Watermark()
    count_from(s, 0, HIGH)


def set_metadata(s: BulkStage, **fields: Any) -> None:
    """Give n0 the metadata that the removal of other keys could have left."""
    acceptor = s.nodes[0].owner.acceptor
    acceptor.store(0, acceptor.meta(0)._replace(**fields))


@scenario("a new key's version exceeds the GC watermark")
def version_of_a_removed_key(s: BulkStage) -> None:
    remove_without_n0(s)
    set_metadata(s, watermark=Watermark(b"", s.ids[-1], 1))
    s.put(0, b"x")


@scenario("a new key refuses the ids below the GC watermark")
def duplicate_write_of_a_removed_key(s: BulkStage) -> None:
    remove_without_n0(s)
    set_metadata(s, watermark=Watermark(b"", NO_ID, 2))
    s.do(0, Kind.ADD, b"1", id_=s.ids[0])
    s.get(0)


@scenario("a key whose base is a cutoff counts as new")
def proposer_has_a_cutoff_but_no_watermark(s: BulkStage) -> None:
    remove_without_n0(s)
    set_metadata(s, cutoff=make_ballot(initial_acceptor_ids(3), HIGH - 1, NO_NODE_ID))
    s.put(0, b"x")


@scenario("an owner that may not vote refuses")
def write_after_the_last_page_of_a_transfer(s: BulkStage) -> None:
    s.holds = is_last_page
    s.move(0, to=3, by=0)
    while not s.held:
        s.go(1)
    s.only(0, 1)
    s.put(1, b"x")
    s.only(0, 3)
    s.release()
    s.go(LONG_MS)
    s.only(3, 2)
    s.get(3)


@scenario("an owner with other acceptor ids refuses")
def replaced_owner_writes(s: BulkStage) -> None:
    s.only(3, 1, 2)
    s.replace(0, 3)
    s.go(LONG_MS)
    s.only(0, 2)
    s.put(0, b"x")
    s.only(3, 1)
    s.get(3)


@scenario("an owner times a TTL from its accept")
def client_clock_is_behind(s: BulkStage) -> bool:
    s.do(0, Kind.SET, b"x", ttl_ms=1000, id_=TIME.pack(s.wall_ms - 5000) + bytes(8))
    value = s.get(0)
    s.history.clear()  # the checker does not know Redis' operations
    return value == b"x"


@scenario("a corrupt request is refused")
def truncated_content(s: BulkStage) -> bool:
    delayed_put(s, to=1)
    accept = replace(s.sent[0], contents=[s.sent[0].contents[0][:-10]])
    s.ask(s.caller, s.nodes[1].node, accept, lambda *_: None)
    s.go(5)
    return 1 not in holders(s)


@scenario("the reply waits for the fsync")
def other_owners_lose_power(s: BulkStage) -> None:
    s.slow_disks = {1, 2}
    s.put(0, b"x")
    s.slow_disks = set()
    s.lose_power(1, 2)
    s.only(1, 2)
    s.get(1)


# ---- which ballot a proposer uses


def overtake_delayed_put(s: BulkStage) -> None:
    """Write at n2 and n0, then let the delayed put reach n1, and read there."""
    s.only(0, 2)
    assert s.put(2, b"x") is Outcome.DONE
    s.release()
    s.only(1, 2)
    s.get(1)


@scenario("the proposer promises a conditional ballot", "no ballot below a promise is accepted")
def lower_ballot_overtakes(s: BulkStage) -> None:
    count_from(s, 0, HIGH)
    delayed_put(s, to=1)
    overtake_delayed_put(s)


@scenario("a conditional ballot is reserved")
def lower_ballot_overtakes_after_a_restart(s: BulkStage) -> None:
    count_from(s, 0, UNRESERVED)
    delayed_put(s, to=1)
    s.slow_disks = set()
    s.lose_power(0)
    overtake_delayed_put(s)


@scenario("the reservation is fsynced")
def reservation_is_lost(s: BulkStage) -> None:
    s.only(0)
    s.slow_disks = {0}
    count_from(s, 0, UNRESERVED - HIGH)
    s.send(0, b"reserves the ballot")
    s.go(5)
    lower_ballot_overtakes_after_a_restart(s)


@scenario("the base is fsynced")
def base_is_rolled_back(s: BulkStage) -> None:
    s.slow_disks = {0}
    s.put(2, b"old")
    count_from(s, 0, HIGH)
    delayed_put(s, to=1, condition=1)
    roll_back(s)
    overtake_delayed_put(s)


@scenario("a conditional ballot exceeds the proposer's promise")
def ballot_below_its_base(s: BulkStage) -> None:
    s.only(0, 2)
    count_from(s, 2, HIGH)
    s.put(2, b"old")
    s.only(0, 1)
    s.put(0, b"x")
    s.only(1, 2)
    s.get(1)


@scenario("conditional ballots need a majority of at most two", n=5)
def two_of_five_have_missed_a_write(s: BulkStage) -> None:
    s.only(2, 3, 4)
    s.put(2, b"x")
    s.only(0, 1)
    count_from(s, 0, HIGH)
    s.put(0, b"second", 0)
    s.only(0, 1, 2)
    s.get(2)


@scenario("a prepared ballot is used once")
def two_writes_after_one_promise(s: BulkStage) -> None:
    s.put(0, b"old")
    s.go(5)
    s.slow_disks = {0}
    delayed_put(s, to=2, condition=1)
    roll_back(s)
    s.only(0, 1)
    s.put(0, b"x")
    s.release()
    s.only(1, 2)
    s.get(2)


@scenario("a prepared ballot needs the previous write")
def only_the_others_have_stored_a_write(s: BulkStage) -> None:
    s.slow_disks = {0}
    s.put(0, b"x")
    roll_back(s)
    s.put(0, b"second", 0)


@scenario("a prepared ballot needs the current acceptor ids")
def write_after_a_recovery(s: BulkStage) -> bool:
    s.put(0, b"old")
    s.lose_disk(2)
    s.go(LONG_MS)
    s.send(0, b"reserves new ballots")
    s.go()
    return takes_one_round_trip(s)


@scenario("an absent key's base is the cutoff", "an absent key starts from the GC watermark")
def write_after_a_compaction(s: BulkStage) -> bool:
    compact_without_n2(s)
    count_from(s, 0, HIGH)
    return takes_one_round_trip(s)


# ---- which writes get a round of their own


@scenario("a proposer that may not vote proposes nothing")
def source_of_a_transfer_writes(s: BulkStage) -> bool:
    close(s, 0)
    return s.put(0, b"x") is Outcome.DONE and Accept not in map(type, s.sent)


@scenario("a failed condition is not proposed", "a retry is not proposed")
def conditions_fail(s: BulkStage) -> None:
    s.put(0, b"x")
    s.put(0, b"second", 0)
    s.do(0, Kind.PUT, b"third", 0, again=True)


@scenario("an id from the future is not proposed")
def client_clock_is_days_ahead(s: BulkStage) -> bool:
    id_ = TIME.pack(s.wall_ms + 2 * MAX_AHEAD_MS) + bytes(8)
    return s.do(0, Kind.PUT, b"x", id_=id_)[0] is NoResult.NOT_DONE


@scenario("a repeated key is not proposed")
def request_repeats_a_key(s: BulkStage) -> bool:
    s.send(0, b"a")
    s.go()
    replies = s.send(0, b"a", b"b", b"a")
    s.go()
    return replies[0].values == [b"2", b"1", b"3"]


@scenario("a key in a bulk round is not proposed", "queued operations follow a round")
def two_requests_at_once(s: BulkStage) -> bool:
    first, second = s.send(0, b"a"), s.send(0, b"a")
    s.go(3.9)  # enough for two round trips
    return [reply.values for reply in first + second] == [[b"1"], [b"2"]]


@scenario("a key in its own round is not proposed")
def request_during_a_prepare(s: BulkStage) -> bool:
    first, second = s.send(0, b"a", b"a"), s.send(0, b"a")
    s.go()
    return [reply.values for reply in first + second] == [[b"1", b"2"], [b"3"]]


def expire_except_at_n0(s: BulkStage) -> None:
    """Write a value whose TTL ends at n1 and n2 just as it begins at n0."""
    s.holds = lambda source, target, message: target is s.nodes[0]
    s.do(1, Kind.PUT, b"5", ttl_ms=300)
    s.go(300)
    s.release()
    count_from(s, 0, HIGH)


@scenario("a write that depends on an expiry asks other owners")
def addition_to_an_expired_value(s: BulkStage) -> bool:
    expire_except_at_n0(s)
    return s.do(0, Kind.ADD, b"1")[1] == b"1"


@scenario("a write that keeps a TTL asks other owners")
def new_value_for_an_expired_one(s: BulkStage) -> bool:
    expire_except_at_n0(s)
    s.do(0, Kind.SET, b"x", ttl_ms=KEEP_TTL)
    value = s.get(0)
    s.history.clear()  # the checker does not know Redis' operations
    return value == b"x"


@scenario("an estimated age expires nothing")
def proposer_overestimates_an_age(s: BulkStage) -> None:
    s.do(0, Kind.PUT, b"x", ttl_ms=5000)
    node = s.nodes[0]
    node.owner.acceptor.timers.start_ttl((0, b"k"), (s.ids[0], node.now_ms - 6000, True))
    s.put(0, b"second", 0)


def expire_unnoticed(s: BulkStage) -> None:
    """Disable garbage collection, write a value, and wait until it has expired."""
    for node in s.nodes:
        node.owner._remover.remove = lambda *_: []
    s.do(0, Kind.PUT, b"x", ttl_ms=100)
    s.go(200)
    s.sent.clear()


@scenario("a get of a live value is not proposed")
def get_of_a_live_value(s: BulkStage) -> bool:
    s.put(0, b"x")
    s.sent.clear()
    return s.get(0) == b"x" and Accept not in map(type, s.sent)


@scenario("a get commits an expiry in one round trip")
def get_of_an_expired_value(s: BulkStage) -> bool:
    expire_unnoticed(s)
    return s.get(0) is None and set(map(type, s.sent)) == {Accept}


@scenario("a failed get is never of unknown outcome")
def get_of_an_expired_value_without_a_majority(s: BulkStage) -> bool:
    expire_unnoticed(s)
    s.only(0)
    replies = s.send(0, b"k", value=None, kind=Kind.GET)
    s.go(10_000)
    return replies[0].failures[0].code == Code.UNAVAILABLE


@scenario("a round has a size limit")
def large_values(s: BulkStage) -> bool:
    replies = s.send(0, b"a", b"b", b"c", value=bytes(6000), kind=Kind.PUT)
    s.go()
    return replies[0].versions == [1, 1, 1] and max(len(one.keys) for one in s.sent) == 2


# ---- how a round ends


@scenario("the proposer is not the first to accept a conditional ballot")
def outdated_proposer_is_cut_off(s: BulkStage) -> None:
    s.only(1, 2)
    s.put(1, b"x")
    count_from(s, 0, HIGH)
    s.only(0)
    s.put(0, b"second", 0)
    s.only(0, 1)
    s.get(1)


@scenario("a round needs a majority", n=4)
def half_of_the_owners_accept(s: BulkStage) -> bool:
    s.put(0, b"old")
    s.only(0, 1)
    return s.put(0, b"x") is NoResult.UNKNOWN


def read_after_the_deadline(s: BulkStage, *numbers: int) -> None:
    s.go()
    close(s)
    s.only(*numbers)
    s.get(numbers[0])


@scenario("a write that an owner may yet accept is unknown")
def one_owner_refuses_and_one_is_silent(s: BulkStage) -> None:
    close(s, 2)
    s.holds = lambda source, target, message: (source, target) == (s.nodes[1], s.nodes[0])
    s.put(0, b"x")
    read_after_the_deadline(s, 1, 2)


@scenario("a lost reply is no refusal")
def connection_breaks_after_the_accept(s: BulkStage) -> None:
    def hang_up() -> None:
        for call in list(s.nodes[0].calls):
            s.hang_up(s.nodes[0], call)

    s.schedule(10, None, None, hang_up, ())
    one_owner_refuses_and_one_is_silent(s)


@scenario("the proposer's own vote makes a write unknown")
def only_the_proposer_accepts(s: BulkStage) -> None:
    s.put(0, b"old")
    close(s, 1, 2)
    s.put(0, b"x")
    read_after_the_deadline(s, 0, 1)


@scenario("a write that all have refused is not applied")
def no_owner_accepts(s: BulkStage) -> bool:
    close(s, 1, 2)
    return s.put(0, b"x") is NoResult.NOT_DONE


@scenario("a change of owners ends a round")
def proposer_is_replaced(s: BulkStage) -> bool:
    s.holds = is_accept
    replies = s.send(0, b"a")
    s.go(5)
    s.replace(0, 3, tells=[0])
    s.go(5)
    return [reply.failures[0].code for reply in replies] == [Code.UNKNOWN]


@scenario("an outbid round does not wait for a silent owner")
def only_a_restarted_owner_answers(s: BulkStage) -> bool:
    s.lose_power(1)
    s.only(0, 1)
    began = s.now
    return s.put(0, b"x") is Outcome.DONE and s.now - began < 30


@scenario("a refused round does not wait for a silent owner")
def owner_refuses_until_it_has_its_votes(s: BulkStage) -> bool:
    s.only(0, 1)
    s.nodes[1].owner.acceptor.votes_for = lambda partition: False
    replies = s.send(0, b"a")
    s.go(20)
    del s.nodes[1].owner.acceptor.votes_for
    s.go(280)
    return [reply.outcomes for reply in replies if not reply.failures] == [[Outcome.DONE]]


@scenario("an outbid round of one key does not wait for a silent owner")
def only_a_restarted_owner_answers_a_retry(s: BulkStage) -> bool:
    s.lose_power(1)
    s.only(0, 1)
    began = s.now
    return s.do(0, Kind.PUT, b"x", again=True)[0] is Outcome.DONE and s.now - began < 30


@scenario("a slow round goes on while the missing owner is down")
def one_owner_is_down_and_one_is_slow(s: BulkStage) -> bool:
    s.nodes[2].stop(0)
    s.go()
    s.holds = is_accept
    replies = s.send(0, b"a")
    s.go(350)
    s.release()
    return replies[0].values == [b"1"] and len(s.sent) == 1


@scenario("a late refusal raises the next ballot")
def restarted_owner_votes_again(s: BulkStage) -> bool:
    s.lose_power(2)
    s.send(0, b"a")
    s.go()
    s.put(0, b"x")
    return 2 in holders(s)


@scenario("a request is begun once", n=1)
def only_owner_refuses_its_prepared_ballot(s: BulkStage) -> bool:
    """The round begins without any I/O, because the refusal waits for an earlier fsync."""
    s.put(0, b"1")
    node, s.slow_disks = s.nodes[0], {0}
    rows = node.owner.acceptor.promise_for_all(
        0, make_ballot(initial_acceptor_ids(1), HIGH, node.node)
    )
    node.do([node.owner.registers.put(rows)])
    s.send(0, b"k")
    s.go(5)
    replies, s.slow_disks = [], set()
    s.answer = lambda node, to, reply: replies.append(reply.values)
    node.sync(node.log[-1].position)
    s.go()
    return replies == [[b"2"]]


def passes(rule: str) -> bool:
    how, n = SCENARIOS[rule]
    stage = BulkStage(n)
    return how(stage) is not False and stage.judged() == ""


@pytest.mark.parametrize("rule", BULK_BREAKS)
def test_every_bug_injected_into_batched_paxos_is_detected(
    rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gc, "ID_RETENTION_MS", RETENTION_MS)
    assert passes(rule)
    BULK_BREAKS[rule](monkeypatch)
    assert not passes(rule)


@pytest.mark.parametrize("n", [2, 3, 4, 5])
def test_paxos_write_takes_one_round_trip_if_the_key_exists_or_there_are_at_most_3_replicas(
    n: int,
) -> None:
    stage = BulkStage(n)
    assert [takes_one_round_trip(stage) for _ in range(3)] == [n <= 3, True, True]
