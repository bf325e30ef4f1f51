"""Tests of the linearizability checker, against known histories and a brute-force checker.

The brute-force checker tries every order, expiry time and version number. It shares neither the
search nor the limits on versions with the real one.
"""

from collections.abc import Iterator
from dataclasses import replace
from math import inf
from random import Random

import pytest

from dynamo_ray.core.messages.exact import IF_PRESENT, Kind, Outcome
from dynamo_ray.sim.checkers.linearizable import (
    Finding,
    NoResult,
    Operation,
    check_histories,
    check_history,
)

RIGHT, WRONG = Finding.LINEARIZABLE, Finding.WRONG
DONE, REFUSED, NO_NUMBER = Outcome.DONE, Outcome.REFUSED, Outcome.NO_NUMBER
UNKNOWN, IN_TIME, NOT_DONE = NoResult.UNKNOWN, NoResult.IN_TIME, NoResult.NOT_DONE


def put(called, answered, value, version=None, end=DONE, **more) -> Operation:
    return Operation("c", Kind.PUT, called, answered, value, end=end, version=version, **more)


def get(called, answered, shown=None, version=None) -> Operation:
    """Return a completed get. Without a value and a version, it found the key absent."""
    version = 0 if shown is None and version is None else version
    return Operation("c", Kind.GET, called, answered, end=DONE, version=version, shown=shown)


def delete(called, answered, version=None, end=DONE, **more) -> Operation:
    return Operation("c", Kind.DELETE, called, answered, end=end, version=version, **more)


def add(called, answered, total=None, more=b"1", end=DONE, **rest) -> Operation:
    return Operation("c", Kind.ADD, called, answered, more, end=end, shown=total, **rest)


def swap(called, answered, old, new, end=DONE) -> Operation:
    return put(called, answered, new, end=end, condition=IF_PRESENT, expected=old, is_redis=True)


def expire(called, answered, ttl) -> Operation:
    return Operation("c", Kind.EXPIRE, called, answered, condition=IF_PRESENT, ttl=ttl, end=DONE)


