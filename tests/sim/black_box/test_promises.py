"""Tests the checkers of the promises with written histories, each right or wrong by the manual.

Times are in seconds. Unless a case says otherwise, a call is strict, takes 1 ms and succeeds, and
all members are faulty for the first 50 s.
"""

import pytest

from dynamo_ray.core.client.misdated_puts import MISDATED
from dynamo_ray.sim.black_box.calls import (
    FAILED,
    OK,
    SECOND,
    UNKNOWN,
    BackedUp,
    Calls,
    Change,
    Get,
    Lock,
    Put,
)
from dynamo_ray.sim.black_box.limits import EVERY_MEMBER, Limits, Loss, Span
from dynamo_ray.sim.black_box.promises import judge


def us(seconds):
    return round(seconds * SECOND)


def call(kind, at, took=0.001, outcome=OK, **fields):
    return kind("client", b"key", us(at), us(at + took), outcome, **fields)


def put(at, value, context=None, ttl=0, **more):
    return call(Put, at, value=value.encode(), context=context, ttl_us=us(ttl), **more)


def backup(at, values="", **more):
    return call(BackedUp, at, values=frozenset(one.encode() for one in values), **more)


def delete(at, context=None, **more):
    return call(Put, at, value=None, context=context, **more)


def get(at, values="", **more):
    return call(Get, at, values=frozenset(one.encode() for one in values), **more)


def last_get(values=""):
    return get(100, values, r=3, is_final=True)


def add(at, item, ttl=0, **more):
    return call(Change, at, adds=frozenset({item.encode()}), ttl_us=us(ttl), **more)


def discard(at, item, ttl=0, **more):
    return call(Change, at, removes={item.encode()}.__contains__, ttl_us=us(ttl), **more)


def lock(at, number, until, **more):
    return call(Lock, at, number=number, held_until=us(until), **more)


def lost(*losses):
    return Limits(losses=[Loss(node, us(at), us(at), *map(us, end)) for node, at, *end in losses])


def faulty(*members, at=0, until=50, **more):
    """Return limits with faults of `members`. "a-b" is the link between two of them."""
    ends = (member.partition("-") for member in members)
    return Limits(faults=[Span(a, us(at), us(until), peer=b) for a, _, b in ends], **more)


def broken_rules(*history):
    """Judge calls, and a `Limits` if there is one. With changes, gets read a shared value."""
    of = {
        kind: [x for x in history if isinstance(x, kind)]
        for kind in (Put, Get, Change, Lock, Limits)
    }
    calls = Calls(puts=of[Put], changes=of[Change], locks=of[Lock])
    (calls.shared_reads if of[Change] else calls.gets).extend(of[Get])
    limits = next(iter(of[Limits]), faulty(EVERY_MEMBER))
    return [name for name, found in judge(calls, limits).items() if found]


A, SLOW_A = put(1, "a"), put(1, "a", took=0.02)
READ_A = get(2, "a", returned=b"saw a")
CONCURRENT = b"no call returned this"
STILL_RUNS = Limits(replaced=[Span("n1", 0)])
CRASHED = Limits(breaks=[Span("c1", us(1), us(1))])
SKEWED = Limits(tolerance_us=SECOND)
NO_FAULT = Limits()
SLOPPY_A, SLOPPY_DELETE = put(1, "a", strict=False), delete(3, strict=False)
REFUSED = put(1, "a", strict=False, outcome=FAILED)
TOO_MANY = put(1, "a", CONCURRENT, outcome=FAILED, error="TooManySiblingsError()")
WRONG_CLOCKS = Limits(tolerance_us=5 * SECOND)
BY_OWNERS = dict(strict=False, degraded=False)
MOVING = Limits(changes=[Span("the ring", 0)])
HIT_SIBLING = delete(1, took=0.02), put(2, "b", CONCURRENT), last_get()
HIT_DEGRADED = delete(0.5, took=0.1), put(1, "a", strict=False, degraded=True), last_get()
WANTS_ALL = dict(r=3, strict=False, outcome=FAILED)

