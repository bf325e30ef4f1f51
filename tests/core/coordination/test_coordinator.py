"""Tests of the coordinator state machine: each request is answered once and then cleaned up."""

from dataclasses import replace
from typing import Any

import pytest

from dynamo_ray.core.coordination.coordinator import Coordinator, ToNode
from dynamo_ray.core.coordination.hedging import BURST
from dynamo_ray.core.coordination.rerouting import TRIES
from dynamo_ray.core.lateness import FIRST_LATE_S, FIRST_SLOW_S, MAX_KEYS
from dynamo_ray.core.membership.ring import Ring, claim, partition_of
from dynamo_ray.core.messages.effects import ExchangeViews
from dynamo_ray.core.messages.messages import (
    ClientGet,
    Code,
    Fetch,
    Fetched,
    GetDone,
    Merge,
    Merged,
    Mint,
    Minted,
    PutDone,
    Refused,
)
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.settings import Limits, Times
from dynamo_ray.core.versions.version import clock_of, decode
from tests.core.coordination.coordinators import (
    GET,
    HELD,
    MINTED,
    OWNERS,
    PARTITION,
    WALL,
    ask,
    coordinator,
    never_heard,
    reply,
    ring_with,
    to_client,
)
from tests.core.coordination.routes import KEYS, ROUTING, keys_of_different_routes, put_of
from tests.core.histories import dot, state, version

STRICT = RequestOptions(0, True)


def test_put_is_answered_once_a_quorum_has_stored_it() -> None:
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]))
    assert mint.node == OWNERS[0] and isinstance(mint.message, Mint)
    second, third = reply(at, mint, MINTED)
    assert [second.node, third.node] == list(OWNERS[1:])
    (done,) = to_client(reply(at, third, Merged()))
    assert done == PutDone([KEYS.token(b"k", clock_of(HELD))])
    assert at.in_flight == 1
    assert reply(at, second, Merged()) == []
    assert at.in_flight == 0


def test_get_is_answered_at_quorum_and_then_repairs_stale_owner() -> None:
    at = coordinator()
    first, second, third = ask(at, GET)
    assert isinstance(first.message, Fetch)
    reply(at, first, Fetched([None]))
    (done,) = to_client(reply(at, second, Fetched([HELD])))
    assert isinstance(done, GetDone) and decode(done.states[0]).versions == decode(HELD).versions
    (repair,) = reply(at, third, Fetched([HELD]))
    assert repair.node == OWNERS[0] and isinstance(repair.message, Merge)
    assert at.in_flight == 0
    assert reply(at, repair, Merged()) == [] and at.late_replies == 1


def test_put_of_keys_with_different_owners_gets_one_joint_reply() -> None:
    at = coordinator()
    x, y = keys_of_different_routes(2)
    calls = ask(at, put_of(keys=[x, y], w=1))
    assert len({call.call for call in calls}) == 2 and at.in_flight == 2
    assert to_client(reply(at, calls[0], MINTED)) == []
    (done,) = to_client(reply(at, calls[1], MINTED))
    assert [context is not None for context in done.contexts] == [True, True]


def test_invalid_key_of_a_batch_fails_alone() -> None:
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"", b"k"], w=1))
    (done,) = to_client(reply(at, mint, MINTED))
    assert [f.code for f in done.failures] == [Code.KEY_SIZE]
    assert done.contexts[0] is None and done.contexts[1] is not None


def test_request_without_valid_keys_is_answered_at_once() -> None:
    (done,) = to_client(ask(coordinator(), put_of(keys=[b""])))
    assert [f.code for f in done.failures] == [Code.KEY_SIZE]
    assert to_client(ask(coordinator(), ClientGet([]))) == [GetDone([], [])]


def test_request_over_limits_is_refused_at_once() -> None:
    at = coordinator(limits=Limits(in_flight=1, batch_keys=2))
    assert to_client(ask(at, put_of(keys=[b"k"] * 3)))[0].code == Code.BAD_REQUEST
    assert to_client(ask(at, GET)) == []
    assert to_client(ask(at, GET))[0].code == Code.OVERLOADED
    assert to_client(ask(at, "nonsense"))[0].code == Code.BAD_REQUEST


def test_answered_put_does_not_count_toward_the_in_flight_limit() -> None:
    """Otherwise, puts that wait for one hung node would cause new requests to be refused."""
    at = coordinator(limits=Limits(in_flight=1))
    for _ in range(3):
        (mint,) = ask(at, put_of(keys=[b"k"]))
        assert ask(at, GET)[0].message.code == Code.OVERLOADED
        _, third = reply(at, mint, MINTED)
        assert to_client(reply(at, third, Merged()))
    assert at.in_flight == 3


def test_put_that_no_node_answered_has_unknown_outcome_at_its_deadline() -> None:
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]), timeout_s=0.5)
    assert at.on_tick(0.4, WALL) == []
    (done,) = to_client(at.on_tick(0.5, WALL))
    assert done.failures[0].code == Code.UNKNOWN
    assert at.in_flight == 0
    assert reply(at, mint, MINTED) == [] and at.late_replies == 1


def test_expired_put_is_refused_without_being_started() -> None:
    """The put was queued while the coordinator was paused, and its client has moved on."""
    at = coordinator()
    for expires in (0.0, 4.9, 5.0):
        (answer,) = to_client(at.on_request("client", put_of(keys=[b"k"]), expires, 5.0, WALL))
        assert answer.code == Code.EXPIRED
    assert at.in_flight == 0


def test_client_timeout_is_capped_at_the_configured_maximum() -> None:
    at = coordinator(times=Times(timeout_max_s=3.0))
    *_, last = ask(at, GET, timeout_s=60.0)
    assert last.timeout_s == 3.0
    assert to_client(at.on_tick(3.0, WALL))