KNOWN = {
    "two swaps of one value": (
        WRONG,
        put(0, 1, b"a"),
        swap(2, 9, b"a", b"b"),
        swap(2, 9, b"a", b"c"),
    ),
    "a swap that saw an unknown put": (RIGHT, put(0, 1, b"a", end=UNKNOWN), swap(2, 3, b"a", b"b")),
    "an unknown swap of another value": (
        WRONG,
        put(0, 1, b"a"),
        swap(2, 3, b"x", b"b", UNKNOWN),
        get(4, 5, b"b"),
    ),
    "two Redis commands in one version": (
        RIGHT,
        put(0, 1, b"a", 1),
        swap(2, 3, b"a", b"b"),
        swap(2, 3, b"b", b"c"),
        get(4, 5, b"c", 2),
    ),
    "a Redis command that keeps the version": (
        WRONG,
        put(0, 1, b"a", 1),
        swap(2, 3, b"a", b"b"),
        get(4, 5, b"b", 1),
    ),
    "a deletion that found a missing value": (WRONG, delete(0, 1, condition=IF_PRESENT)),
    "a new lifetime ends": (RIGHT, put(0, 1, b"a"), expire(2, 3, 5), get(8, 9)),
    "a renewed value vanishes": (WRONG, put(0, 1, b"a", ttl=4), expire(2, 3, 50), get(8, 9)),
    "a read after a put": (RIGHT, put(0, 1, b"a", 1), get(2, 3, b"a", 1)),
    "a stale read": (WRONG, put(0, 1, b"a"), put(2, 3, b"b"), get(4, 5, b"a")),
    "a stale read of nothing": (WRONG, put(0, 1, b"a", 1), get(2, 3)),
    "reads during a put": (RIGHT, put(0, 9, b"a"), get(1, 2), get(3, 4, b"a")),
    "a read that goes back": (WRONG, put(0, 9, b"a"), get(1, 2, b"a"), get(3, 4)),
    "answers that only touch": (RIGHT, put(0, 2, b"a"), get(2, 3)),
    "a value that nobody put": (WRONG, put(0, 9, b"a"), get(1, 2, b"b")),
    "a put that was not done is read": (WRONG, put(0, 1, b"a", end=NOT_DONE), get(2, 3, b"a")),
    "a put that was not done is not read": (RIGHT, put(0, 1, b"a", end=NOT_DONE), get(2, 3)),
    "two winners": (WRONG, put(0, 9, b"a", condition=0), put(0, 9, b"b", condition=0)),
    "two winners, with a deletion between": (
        RIGHT,
        put(0, 9, b"a", condition=0),
        put(0, 9, b"b", condition=0),
        delete(0, 9),
    ),
    "a refusal that shows the winner": (
        RIGHT,
        put(0, 9, b"a", 1, condition=0),
        put(0, 9, b"b", 1, REFUSED, condition=0, shown=b"a"),
    ),
    "a refusal that nobody explains": (WRONG, put(0, 1, b"a", end=REFUSED, condition=0)),
    "a refusal explained by an unknown put": (
        RIGHT,
        put(0, 1, b"a", end=UNKNOWN),
        put(2, 3, b"b", end=REFUSED, condition=0),
    ),
    "a refusal without a condition": (WRONG, put(0, 1, b"a", 0, REFUSED)),
    "a refusal that shows what was asked for": (
        WRONG,
        put(0, 1, b"a", 1),
        put(2, 3, b"b", 1, REFUSED, condition=1),
    ),
    "counted": (RIGHT, add(0, 9, b"2"), add(0, 9, b"1"), get(10, 11, b"2")),
    "a lost increment": (WRONG, add(0, 9, b"1"), add(0, 9, b"1")),
    "an increment counted twice": (WRONG, add(0, 1, b"1"), add(2, 3, b"3")),
    "an unknown increment counted once": (
        RIGHT,
        add(0, 1, b"1"),
        add(0, 1, end=UNKNOWN),
        add(2, 3, b"3"),
    ),
    "an unknown increment counted twice": (
        WRONG,
        add(0, 1, b"1"),
        add(0, 1, end=UNKNOWN),
        add(2, 3, b"4"),
    ),
    "an increment of no number": (RIGHT, put(0, 1, b"a"), add(2, 3, end=NO_NUMBER)),
    "a number that is too long": (
        RIGHT,
        put(0, 1, b"0" * 30),
        add(2, 3, end=NO_NUMBER),
    ),
    "a lease that an increment does not renew": (
        RIGHT,
        add(0, 1, b"1", ttl=5),
        add(2, 3, b"2", ttl=5),
        get(4, 6),
    ),
    "a number that is said to be none": (WRONG, put(0, 1, b"5"), add(2, 3, end=NO_NUMBER)),
    "a sum of no number": (WRONG, put(0, 1, b"a"), add(2, 3, b"1")),
    "compare and set": (RIGHT, put(0, 1, b"a", 1), put(2, 3, b"b", 2, condition=1)),
    "two that set what they compared": (
        WRONG,
        put(0, 1, b"a", 1),
        put(2, 9, b"b", condition=1),
        put(2, 9, b"c", condition=1),
    ),
    "compare and set that skips a version": (
        WRONG,
        put(0, 1, b"a", 1),
        put(2, 3, b"b", 2),
        put(4, 5, b"c", 3, condition=1),
    ),
    "a deletion undone": (WRONG, put(0, 1, b"a", 1), delete(2, 3, 2), get(4, 5, b"a", 1)),
    "a deletion of another version": (
        WRONG,
        put(0, 1, b"a", 1),
        put(2, 3, b"b", 2),
        delete(4, 5, condition=1),
    ),
    "an unknown put that appears after a get that missed it": (
        RIGHT,
        put(0, 1, b"a", end=UNKNOWN),
        get(2, 3),
        get(4, 5, b"a"),
    ),
    "an unknown put that appears, vanishes and appears": (
        WRONG,
        put(0, 1, b"a", end=UNKNOWN),
        get(2, 3, b"a"),
        delete(4, 5),
        get(6, 7, b"a"),
    ),
    "an unknown deletion that is undone": (
        WRONG,
        put(0, 1, b"a"),
        delete(0, 1, end=UNKNOWN),
        get(2, 3),
        get(4, 5, b"a"),
    ),
    "an unknown put that appears before its call": (
        WRONG,
        get(0, 1, b"a"),
        put(2, 3, b"a", end=UNKNOWN),
    ),
    "an unknown put that is over appears in time": (
        RIGHT,
        put(0, 3, b"a", end=IN_TIME),
        get(0, 1),
        get(2, 9, b"a"),
    ),
    "an unknown put that is over appears too late": (
        WRONG,
        put(0, 3, b"a", end=IN_TIME),
        get(4, 5),
        get(6, 7, b"a"),
    ),
    "unknown puts that need each other": (
        RIGHT,
        put(0, 1, b"a", 4),
        put(0, 1, b"b", end=UNKNOWN, condition=4),
        put(0, 1, b"c", end=UNKNOWN, condition=6),
        get(2, 3, b"c"),
    ),
    "a lease that ends in time": (RIGHT, put(0, 1, b"a", ttl=5), get(2, 5)),
    "a lease that ends too early": (WRONG, put(0, 1, b"a", ttl=5), get(2, 4)),
    "a lease that was renewed ends too early": (
        WRONG,
        put(0, 1, b"a", ttl=5),
        put(2, 3, b"a", ttl=5),
        get(4, 6),
    ),
    "an unknown lease that begins after a later one, and ends before it": (
        RIGHT,
        put(0, 1, b"a", end=UNKNOWN, ttl=50),
        put(40, 41, b"a", end=UNKNOWN, ttl=50),
        get(42, 43, b"a"),
        delete(44, 45),
        get(60, 61, b"a"),
        get(70, 71),
    ),
    "a lease that comes back": (WRONG, put(0, 1, b"a", ttl=5), get(6, 7), get(8, 9, b"a")),
    "two holders of a lease": (
        WRONG,
        put(0, 1, b"a", condition=0, ttl=5),
        put(2, 4, b"b", condition=0, ttl=5),
    ),
    "a version that returns": (
        WRONG,
        put(0, 1, b"a", 1),
        delete(2, 3),
        put(4, 5, b"b", 1),
    ),
    "the end of a lease takes a version": (
        WRONG,
        put(0, 1, b"a", 1, ttl=2),
        get(4, 5),
        put(6, 7, b"b", 2, condition=0),
    ),
    "versions that skip": (RIGHT, put(0, 1, b"a", 1), put(2, 3, b"b", 7), get(4, 5, b"b", 7)),
    "two values of one version": (
        WRONG,
        put(0, 9, b"a", end=UNKNOWN),
        put(0, 9, b"b", end=UNKNOWN),
        get(0, 9, b"a", 1),
        get(0, 9, b"b", 1),
    ),
    "one version made twice": (WRONG, put(0, 9, b"a", 1), put(0, 9, b"b", 1)),
    "versions against the order of time": (WRONG, put(0, 1, b"a", 2), put(2, 3, b"b", 1)),
    "a refusal that bars the only version": (
        WRONG,
        put(0, 1, b"a"),
        put(2, 3, b"b", end=REFUSED, condition=3),
        get(4, 5, b"a", 3),
    ),
}