READ_EARLY = get(1.002, "a", returned=b"a")
MADE_TWICE = put(1, "a", took=0.009), READ_EARLY, delete(1.004, b"a")
UNDONE = SLOW_A, READ_EARLY, put(1.004, "b", b"a", returned=b"b")
DEGRADED_A = put(1, "a", took=0.02, strict=False, degraded=True)
OVERTAKEN = DEGRADED_A, READ_EARLY, put(1.004, "b", b"a"), put(1.005, "c", b"a")
NODES, UP = dict(nodes=frozenset({"n1"})), dict(healthy=[0])
RACE = SLOW_A, put(1.01, "b"), last_get("ab")
FORGETFUL = faulty(EVERY_MEMBER, remembers_puts=False)

RIGHT = {
    "a degraded delete has read too few owners": (
        *(A, delete(3, strict=False, degraded=True), last_get("a")),
        faulty("n1", "n2", has_stand_ins=False),
    ),
    "racing puts leave siblings after a fault": (*RACE, faulty("n1", at=0.5, until=0.6, **UP)),
    "racing puts leave one value": (*RACE[:2], last_get("a"), Limits(**UP)),
    "a racing put leaves a write with a context": (
        *(SLOW_A, put(1.01, "b", CONCURRENT), last_get("ab")),
        Limits(**UP),
    ),
    "a forgotten put returns": (*UNDONE, last_get("ab"), FORGETFUL),
    "a removal asks all owners": (discard(1, "a", **WANTS_ALL), faulty("n1")),
    "a fault overlaps only the put": (SLOPPY_A, SLOPPY_DELETE, get(4, "a"), faulty("n1", until=2)),
    "a fault overlaps only the delete": (SLOPPY_A, SLOPPY_DELETE, get(4, "a"), faulty("n1", at=2)),
    "an owner that took a delete was rebuilding": (
        *(A, delete(3, strict=False, degraded=True), last_get("a")),
        faulty("n1", "n2", has_stand_ins=False, losses=[Loss("n1", us(2), us(2))]),
    ),
    "a put is degraded while slots move": (put(1, "a", strict=False, degraded=True), MOVING),
    "two machines are faulty": (REFUSED, faulty("n1", "n2")),
    "two unrelated links are cut": (REFUSED, faulty("n1-c1", "n2-c2")),
    "the client's machine is faulty": (REFUSED, faulty("n1", machines={"client": "n1"})),
    "the only coordinator is faulty": (REFUSED, faulty("c1", can_lose_machine=False)),
    "a put asks for all copies": (put(1, "a", strict=False, w=3, outcome=FAILED), faulty("n1")),
    "a key has too many siblings": (put(0, "b"), TOO_MANY, Limits(siblings=1)),
    "a put is misdated": (put(1, "a", ttl=5, outcome=UNKNOWN, error=MISDATED), WRONG_CLOCKS),
    "a put is read": (A, get(2, "a"), last_get("a")),
    "a read during a put shows either": (A, put(2, "b", took=1), get(2.1, "b"), get(2.2, "a")),
    "a put overwrites": (A, put(2, "b"), get(3, "b")),
    "a delete deletes": (A, delete(2), get(3), last_get()),
    "overlapping puts are both kept": (put(1, "a", took=1), put(1.5, "b"), last_get("ab")),
    "the first of overlapping puts wins": (put(1, "a", took=1), put(1.5, "b"), last_get("a")),
    "a put that timed out appears later": (put(1, "a", outcome=UNKNOWN), get(2), get(9, "a")),
    "a delete that timed out is applied": (A, delete(2, outcome=UNKNOWN), get(3)),
    "a delete that timed out is not applied": (A, delete(2, outcome=UNKNOWN), last_get("a")),
    "a delete that timed out hits a put": (put(1, "b"), delete(1, outcome=UNKNOWN), get(3)),
    "a resent put is a sibling for a while": (SLOW_A, put(2, "b"), get(3, "ab"), last_get("b")),
    "sloppy quorums miss each other": (put(1, "a", strict=False), delete(2), last_get("a")),
    "a sloppy delete misses a value": (A, delete(2, strict=False), last_get("a")),
    "small quorums miss each other": (put(1, "a", w=1), delete(2), last_get("a")),
    "a partial backup misses a sloppy put": (put(1, "a", strict=False), backup(2, missing=2)),
    "a backup misses a put whose other copy was lost": (
        *(put(1, "a", strict=False), backup(3, missing=1)),
        faulty(EVERY_MEMBER, losses=[Loss("n1", us(2), us(2))]),
    ),
    "a read with R=1 is stale": (A, get(2, r=1)),
    "a degraded read is stale": (A, get(2, strict=False, degraded=True)),
    "a replaced node answers alone": (put(1, "a", w=3), get(2, r=1), STILL_RUNS),
    "a replaced node acknowledges alone": (put(1, "a", w=1), last_get(), STILL_RUNS),
    "both copies are lost": (A, last_get(), lost(("n1", 2), ("n2", 3))),
    "both copies of a delete are lost": (A, delete(2), last_get("a"), lost(("n1", 3), ("n2", 3))),
    "siblings stay": (A, READ_A, put(3, "b", b"saw a"), put(4, "c", b"saw a"), get(5, "bc")),
    "a put beats a delete": (A, READ_A, put(3, "b", b"saw a"), delete(4, b"saw a"), get(5, "b")),
    "a put's context is used": (A, put(2, "b", returned=b"b"), put(3, "c", b"b"), get(4, "c")),
    "a value expires": (put(1, "a", ttl=5), get(5.9, "a"), get(6.1)),
    "an expired value has replaced another": (A, put(2, "b", ttl=1), get(4)),
    "clocks are a little apart": (put(1, "a", ttl=5), get(5.5), get(6.5, "a"), SKEWED),
    "items are added and removed": (add(1, "a"), add(2, "b"), discard(3, "a"), get(4, "b")),
    "an addition beats a removal": (add(1, "a", took=1), discard(1.5, "a"), get(3, "a")),
    "an item is added again": (add(1, "a"), discard(2, "a"), add(3, "a"), get(4, "a")),
    "a sloppy removal misses an item": (add(1, "a"), discard(2, "a", strict=False), last_get("a")),
    "a change renews a set": (add(1, "a", ttl=5), add(4, "b", ttl=5), get(8, "ab"), get(10)),
    "a lock is handed on": (lock(1, 7, until=2), lock(1.5, 9, until=4, took=1)),
}