def test_replication_continues_for_a_grace_period_after_the_client_timeout() -> None:
    """A short client timeout does not shorten the time allowed for the remaining copies."""
    at = coordinator(times=Times(linger_s=2.0))
    (mint,) = ask(at, put_of(keys=[b"k"]), timeout_s=0.05)
    second, third = reply(at, mint, MINTED, now=0.01)
    assert to_client(reply(at, second, Merged(), now=0.02))
    assert at.on_tick(0.06, WALL) == [] and at.in_flight == 1
    (stand_in,) = at.on_failure(third.call, True, 1.0, WALL)
    assert stand_in.message.hint_for == third.node
    at.on_tick(2.02, WALL)
    assert at.in_flight == 0


def test_get_repairs_a_stale_owner_once_it_stops_waiting_for_late_replies() -> None:
    at = coordinator()
    first, second, _ = ask(at, GET)
    reply(at, first, Fetched([None]))
    reply(at, second, Fetched([HELD]))
    (repair,) = at.on_tick(3.0, WALL)
    assert repair.node == first.node and at.in_flight == 0


def test_coordinator_sends_no_copies_or_read_repairs_for_requests_that_expired_long_ago() -> None:
    """A very late copy could revive a key whose tombstone was reaped (rule joint-removal)."""
    at = coordinator(times=Times(linger_s=2.0))
    first, second, _ = ask(at, GET)
    reply(at, first, Fetched([None]))
    reply(at, second, Fetched([HELD]))
    assert at.on_tick(5.0, WALL) == [] and at.in_flight == 0
    (mint,) = ask(at, put_of(keys=[b"k"]), now=10.0)
    assert len(reply(at, mint, MINTED, now=10.9)) == 2
    (mint,) = ask(at, put_of(keys=[b"k"]), now=20.0)
    assert reply(at, mint, MINTED, now=10_000.0) == []


def test_hinted_write_gets_only_the_time_that_remains_for_replicating_the_put() -> None:
    at = coordinator(times=Times(linger_s=2.0))
    (mint,) = ask(at, put_of(keys=[b"k"]))
    second, third = reply(at, mint, MINTED)
    assert to_client(reply(at, second, Merged(), now=0.9))
    (stand_in,) = at.on_failure(third.call, True, 2.8, WALL)
    assert 0 < stand_in.timeout_s <= 1.0 + 2 * 2.0 - 2.8


def test_timed_out_put_keeps_replicating_until_its_grace_period_ends() -> None:
    at = coordinator(times=Times(linger_s=2.0))
    (mint,) = ask(at, put_of(keys=[b"k"]))
    second, _ = reply(at, mint, MINTED)
    (done,) = to_client(at.on_tick(1.0, WALL))
    assert done.failures[0].code == Code.UNKNOWN
    assert at.in_flight == 1
    assert reply(at, second, Merged(), now=1.5) == []
    at.on_tick(3.0, WALL)
    assert at.in_flight == 0


def test_put_skips_owners_that_became_suspected_since_it_began() -> None:
    """Such an owner is not reported as suspected again, so the put would time out there."""
    first, second, third = OWNERS
    for before, now in ((frozenset(), {first, second}), (frozenset({second}), {first})):
        at = coordinator()
        ask(at, put_of(keys=[b"k"]))
        at.on_suspected(before, before, 0.05, WALL)
        (mint,) = at.on_suspected(before | now, frozenset(now), 0.2, WALL)
        assert mint.node == third


def test_copies_go_to_fallback_replicas_if_owners_became_suspected() -> None:
    _, second, third = OWNERS
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]))
    gone = frozenset({second, third})
    assert at.on_suspected(gone, gone, 0.05, WALL) == []
    copies = reply(at, mint, MINTED)
    assert {copy.node for copy in copies}.isdisjoint(gone)
    assert {copy.message.hint_for for copy in copies} == gone


def test_put_replicates_to_suspected_owners_once_they_recover_if_there_is_no_fallback() -> None:
    """Both other owners are suspected briefly, as happens on a busy machine."""
    owners = frozenset(OWNERS)
    ring = claim([member for member in ROUTING.ring.members if member.node in owners], 16)
    at = Coordinator(replace(ROUTING, ring=ring))
    (mint,) = ask(at, put_of(keys=[b"k"]))
    gone = owners - {mint.node}
    at.on_suspected(gone, gone, 0.05, WALL)
    assert reply(at, mint, MINTED) == []
    assert at.on_tick(0.2, WALL) == []
    at.on_suspected(frozenset(), frozenset(), 0.25, WALL)
    copies = at.on_tick(0.3, WALL)
    assert {copy.node for copy in copies} == gone
    (done,) = to_client(reply(at, copies[0], Merged(), 0.4))
    assert not done.failures


def test_put_moves_to_the_next_owner_if_the_first_is_suspected() -> None:
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]))
    gone = frozenset({OWNERS[0]})
    (again,) = at.on_suspected(gone, gone, 0.2, WALL)
    assert again.node == OWNERS[1] and again.message.put_ids == mint.message.put_ids
    assert at.on_suspected(gone, frozenset(), 0.2, WALL) == []
    (other,) = ask(at, put_of(keys=[b"k"]))
    assert other.node == OWNERS[1]
    merges = reply(at, mint, MINTED)  # a late answer is still used
    assert len(merges) == 3, "the minter also learns of the possible second mint"


LATE_S = FIRST_LATE_S + 0.002