@pytest.mark.parametrize("name", KNOWN)
def test_checker_judges_handwritten_histories_correctly(name: str) -> None:
    expected, *history = KNOWN[name]
    assert check_history(history).finding is expected
    assert naive(history) is (expected is RIGHT), "the brute-force checker disagrees"


# --- the brute-force checker ------------------------------------------------------------------


def naive(history: list[Operation]) -> bool:
    """Return whether the history is linearizable, by trying every order of its operations.

    A state is (value, version, earliest expiry time, whether the last step was by Redis, its time).
    """
    history = [one for one in history if one.end is not NOT_DONE]
    numbers = [n for one in history for n in (one.version, one.condition) if n is not None]
    top = max([0, *numbers]) + 2 * len(history) + 1

    def explains(left: list[Operation], states: set) -> bool:
        if all(one.end in (UNKNOWN, IN_TIME) for one in left):
            return bool(states)
        states = states | {
            (None, more, inf, False, max(now, ends))
            for value, version, ends, _, now in states
            if value is not None and ends < inf
            for more in range(version + 1, top)
        }
        for one in left:
            until = inf if one.end is UNKNOWN or one.answered is None else one.answered
            after = {
                (*state, one.is_redis, max(now, one.called))
                for *before, now in states
                if max(now, one.called) <= until
                for state in steps(one, *before, top)
            }
            if after and explains([other for other in left if other is not one], after):
                return True
        return False

    return explains(history, {(None, 0, inf, False, -inf)})


def steps(
    one: Operation, value, version: int, ends: float, follows_redis: bool, top: int
) -> Iterator[tuple]:
    """Yield each (value, version, expiry) that can follow the operation and fits its result."""
    seen = 0 if value is None else version
    fits = one.condition in (None, seen)
    if one.condition == IF_PRESENT:
        fits = value is not None and one.expected in (None, value)
    is_number = value is None or (value.isdigit() and len(value) < 19)
    if one.end in (REFUSED, NO_NUMBER) or one.kind is Kind.GET:
        ended = {REFUSED: not fits, NO_NUMBER: not is_number}
        if ended.get(one.end, True) and one.version in (None, seen) and one.shown in (None, value):
            yield value, version, ends
        return
    if not fits or (one.kind is Kind.ADD and not is_number):
        return
    if one.kind is Kind.DELETE and value is None:
        if not one.version:
            yield value, version, ends
        elif one.version >= version:
            yield value, one.version, ends
        return
    new_ends = one.called + one.ttl if one.ttl else inf
    new = value if one.kind is Kind.EXPIRE else one.value
    if one.kind is Kind.ADD:
        new = str(int(value or 0) + int(one.value)).encode()
        new_ends = new_ends if value is None else ends
        if one.shown not in (None, new):
            return
    for new_version in range(version + (not (one.is_redis and follows_redis)), top):
        if one.version in (None, new_version):
            yield new, new_version, new_ends