WRONG = {
    "values_written": {
        "nobody wrote the value": (get(1, "a"),),
        "the put failed": (put(1, "a", outcome=FAILED), get(2, "a")),
        "the put had not begun": (get(0, "a"), A),
    },
    "values_kept": {
        "a resent delete hits a sibling": HIT_SIBLING,
        "a resent delete hits a degraded put": HIT_DEGRADED,
        "a delete is resent after a crash": (delete(1), put(2, "b", CONCURRENT), get(3), CRASHED),
        "a delete that timed out hits a later put": (delete(0.9, outcome=UNKNOWN), A, get(3)),
        "a put hits one that began after it was shown": (
            *(SLOW_A, get(1.002, "a"), put(1.004, "b")),
            last_get("a"),
        ),
        "a put hits one that began after its read": (
            *(put(1, "a", took=0.02, read_by=us(1.001)), put(1.004, "b", CONCURRENT)),
            last_get("a"),
        ),
        "a forgotten put undoes the update of its value": (*UNDONE, get(3, "a"), FORGETFUL),
        "a whole backup misses a sloppy put": (put(1, "a", strict=False), backup(2, missing=1)),
        "a partial backup misses a strict put": (A, backup(2, missing=2)),
        "a resent delete hits a default put": (
            delete(0.5, took=0.1, **BY_OWNERS),
            put(1, "a", **BY_OWNERS),
            last_get(),
        ),
        "a default get misses a default put": (SLOPPY_A, get(2, strict=False), NO_FAULT),
        "a fault began only after the put": (SLOPPY_A, get(3), faulty("n1", at=2)),
        "a put that was not degraded is missed": (put(1, "a", **BY_OWNERS), get(2)),
        "a put is missed after its handoff": (
            SLOPPY_A,
            get(4),
            faulty("n1", until=2, healthy=[us(3)]),
        ),
        "a slow delete hits a sibling": (
            delete(1, took=0.02),
            put(2, "b", CONCURRENT),
            get(3),
            NO_FAULT,
        ),
        "a strict read misses a put": (A, get(2)),
        "a sloppy put never arrives": (put(1, "a", strict=False, w=1), last_get()),
        "a delete that failed is applied": (A, delete(2, outcome=FAILED), get(3)),
        "a quick delete hits a sibling": (delete(0.9), put(1, "a", CONCURRENT), get(2)),
        "a resent delete hits a later put": (delete(0.5, took=0.1), A, get(2)),
        "a resent put hits its successor": (SLOW_A, READ_A, put(2.5, "b", b"saw a"), get(3, "a")),
        "a resend undoes the update of its value": (*UNDONE, get(3, "a")),
        "a resend undoes a chain of updates": (*UNDONE, put(1.006, "c", b"b"), get(3, "a")),
        "a resent delete undoes the put that saw it": (
            *(put(0, "a"), delete(1, took=0.02), get(1.002, returned=b"none")),
            *(put(1.004, "b", b"none"), last_get()),
        ),
        "a delete acts after its time-out": (delete(1, outcome=UNKNOWN), put(4, "a"), get(5)),
        "a value and its successor vanish": (A, put(2, "b", outcome=UNKNOWN), get(3)),
        "a sibling is dropped": (A, put(2, "b", CONCURRENT), get(3, "b")),
        "a delete beats a put": (A, READ_A, put(3, "b", b"saw a"), delete(4, b"saw a"), get(5)),
        "a lifetime ends early": (put(1, "a", ttl=5), get(4.5), SKEWED),
        "one lost disk loses a put": (A, get(3), lost(("n1", 2))),
        "two disks are lost in turn": (A, get(9), lost(("n1", 2, 3), ("n2", 4))),
        "disks were lost before the put": (A, get(2), lost(("n1", 0), ("n2", 0))),
        "a replaced node spoils a quorum": (A, get(2), STILL_RUNS),
    },
    "contexts_replace": {
        "a value that was read stays": (A, READ_A, delete(3, b"saw a"), get(4, "a")),
        "a value is beside its successor": (A, READ_A, put(3, "b", b"saw a"), get(4, "ab", r=1)),
        "a put is made twice around a delete": (*MADE_TWICE, get(2, "a"), last_get()),
        "a context from one owner replaces nothing": (
            *(A, get(2, "a", r=1, returned=b"a"), put(3, "b", b"a")),
            get(4, "ab"),
        ),
        "a resent put returns": (*UNDONE, last_get("ab")),
        "a put's own value stays": (put(1, "a", returned=b"a"), put(2, "b", b"a"), get(3, "ab")),
    },
    "puts_overwrite": {
        "a default delete deletes nothing": (SLOPPY_A, SLOPPY_DELETE, last_get("a"), NO_FAULT),
        "a fault lay between the writes": (
            SLOPPY_A,
            SLOPPY_DELETE,
            get(4, "a"),
            faulty("n1", at=2, until=2.5),
        ),
        "neither write was degraded": (
            put(1, "a", **BY_OWNERS),
            delete(2, **BY_OWNERS),
            get(3, "a"),
        ),
        "racing puts leave siblings": (*RACE, Limits(**UP)),
        "a fault began only after the race": (*RACE, faulty("n1", at=200, until=201, **UP)),
        "a put was slow without a fault": (SLOW_A, delete(2), get(3, "a"), NO_FAULT),
        "a delete deletes nothing": (A, delete(2), get(3, "a")),
        "a delete follows at the same instant": (SLOW_A, delete(1.02), last_get("a")),
        "a put leaves a sibling": (A, put(2, "b"), get(3, "ab")),
        "a deleted value returns": (A, delete(2), get(3), last_get("a")),
        "a hedged put survives for good": (SLOW_A, delete(1.03), last_get("a")),
        "a value outlives its successor": (A, put(2, "b", ttl=1), get(9, "a")),
        "a rebuilding owner hides a value": (A, delete(3), last_get("a"), lost(("n1", 2))),
        "sloppy calls have no stand-ins": (
            *(put(1, "a", strict=False), delete(2, strict=False), get(3, "a")),
            faulty(EVERY_MEMBER, has_stand_ins=False),
        ),
    },
    "values_expire": {"a lifetime ends late": (put(1, "a", ttl=5), get(7.5, "a", r=1), SKEWED)},
    "items_added": {"the addition failed": (add(1, "a", outcome=FAILED), get(2, "a"))},
    "items_kept": {
        "an item vanishes": (add(1, "a"), discard(2, "b"), get(3)),
        "an earlier removal acts": (discard(1, "a"), add(2, "a"), get(3)),
        "a renewal forgets an item": (add(1, "a", ttl=5), add(4, "b", ttl=5), get(8, "b")),
    },
    "items_stay_removed": {
        "an item returns": (add(1, "a"), discard(2, "a"), get(3), last_get("a")),
    },
    "items_expire": {
        "a set ends late": (add(1, "a", ttl=5), get(7, "a")),
        "a later change revives a set": (add(1, "a", ttl=5), add(7, "b", ttl=5), get(8, "ab")),
    },
    "one_holder": {"a lock has two holders": (lock(1, 7, until=3), lock(2, 8, until=4))},
    "fencing_rises": {
        "a number falls": (lock(1, 7, until=2), lock(3, 6, until=4)),
        "a number repeats": (lock(1, 7, until=2), lock(3, 7, until=4)),
    },
    "calls_answered": {"the last read fails": (get(1, outcome=FAILED, is_final=True),)},
    "writes_accepted": {
        "two siblings are too many": (put(0, "b"), TOO_MANY, NO_FAULT),
        "racing puts have too many siblings": (
            *(put(0, "b"), put(1, "a", outcome=FAILED, error=TOO_MANY.error)),
            Limits(siblings=1, **UP),
        ),
        "clocks are wrong": (put(1, "a", ttl=5, outcome=FAILED), WRONG_CLOCKS),
        "a strict put fails without a fault": (put(1, "a", outcome=UNKNOWN), NO_FAULT),
        "an addition fails without a fault": (add(1, "a", outcome=FAILED), NO_FAULT),
        "one node is faulty": (REFUSED, faulty("n1")),
        "an addition needs no read": (add(1, "a", reads=False, **WANTS_ALL), faulty("n1")),
        "one machine has two members": (REFUSED, faulty("n1", "c1", machines={"c1": "n1"})),
        "one node's links are cut": (REFUSED, faulty("n1-n2", "c1-n1", "client-n1")),
        "two faults were over": (REFUSED, faulty("n1", "n2", until=0.9)),
        "slots are moving": (REFUSED, MOVING),
    },
    "reads_answered": {"one node is faulty": (get(1, strict=False, outcome=FAILED), faulty("n1"))},
    "owners_answer": {
        "one node degrades a put": (
            put(1, "a", strict=False, degraded=True),
            faulty("n1", "c1-n1", nodes=frozenset({"n1"})),
        ),
        "a put that two writes overtook is degraded": (*OVERTAKEN, faulty("n1", at=0.5, **NODES)),
        "a get is degraded without a fault": (get(1, strict=False, degraded=True), NO_FAULT),
        "a put is degraded without a fault": (put(1, "a", strict=False, degraded=True), NO_FAULT),
        "a strict put is degraded": (put(1, "a", degraded=True),),
    },
}


@pytest.mark.parametrize("case", RIGHT)
def test_history_that_the_manual_allows_breaks_no_rule(case):
    assert broken_rules(*RIGHT[case]) == []


@pytest.mark.parametrize("rule, case", [(rule, case) for rule in WRONG for case in WRONG[rule]])
def test_history_that_breaks_a_promise_is_reported_by_its_rule_alone(rule, case):
    assert broken_rules(*WRONG[rule][case]) == [rule]


def test_every_rule_has_a_history_that_breaks_it():
    assert list(WRONG) == list(judge(Calls(), Limits()))