def test_owner_that_drops_a_put_before_it_is_hedged_is_asked_again_with_all_remaining_time() -> (
    None
):
    """Another minter would enlarge the key's clock."""
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]))
    assert mint.timeout_s == pytest.approx(FIRST_LATE_S, abs=0.001)
    (again,) = reply(at, mint, Refused(Code.EXPIRED))
    assert (again.node, again.message, again.timeout_s) == (mint.node, mint.message, 0.9)
    (second,) = reply(at, again, Refused(Code.EXPIRED))
    assert second.node == OWNERS[1] and second.timeout_s < 0.5
    (third,) = reply(at, second, Refused(Code.NOT_READY))
    assert 0.3 < third.timeout_s < 0.6, "the last owner drops it only once a stand-in would mint"


def test_slow_write_is_hedged_at_the_next_owner_which_puts_prefer_after_a_second_one() -> None:
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]))
    assert at.on_wake(mint.timeout_s - 0.001, WALL, never_heard) == []
    (again,) = at.on_wake(LATE_S, WALL, lambda node: 0.0)  # pings do not excuse a slow disk
    assert again.node == OWNERS[1] and again.message.put_ids == mint.message.put_ids
    assert again.message.again and not mint.message.again
    assert reply(at, mint, Refused(Code.EXPIRED), now=LATE_S) == []
    merges = reply(at, again, MINTED, now=LATE_S)
    assert {merge.node for merge in merges} == {OWNERS[0], OWNERS[2]}
    for merge in merges:
        reply(at, merge, Merged(), now=LATE_S)
    (other,) = ask(at, put_of(keys=[b"k"]), now=LATE_S)
    assert other.node == OWNERS[0]
    now = at.wakes_at() + 0.002
    assert len(at.on_wake(now, WALL, never_heard)) == 1
    reply(at, other, Refused(Code.EXPIRED), now=now)
    assert [one.node for one in ask(at, put_of(keys=[b"k"]), now=now)] == [OWNERS[1]]
    at.on_tick(now + FIRST_SLOW_S + 0.001, WALL)
    (other,) = ask(at, put_of(keys=[b"k"]), now=1.0)
    assert other.node == OWNERS[0]


def test_number_of_hedged_writes_is_limited() -> None:
    at = coordinator()
    for _ in range(BURST + 20):
        ask(at, put_of(keys=[b"k"]))
    hedges = []
    while at.wakes_at() < 0.9:
        hedges += at.on_wake(at.wakes_at(), WALL, never_heard)
    assert len(hedges) == BURST


def test_owners_drop_only_overdue_puts_once_dropped_ones_have_used_up_the_budget() -> None:
    at = coordinator()
    for _ in range(BURST):
        (mint,) = ask(at, put_of(keys=[b"k"]))
        assert mint.timeout_s < 0.3
        (again,) = reply(at, mint, Refused(Code.EXPIRED), now=0.0)
        for merge in reply(at, again, MINTED, now=0.0):
            reply(at, merge, Merged(), now=0.0)
    (mint,) = ask(at, put_of(keys=[b"k"]))
    assert 0.3 < mint.timeout_s < 0.5


def test_large_batch_of_puts_is_neither_hedged_nor_dropped_before_it_is_overdue() -> None:
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"] * (MAX_KEYS + 1)))
    assert 0.3 < mint.timeout_s < 0.5
    assert at.wakes_at() is None


def test_reply_of_the_wrong_type_counts_as_a_failure() -> None:
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]))
    (again,) = reply(at, mint, Fetched([None]))
    assert isinstance(again.message, Mint)
    (third,) = reply(at, again, Refused(Code.UNKNOWN))
    calls = [third]
    while isinstance(calls[-1], ToNode):
        calls += reply(at, calls[-1], Refused(Code.READ_ONLY))
    assert calls[-1].message.failures[0].code == Code.UNKNOWN


def test_put_that_could_not_be_sent_to_any_node_is_unavailable() -> None:
    at = coordinator()
    (call,) = ask(at, put_of(keys=[b"k"]))
    while isinstance(call, ToNode):
        (call,) = at.on_failure(call.call, False, 0.1, WALL)
    assert call.message.failures[0].code == Code.UNAVAILABLE
    assert at.in_flight == 0


def test_reply_to_an_unknown_call_is_ignored() -> None:
    at = coordinator()
    assert at.on_reply(99, Merged(), 0.0, WALL) == [] == at.on_failure(99, True, 0.0, WALL)
    assert at.late_replies == 1


# Ring changes (rule same-ring).

SPARES = ROUTING.ring.preference(PARTITION)[3:]
OTHER = Refused(Code.OTHER_EPOCH)


GIVEN = ring_with(SPARES[0], *OWNERS[1:])
"""The first owner's slot has gone to the first spare."""
TWIN = next(
    key
    for key in (b"%d" % i for i in range(1000))
    if (p := partition_of(key, 16)) != PARTITION and ROUTING.ring.owners(p) == OWNERS
)
"""A key of the same owners in another partition."""


def exchanged(at: Coordinator, node: bytes, ring: Ring = GIVEN) -> list[Any]:
    """Finish a view exchange with `node` that gives the coordinator `ring`. Return the effects."""
    at.on_ring(ring, 0.1, WALL)
    return at.on_exchanged(node, 0.1, WALL)


def test_request_to_a_node_carries_the_current_ring_epoch_of_the_keys_partition() -> None:
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]))
    assert mint.epoch == ROUTING.ring.epoch_of(PARTITION)
    assert {call.epoch for call in ask(at, GET)} == {mint.epoch}
    at.on_ring(GIVEN, 0.1, WALL)
    (mint,) = ask(at, put_of(keys=[b"k"]))
    assert (mint.node, mint.epoch) == (SPARES[0], GIVEN.epoch_of(PARTITION))