# --- a real register --------------------------------------------------------------------------


def recorded(rng: Random, count: int, overlap: float, told: float = 1.0) -> list[Operation]:
    """Return a random, linearizable history of a sequential register.

    `overlap` is the longest delay of a call or a reply, in steps of the register. `told` is the
    probability that a reply includes optional versions and values.
    """
    history, value, version, ends = [], None, 0, inf
    late: list[tuple[float, Operation]] = []
    moments = [(float(step), None) for step in range(count)]
    while moments or late:
        late.sort(key=lambda one: one[0], reverse=True)
        if late and (not moments or late[-1][0] < moments[0][0]):
            now, one = late.pop()
        else:
            (now, _), one = moments.pop(0), None
        if value is not None and now > ends and rng.random() < 0.7:
            value, version, ends = None, version + 1, inf
        seen = 0 if value is None else version
        if one is None:
            one = random_operation(rng, now - rng.random() * overlap, seen)
            if one.kind is not Kind.GET and rng.random() < 0.1:
                history.append(one)
                if rng.random() < 0.6:
                    late.append((now + rng.expovariate(0.3), one))
                continue
            is_open = False
        else:
            is_open = True
        end, shown, new_version = DONE, value, seen
        if one.condition not in (None, seen):
            end = REFUSED
        elif one.kind is Kind.ADD and value is not None and not value.isdigit():
            end = NO_NUMBER
        elif one.kind is Kind.DELETE:
            if value is not None:
                value, version, ends = None, version + 1, inf
                new_version = version
            shown = None
        elif one.kind is not Kind.GET:
            is_sum = one.kind is Kind.ADD
            value = b"%d" % (int(value or 0) + int(one.value)) if is_sum else one.value
            version += 1 if rng.random() < 0.9 else 3
            if not is_sum or new_version == 0:
                ends = one.called + one.ttl if one.ttl else inf
            new_version, shown = version, value if is_sum else None
        if not is_open:
            history.append(
                replace(
                    one,
                    answered=now + rng.random() * overlap,
                    end=end,
                    version=new_version if rng.random() < told or shown is None else None,
                    shown=shown if rng.random() < max(told, 0.5) else None,
                )
            )
    return history


def random_operation(rng: Random, called: float, seen: int) -> Operation:
    kind = rng.choice([Kind.GET, Kind.GET, Kind.PUT, Kind.PUT, Kind.ADD, Kind.DELETE])
    value = {Kind.PUT: rng.choice([b"1", b"2", b"a"]), Kind.ADD: b"1"}.get(kind)
    condition = None
    if kind is not Kind.GET and rng.random() < 0.5:
        condition = rng.choice([0, seen, seen, max(seen - 1, 0)])
    ttl = rng.choice([0, 0, 2]) if kind in (Kind.PUT, Kind.ADD) else 0
    return Operation("c", kind, called, None, value, condition, ttl)


def in_time(one: Operation) -> Operation:
    """Turn a successful write into one with an unknown result. Leave other operations unchanged."""
    if one.end is not DONE or one.kind is Kind.GET:
        return one
    return replace(one, end=IN_TIME, version=None, shown=None)


def damaged(rng: Random, history: list[Operation]) -> list[Operation]:
    """Return a copy of the history in which one random result is altered."""
    answered = [i for i, one in enumerate(history) if one.end is not UNKNOWN]
    if not answered:
        return history
    index = rng.choice(answered)
    one = history[index]
    if one.shown is not None and rng.random() < 0.5:
        other = replace(one, shown=rng.choice([v for v in (b"1", b"2", b"a") if v != one.shown]))
    elif one.version and rng.random() < 0.7:
        other = replace(one, version=one.version + rng.choice([-1, 1]))
    elif one.condition is not None:
        other = replace(one, end=REFUSED if one.end is DONE else DONE)
    else:
        other = replace(one, version=0 if one.version else 1)
    return [*history[:index], other, *history[index + 1 :]]