def put_whose_stand_ins_become_owners(at: Coordinator, last: bytes = OWNERS[0]) -> list[Any]:
    """Return a put's effects after two owners have left, and all its copies were refused."""
    (mint,) = ask(at, put_of(keys=[b"k"]))
    at.on_suspected(frozenset(OWNERS[1:]), frozenset(OWNERS[1:]), 0.1, WALL)
    out = reply(at, mint, MINTED)
    while isinstance(out[0].message, Merge):
        reply(at, copy := out.pop(0), OTHER)
        out += exchanged(at, copy.node, ring_with(*SPARES[:2], last))
    return out


def test_put_whose_stand_ins_have_become_owners_restarts_as_a_retry() -> None:
    at = coordinator()
    (again,) = put_whose_stand_ins_become_owners(at)
    assert isinstance(again.message, Mint) and again.message.again
    assert again.node == OWNERS[0], "another owner would make a second version"
    copies = {call.node: call for call in reply(at, again, MINTED)}
    (done,) = to_client(reply(at, copies[SPARES[0]], Merged()))
    assert not done.failures


def test_put_does_not_restart_if_its_minter_is_no_longer_an_owner() -> None:
    (done,) = to_client(put_whose_stand_ins_become_owners(coordinator(), SPARES[2]))
    assert [failure.code for failure in done.failures] == [Code.UNKNOWN]


def rerouted_mint(at: Coordinator, put: Any) -> ToNode:
    """Return the mint of `put` at the node that has taken the first owner's place."""
    (mint,) = ask(at, put)
    reply(at, mint, OTHER)
    (mint,) = exchanged(at, OWNERS[0])
    assert mint.node == SPARES[0]
    return mint


@pytest.mark.parametrize("first", [SPARES[2], OWNERS[0]], ids=["new owner", "former owner"])
def test_rerouted_put_restarts_at_the_node_that_has_minted_it(first: bytes) -> None:
    at = coordinator()
    mint = rerouted_mint(at, put_of(keys=[b"k"], w=3))
    at.on_suspected(frozenset(OWNERS[1:]), frozenset(OWNERS[1:]), 0.1, WALL)
    out = reply(at, mint, MINTED)
    while isinstance(out[0].message, Merge):
        reply(at, copy := out.pop(0), OTHER)
        out += exchanged(at, copy.node, ring_with(first, *SPARES[:2]))
    (again,) = out
    assert isinstance(again.message, Mint) and again.node == SPARES[0]


def test_key_that_a_rerouted_mint_refuses_is_retried_at_another_node() -> None:
    at = coordinator()
    mint = rerouted_mint(at, put_of(keys=[b"k", b"k"], w=1))
    partly = Minted([HELD, None], [clock_of(HELD), None], [0, Code.OVERLOADED])
    (again,) = [call for call in reply(at, mint, partly) if isinstance(call.message, Mint)]
    assert again.node in OWNERS[1:]


def test_put_that_its_minter_calls_unknown_does_not_restart() -> None:
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]))
    at.on_ring(ring_with(*OWNERS[:2], SPARES[0]), 0.1, WALL)
    (done,) = to_client(reply(at, mint, Minted([None], [None], [Code.UNKNOWN])))
    assert [failure.code for failure in done.failures] == [Code.UNKNOWN]


def test_restarted_put_that_reaches_no_node_stays_unknown() -> None:
    at = coordinator()
    (effect,) = put_whose_stand_ins_become_owners(at)
    while isinstance(effect, ToNode):
        (effect,) = at.on_failure(effect.call, False, 0.2, WALL)
    assert [failure.code for failure in effect.message.failures] == [Code.UNKNOWN]


def test_write_refused_for_an_outdated_ring_is_retried_at_the_current_owner() -> None:
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]))
    assert reply(at, mint, OTHER) == [ExchangeViews(OWNERS[0])]
    (again,) = exchanged(at, OWNERS[0])
    assert (again.node, again.epoch) == (SPARES[0], GIVEN.epoch_of(PARTITION))
    assert again.message == mint.message and again.call != mint.call
    second, third = reply(at, again, MINTED)
    assert {second.node, third.node} == set(OWNERS[1:])
    (done,) = to_client(reply(at, second, Merged()))
    assert isinstance(done, PutDone) and not done.failures


def test_get_counts_the_new_owner_toward_r_after_a_ring_change() -> None:
    at = coordinator()
    first, second, _ = ask(at, replace(GET, options=STRICT))
    assert reply(at, second, OTHER) == [ExchangeViews(OWNERS[1])]
    (again,) = exchanged(at, OWNERS[1], ring_with(OWNERS[0], SPARES[0], OWNERS[2]))
    assert again.node == SPARES[0]
    assert to_client(reply(at, again, Fetched([HELD], True))) == []
    (found,) = to_client(reply(at, first, Fetched([HELD], True)))
    assert isinstance(found, GetDone) and not found.failures


def without(node: bytes, replacement: bytes) -> Ring:
    """Return the test ring with `node` replaced by `replacement`."""
    slots = tuple(replacement if owner == node else owner for owner in ROUTING.ring.slots)
    members = tuple(member for member in ROUTING.ring.members if member.node != node)
    return replace(ROUTING.ring, slots=slots, members=members)


def test_put_awaiting_its_quorum_is_sent_to_the_new_replica_when_the_ring_changes() -> None:
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"], strict=True))
    second, _ = reply(at, mint, MINTED)
    (copy,) = at.on_ring(without(OWNERS[0], SPARES[0]), 0.1, WALL)
    assert copy.node == SPARES[0] and copy.message == second.message
    assert to_client(reply(at, second, Merged())) == []
    (done,) = to_client(reply(at, copy, Merged()))
    assert isinstance(done, PutDone) and not done.failures


def test_get_ignores_the_reply_of_a_replaced_owner_and_asks_the_new_owner() -> None:
    for held, replacements in ((Fetched([HELD], True), 1), (Refused(Code.NOT_READY), 0)):
        at = coordinator()
        first, *_ = ask(at, replace(GET, options=STRICT))
        ring = without(OWNERS[0], SPARES[0])
        assert at.on_ring(ring, 0.1, WALL) == []
        out = reply(at, first, held)
        assert len(out) == replacements and to_client(out) == []
        if replacements:
            assert out == [ExchangeViews(OWNERS[0])]
            (again,) = at.on_exchanged(OWNERS[0], 0.1, WALL)
            assert again.node == SPARES[0]


def test_batch_get_is_rerouted_per_key_if_its_partitions_move_at_different_times() -> None:
    """The partitions of the two keys move at different times while the get is in flight."""
    both = ring_with(SPARES[0], *OWNERS[1:], of=partition_of(TWIN, 16), ring=GIVEN)
    at = coordinator()
    first, second, _ = ask(at, replace(GET, keys=[TWIN, b"k"], options=STRICT))
    assert first.message.keys == [TWIN, b"k"]
    reply(at, first, OTHER)
    of_twin, of_k = exchanged(at, OWNERS[0])
    assert (of_twin.node, of_twin.message.keys) == (OWNERS[0], [TWIN])
    assert (of_k.node, of_k.message.keys) == (SPARES[0], [b"k"])
    assert reply(at, of_twin, OTHER) == [ExchangeViews(OWNERS[0])]
    (of_twin,) = exchanged(at, OWNERS[0], both)
    assert (of_twin.node, of_twin.message.keys) == (SPARES[0], [TWIN])
    assert reply(at, of_k, OTHER) == [ExchangeViews(SPARES[0])], (
        "the new owner has an outdated view"
    )
    (of_k,) = exchanged(at, SPARES[0], both)
    assert (of_k.node, of_k.epoch) == (SPARES[0], both.epoch_of(PARTITION))
    reply(at, of_k, Fetched([HELD]))
    assert to_client(reply(at, of_twin, Fetched([None]))) == []
    (found,) = to_client(reply(at, second, Fetched([None, HELD])))
    assert found.states == [None, HELD] and not found.failures and not found.degraded


def fork(at: Coordinator, **columns: Any) -> list[Any]:
    """Start a two-key put, move one key away from its minter, and return the resulting calls."""
    (mint,) = ask(at, put_of(keys=[TWIN, b"k"], **columns))
    assert (mint.node, mint.message.keys) == (OWNERS[0], [TWIN, b"k"])
    assert reply(at, mint, OTHER) == [ExchangeViews(OWNERS[0])]
    return exchanged(at, OWNERS[0])


def test_batch_put_is_split_if_its_keys_get_different_owners() -> None:
    at = coordinator()
    of_twin, of_k = fork(at)
    assert (of_twin.node, of_twin.message.keys) == (OWNERS[0], [TWIN])
    assert (of_k.node, of_k.message.keys) == (SPARES[0], [b"k"])
    assert of_k.epoch == GIVEN.epoch_of(PARTITION)
    (next_of_k,) = reply(at, of_k, Refused(Code.NOT_READY))
    assert (next_of_k.node, next_of_k.message.keys) == (OWNERS[1], [b"k"])
    assert next_of_k.message.put_ids == of_k.message.put_ids == [bytes([1]) * 16]
    _, twin_copy = reply(at, of_twin, MINTED)
    assert to_client(reply(at, twin_copy, Merged())) == []
    k_copy, _ = reply(at, next_of_k, MINTED)
    assert k_copy.node == SPARES[0]
    (done,) = to_client(reply(at, k_copy, Merged()))
    assert done == PutDone([KEYS.token(key, clock_of(HELD)) for key in (TWIN, b"k")])


def test_batch_put_is_split_if_retried_after_a_ring_change() -> None:
    """The ring changes during the first mint, which is then refused for an unrelated reason."""
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[TWIN, b"k"]))
    at.on_ring(GIVEN, 0.1, WALL)
    of_twin, of_k = reply(at, mint, Refused(Code.NOT_READY))
    assert (of_twin.node, of_k.node) == (OWNERS[0], SPARES[0])
    assert at.in_flight == 2


def test_possibly_applied_batch_put_keeps_its_unknown_outcome_if_a_ring_change_splits_it() -> None:
    at = coordinator(w=3)
    (mint,) = ask(at, put_of(keys=[TWIN, b"k"], strict=True))
    at.on_ring(GIVEN, 0.1, WALL)
    of_twin, of_k = at.on_failure(mint.call, True, 0.1, WALL)
    out: list[Any] = []
    for call in (of_twin, of_k):
        (second,) = reply(at, call, Refused(Code.NOT_READY))
        (third,) = reply(at, second, Refused(Code.NOT_READY))
        out = reply(at, third, Refused(Code.NOT_READY))
    (done,) = to_client(out)
    assert [failure.code for failure in done.failures] == [Code.UNKNOWN] * 2
    assert at.in_flight == 0


def test_put_in_progress_has_unknown_outcome_if_quorum_becomes_unreachable() -> None:
    at = coordinator(w=3)
    (mint,) = ask(at, put_of(keys=[TWIN, b"k"], strict=True))
    at.on_ring(GIVEN, 0.1, WALL)
    gone = frozenset(OWNERS[:2])
    (done,) = to_client(at.on_suspected(gone, gone, 0.2, WALL))
    assert [failure.code for failure in done.failures] == [Code.UNKNOWN] * 2
    assert at.on_failure(mint.call, True, 0.2, WALL) == []