@pytest.mark.extended
@pytest.mark.parametrize("told", [1.0, 0.5, 0.0])
def test_checker_agrees_with_brute_force_on_short_histories(told: float) -> None:
    rng = Random(f"short {told}")
    count = {True: 0, False: 0}
    for _ in range(1500):
        history = recorded(rng, rng.randint(2, 5), rng.choice([0.5, 2, 5]), told)
        for _ in range(rng.randint(0, 2)):
            history = damaged(rng, history)
        if rng.random() < 0.3:
            history = [in_time(one) if rng.random() < 0.5 else one for one in history]
        expected = naive(history)
        count[expected] += 1
        finding = check_history(history).finding
        assert finding is (RIGHT if expected else WRONG), "\n".join(map(str, history))
    assert min(count.values()) > 300


@pytest.mark.extended
@pytest.mark.parametrize("overlap", [0.4, 3, 8])
@pytest.mark.parametrize("told", [1.0, 0.7])
def test_valid_histories_pass_and_most_altered_ones_fail(overlap: float, told: float) -> None:
    rng = Random(f"law {overlap} {told}")
    refused = 0
    for _ in range(40):
        history = recorded(rng, 50, overlap, told)
        assert check_history(history).finding is RIGHT, "\n".join(map(str, history))
        refused += check_history(damaged(rng, history)).finding is WRONG
    assert refused >= 28


def sequence(count: int) -> list[Operation]:
    """Return a history of `count` alternating puts and gets that do not overlap."""
    history = []
    for n in range(1, count // 2 + 1):
        history += [put(4 * n, 4 * n + 1, b"%d" % n, n), get(4 * n + 2, 4 * n + 3, b"%d" % n, n)]
    return history


@pytest.mark.extended
def test_search_steps_grow_linearly_with_history_length() -> None:
    history = sequence(10_000)
    assert check_history(history, work=20_000).finding is RIGHT
    # Also with unanswered puts, and with 64 clients that add concurrently.
    lost = [put(40 * n, None, b"%d" % n, end=UNKNOWN) for n in range(300)]
    assert check_history(history + lost, work=60_000).finding is RIGHT
    adds = [add(n, n + 64, b"%d" % (n + 1), version=n + 1) for n in range(2000)]
    assert check_history(adds, work=2000 * 66).finding is RIGHT


def test_search_that_exceeds_its_work_limit_is_undecided() -> None:
    judgement = check_history(sequence(100), work=50)
    assert judgement.finding is Finding.UNDECIDED
    assert "50" in judgement.text


def test_non_linearizable_history_gets_a_counterexample_of_a_few_lines() -> None:
    history = sequence(400)
    stale = replace(history[301], client="client7", shown=b"150", version=150)
    judgement = check_history([*history[:301], stale, *history[302:]])
    assert judgement.text.splitlines() == [
        "no order explains these answers:",
        "  c [604 – 605] put b'151': done, version 151",
        "  client7 [606 – 607] get: done, b'150', version 150",
    ]


def test_counterexample_starts_at_the_first_conflicting_operation() -> None:
    adds = [add(2 * n, 2 * n + 1, b"%d" % (n + 1)) for n in range(400)]
    adds[300] = replace(adds[300], shown=b"200")
    assert check_history(adds).text.splitlines() == [
        "no order explains these answers:",
        "  c [598 – 599] add b'1': done, b'300'",
        "  c [600 – 601] add b'1': done, b'200'",
        "and no other write could explain them",
    ]


def test_counterexample_lists_the_relevant_writes_with_unknown_outcomes() -> None:
    judgement = check_history(
        [add(0, 1, b"1"), add(0, 1, end=UNKNOWN), add(2, 3, b"4"), get(4, 5, b"4")]
    )
    assert judgement.text.splitlines() == [
        "no order explains these answers:",
        "  c [0 – 1] add b'1': done, b'1'",
        "  c [2 – 3] add b'1': done, b'4'",
        "whether or not these writes took effect:",
        "  c [0 – 1] add b'1': unknown",
    ]


def test_linearizability_is_checked_separately_for_each_key() -> None:
    right, wrong = [put(0, 1, b"a", 1)], [get(0, 1, b"a", 1)]
    assert list(check_histories({b"right": right, b"wrong": wrong})) == [b"wrong"]


def test_checker_raises_an_error_for_an_unsupported_restore_operation() -> None:
    with pytest.raises(ValueError, match="leave out"):
        check_history([Operation("c", Kind.RESTORE, 0, 1, b"a", end=DONE)])