def late_and_forked(at: Coordinator) -> tuple[Any, Any]:
    """Return both mints of a two-key put: one is slow, the other is refused after a transfer."""
    (first,) = ask(at, put_of(keys=[TWIN, b"k"]))
    (second,) = at.on_wake(LATE_S, WALL, never_heard)
    assert second.node == OWNERS[1]
    reply(at, second, OTHER)
    assert exchanged(at, OWNERS[1], ring_with(OWNERS[0], SPARES[0], OWNERS[2])) == []
    return first, second


def test_ring_change_does_not_split_a_batch_put_while_its_first_attempt_is_pending() -> None:
    at = coordinator()
    first, _ = late_and_forked(at)
    copies = reply(at, first, Minted([HELD] * 2, [clock_of(HELD)] * 2))
    assert {copy.node for copy in copies} >= {OWNERS[1], OWNERS[2]}
    assert at.in_flight == 1


def test_batch_put_is_split_among_the_new_owners_once_its_write_to_the_old_owner_fails() -> None:
    at = coordinator()
    first, _ = late_and_forked(at)
    of_twin, of_k = at.on_failure(first.call, True, 0.2, WALL)
    assert [call.message.keys for call in (of_twin, of_k)] == [[TWIN], [b"k"]]


def test_batch_put_that_every_owner_refused_is_split_and_retried_after_a_ring_change() -> None:
    """The remaining owner was skipped because the keys' owners differ.

    The split allows it again.
    """
    at = coordinator()
    (first,) = ask(at, put_of(keys=[TWIN, b"k"], strict=True))
    (second,) = at.on_wake(LATE_S, WALL, never_heard)
    (third,) = reply(at, second, Refused(Code.NOT_READY), now=LATE_S)
    reply(at, third, OTHER, now=LATE_S)
    assert exchanged(at, OWNERS[2]) == []
    of_twin, of_k = reply(at, first, Refused(Code.EXPIRED), now=LATE_S)
    assert [call.message.keys for call in (of_twin, of_k)] == [[TWIN], [b"k"]]


def test_only_unanswered_keys_time_out_in_a_batch_put_split_by_a_ring_change() -> None:
    at = coordinator(w=1)
    keys = keys_of_different_routes(2)
    other = next(key for key in keys if ROUTING.ring.owners(partition_of(key, 16)) != OWNERS)
    mint, of_other = ask(at, put_of(keys=[TWIN, other, b"k"]))
    reply(at, mint, OTHER, now=0.5)
    at.on_ring(GIVEN, 0.1, WALL)
    of_twin, of_k = at.on_exchanged(OWNERS[0], 0.5, WALL)
    assert [call.message.keys for call in (of_twin, of_k)] == [[TWIN], [b"k"]]
    assert to_client(reply(at, of_k, MINTED, now=0.6)) == []
    assert to_client(reply(at, of_other, MINTED, now=0.6)) == []
    (done,) = to_client(at.on_tick(1.0, WALL))
    assert [failure.index for failure in done.failures] == [0]
    assert done.contexts[0] is None and None not in done.contexts[1:]


def test_batch_put_reaches_the_new_owner_of_a_moved_key_if_all_old_owners_fail() -> None:
    """All original owners are suspected or refuse, but the new owner of one key is healthy."""
    at = coordinator(w=1)
    (mint,) = ask(at, put_of(keys=[TWIN, b"k"], strict=True))
    at.on_ring(GIVEN, 0.1, WALL)
    gone = frozenset(OWNERS[1:])
    assert at.on_suspected(gone, gone, 0.1, WALL) == []
    of_twin, of_k = reply(at, mint, Refused(Code.NOT_READY))
    assert (of_twin.node, of_k.node) == (OWNERS[0], SPARES[0])


def test_replication_refused_for_a_ring_mismatch_is_not_retried_after_the_put_expires() -> None:
    """The coordinator is paused for a minute during the view exchange (rule joint-removal)."""
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]))
    second, _ = reply(at, mint, MINTED)
    reply(at, second, OTHER)
    at.on_ring(GIVEN, 0.1, WALL)
    assert at.on_exchanged(OWNERS[1], 60.0, WALL) == []


def test_refused_hedged_write_is_not_retried_once_the_original_succeeded() -> None:
    """The second node refuses the speculative mint because it has another ring."""
    at = coordinator()
    (first,) = ask(at, put_of(keys=[b"k"]))
    (second,) = at.on_wake(LATE_S, WALL, never_heard)
    assert reply(at, second, OTHER) == [ExchangeViews(OWNERS[1])]
    reply(at, first, MINTED)
    assert exchanged(at, OWNERS[1], ring_with(OWNERS[0], SPARES[0], OWNERS[2])) == []


def test_hedged_write_refused_for_a_ring_mismatch_is_not_retried_if_the_original_succeeded() -> (
    None
):
    at = coordinator()
    (first,) = ask(at, put_of(keys=[TWIN, b"k"]))
    (second,) = at.on_wake(LATE_S, WALL, never_heard)
    assert reply(at, second, OTHER) == [ExchangeViews(OWNERS[1])]
    assert reply(at, first, Minted([HELD] * 2, [clock_of(HELD)] * 2))
    assert exchanged(at, OWNERS[1], ring_with(OWNERS[0], SPARES[0], OWNERS[2])) == []
    assert at.in_flight == 1


def test_late_refusal_by_a_suspected_owner_does_not_cause_the_put_to_be_resent() -> None:
    """The first owner is suspected and the put moves on. Then the first owner's refusal arrives."""
    at = coordinator()
    (first,) = ask(at, put_of(keys=[b"k"]))
    gone = frozenset({OWNERS[0]})
    (second,) = at.on_suspected(gone, gone, 0.2, WALL)
    at.on_suspected(frozenset(), frozenset(), 0.1, WALL)
    assert second.node == OWNERS[1]
    assert reply(at, first, OTHER) == [ExchangeViews(OWNERS[0])]
    assert exchanged(at, OWNERS[0]) == []


def test_batch_put_split_by_a_ring_change_still_tries_slow_nodes_last() -> None:
    at = coordinator()
    at.hedging.lateness.on_late(OWNERS[0], 0.0)
    (mint,) = ask(at, put_of(keys=[TWIN, b"k"]))
    assert mint.node == OWNERS[1]
    at.on_ring(GIVEN, 0.1, WALL)
    of_twin, _ = reply(at, mint, Refused(Code.NOT_READY))
    assert (of_twin.node, of_twin.message.keys) == (OWNERS[1], [TWIN])


def strict_put_with_a_suspected_owner() -> tuple[Coordinator, ToNode, ToNode]:
    at = coordinator()
    gone = frozenset({OWNERS[2]})
    at.on_suspected(gone, gone, 0.0, WALL)
    (mint,) = ask(at, put_of(keys=[b"k"], strict=True))
    owner, stand_in = reply(at, mint, MINTED)
    assert owner.node == OWNERS[1] and stand_in.node not in OWNERS
    assert stand_in.message.hint_for == OWNERS[2]
    assert reply(at, stand_in, Merged()) == [], "a stand-in must not count towards W"
    return at, owner, stand_in


def test_strict_quorum_put_still_sends_a_hinted_write_for_an_owner_suspected_to_be_down() -> None:
    at, owner, _ = strict_put_with_a_suspected_owner()
    (done,) = to_client(reply(at, owner, Merged()))
    assert not done.failures and at.in_flight == 0


@pytest.mark.parametrize("fault", ["lost", "suspected", "overloaded"])
def test_strict_quorum_put_tries_a_suspected_owner_if_another_owner_fails(fault: str) -> None:
    at, owner, _ = strict_put_with_a_suspected_owner()
    if fault == "lost":
        out = at.on_failure(owner.call, True, 0.2, WALL)
    elif fault == "suspected":
        out = at.on_suspected(frozenset(OWNERS[1:]), frozenset({owner.node}), 0.2, WALL)
    else:
        out = reply(at, owner, Refused(Code.OVERLOADED))
    (last_resort,) = [one for one in out if isinstance(one, ToNode) and one.node == OWNERS[2]]
    assert not to_client(out) and not last_resort.message.hint_for
    (done,) = to_client(reply(at, last_resort, Merged(), 0.3))
    assert not done.failures


def test_strict_quorum_put_tries_an_owner_suspected_to_be_down_while_another_owner_stalls() -> None:
    at, _, _ = strict_put_with_a_suspected_owner()
    assert at.on_tick(0.1, WALL) == []
    (last_resort,) = at.on_tick(0.2, WALL)
    assert last_resort.node == OWNERS[2] and at.on_tick(0.3, WALL) == []
    (done,) = to_client(reply(at, last_resort, Merged(), 0.3))
    assert not done.failures


@pytest.mark.parametrize("is_late_first", [False, True])
def test_removed_node_does_not_stay_flagged_as_slow(is_late_first: bool) -> None:
    at, gone = coordinator(), frozenset(OWNERS[:1])
    at.hedging.budget.spend(BURST // 2 + 1)  # so that one late call is enough
    ask(at, put_of(keys=[b"k"]))
    if is_late_first:
        at.on_wake(at.wakes_at(), WALL, never_heard)
        assert at.hedging.slow == gone
    at.on_ring(without(OWNERS[0], SPARES[0]), 0.3, WALL)
    if not is_late_first:
        at.on_wake(at.wakes_at(), WALL, never_heard)
    assert not at.hedging.slow


def test_fast_path_admits_fewer_reads_from_a_client_that_fetches_large_values() -> None:
    at, large = coordinator(), state(version(dot("a", 1), bytes(100_000)))
    at.on_request("client", GET, 1.0, 0.0, WALL, "reader")  # remains open
    for fetch in at.on_request("client", GET, 1.0, 0.0, WALL, "reader"):
        reply(at, fetch, Fetched([large]))
    allowed = [reads for reads in range(5) if at.allows_fast_path("reader", reads, 0.1)]
    assert allowed == [0, 1, 2] and at.allows_fast_path("other", 1000, 0.1)
    assert at.weight_of("reader", 7, 2) == 7 + 2 * len(large)
    assert at.allowance("reader", 0.1).requests == 0 < at.allowance("other", 0.1).requests


def test_requests_that_one_node_refused_for_a_ring_mismatch_share_one_view_exchange() -> None:
    at = coordinator()
    (one,), (other,) = ask(at, put_of(keys=[b"k"])), ask(at, put_of(keys=[b"k"]), to="other")
    assert reply(at, one, OTHER) == [ExchangeViews(OWNERS[0])]
    assert reply(at, other, OTHER) == []
    assert [call.node for call in exchanged(at, OWNERS[0])] == [SPARES[0]] * 2
    assert at.on_exchanged(OWNERS[0], 0.1, WALL) == []


def test_get_refused_for_a_ring_mismatch_is_not_retried_if_it_has_already_finished() -> None:
    at = coordinator()
    first, *others = ask(at, GET)
    assert reply(at, first, OTHER) == [ExchangeViews(OWNERS[0])]
    for call in others:
        reply(at, call, Fetched([HELD]))
    at.on_tick(2.2, WALL)
    assert at.in_flight == 0
    assert exchanged(at, OWNERS[0]) == [] and at.in_flight == 0


def test_put_moves_to_the_next_owner_after_repeated_refusals_for_a_ring_mismatch() -> None:
    at = coordinator()
    (call,) = ask(at, put_of(keys=[b"k"]))
    for _ in range(TRIES - 1):
        assert reply(at, call, OTHER) == [ExchangeViews(OWNERS[0])]
        (call,) = at.on_exchanged(OWNERS[0], 0.1, WALL)
        assert call.node == OWNERS[0]
    reply(at, call, OTHER)
    (call,) = at.on_exchanged(OWNERS[0], 0.1, WALL)
    assert call.node == OWNERS[1], "the put moves on to the next owner"


def test_fallback_replica_that_becomes_an_owner_is_counted_once() -> None:
    """While a node stands in for one owner, it receives the slot of another owner."""
    at = coordinator(w=3)
    (mint,) = ask(at, put_of(keys=[b"k"]))
    second, third = reply(at, mint, MINTED)
    (stand_in,) = reply(at, second, Refused(Code.NOT_READY))
    assert stand_in.node == SPARES[0] and stand_in.message.hint_for == OWNERS[1]
    reply(at, third, OTHER)
    (other,) = exchanged(at, OWNERS[2], ring_with(*OWNERS[:2], SPARES[0]))
    assert other.node == SPARES[1] and other.message.hint_for == OWNERS[2]
    assert to_client(reply(at, stand_in, Merged())) == []
    assert to_client(reply(at, other, Merged()))


def test_node_that_is_both_fallback_replica_and_new_owner_counts_once_toward_w() -> None:
    """A new owner stands in for another owner before it learns of its own slot."""
    at, new_ring = coordinator(w=3), ring_with(OWNERS[0], SPARES[0], OWNERS[2])
    (mint,) = ask(at, put_of(keys=[b"k"]))
    second, _ = reply(at, mint, MINTED)
    reply(at, second, OTHER)
    (other,) = exchanged(at, OWNERS[1], new_ring)
    assert reply(at, other, OTHER) == [ExchangeViews(SPARES[0])]
    gone = frozenset({OWNERS[2]})
    (stand_in,) = at.on_suspected(gone, gone, 0.1, WALL)
    assert (stand_in.node, stand_in.epoch) == (SPARES[0], mint.epoch)
    assert to_client(reply(at, stand_in, Merged())) == []
    (elsewhere,) = exchanged(at, SPARES[0], new_ring)
    assert elsewhere.node == SPARES[1] and elsewhere.message.hint_for == OWNERS[1]
    assert to_client(reply(at, elsewhere, Merged()))


def test_put_is_still_replicated_to_a_new_owner_that_was_not_ready_at_first() -> None:
    at = coordinator(w=3)
    (mint,) = ask(at, put_of(keys=[b"k"], strict=True))
    reply(at, mint, OTHER)
    (again,) = exchanged(at, OWNERS[0])
    assert again.node == SPARES[0]
    (mint,) = reply(at, again, Refused(Code.NOT_READY))
    assert mint.node == OWNERS[1]
    merges = reply(at, mint, MINTED)
    assert [merge.node for merge in merges] == [SPARES[0], OWNERS[2]]
    reply(at, merges[0], Merged())
    (done,) = to_client(reply(at, merges[1], Merged()))
    assert isinstance(done, PutDone) and not done.failures


def test_put_retried_after_a_ring_update_skips_a_new_owner_suspected_to_be_down() -> None:
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]))
    reply(at, mint, OTHER)
    at.on_suspected(frozenset({SPARES[0]}), frozenset({SPARES[0]}), 0.1, WALL)
    (call,) = exchanged(at, OWNERS[0])
    assert call.node == OWNERS[1]


def test_put_that_timed_out_waiting_for_a_membership_update_is_not_resent_afterwards() -> None:
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]))
    reply(at, mint, OTHER)
    (ended,) = to_client(at.on_tick(1.0, WALL))
    assert ended.failures[0].code == Code.UNKNOWN
    at.on_tick(60.0, WALL)
    assert at.in_flight == 0
    assert exchanged(at, OWNERS[0]) == []


def test_put_rerouted_by_a_ring_change_fails_over_if_its_new_target_is_suspected() -> None:
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]))
    reply(at, mint, OTHER)
    exchanged(at, OWNERS[0])
    new = frozenset({SPARES[0]})
    (call,) = at.on_suspected(new, new, 0.4, WALL)
    assert call.node == OWNERS[1] and isinstance(call.message, Mint)


def test_hinted_write_moves_on_to_the_next_fallback_node_if_its_target_has_become_an_owner() -> (
    None
):
    """The first stand-in has become an owner, so it refuses a copy sent under the old epoch."""
    at = coordinator()
    (mint,) = ask(at, put_of(keys=[b"k"]))
    reply(at, mint, OTHER)
    (again,) = exchanged(at, OWNERS[0])
    second, third = reply(at, again, MINTED)
    (stand_in,) = reply(at, second, Refused(Code.NOT_READY))
    assert (stand_in.node, stand_in.epoch) == (SPARES[0], mint.epoch)
    assert reply(at, stand_in, OTHER) == [ExchangeViews(SPARES[0])]
    (other,) = exchanged(at, SPARES[0])
    assert other.node == SPARES[1] and other.message.hint_for == OWNERS[1]
    assert to_client(reply(at, third, Merged()))
