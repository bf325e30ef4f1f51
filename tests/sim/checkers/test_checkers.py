"""Tests that the simulator's checkers catch a corrupted history and accept a legitimate one.

Each visitor corrupts a valid history in one place, as a real bug would. It changes either a result
that a client received or the final data of the nodes.
"""

import copy
from collections.abc import Callable
from dataclasses import replace

import pytest

from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.context import CLOCK_AT
from dynamo_ray.core.versions.mint import VersionBody, mint
from dynamo_ray.core.versions.version import EMPTY_CLOCK, Kind, State, Version, clock_of, encode
from dynamo_ray.sim.checkers.history import (
    FAILED,
    OK,
    UNKNOWN,
    ClockRead,
    History,
    Read,
    ReapEvent,
    Write,
    decode,
)
from dynamo_ray.sim.checkers.ordinary_keys import check
from dynamo_ray.sim.checkers.witness import without_reaped
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run

KEYS = dict(clients=3, operations=14, think_us=10_000, strict_share=1.0, delete_share=0.0)
Visitor = Callable[[History], None]


def history_of(plan: Plan, seed: int = 1) -> History:
    with Run(seed, plan, ()) as run:
        run.begin()
        run.work()
        run.heal()
        assert all(verdict.ok for verdict in run.result().verdicts)
        return run.history


@pytest.fixture(scope="module")
def sound() -> History:
    return history_of(Plan(**KEYS, context_share=0.4))


@pytest.fixture(scope="module")
def set_of_elements() -> History:
    return history_of(Plan(**KEYS, styles=("set",)))


def key_of(history: History) -> bytes:
    return next(iter(history.finals))


def current(history: History) -> State:
    return decode(next(iter(history.finals[key_of(history)].values())))


def set_finals(history: History, state: State) -> None:
    key = key_of(history)
    history.finals[key] = {node: encode(state) for node in history.finals[key]}


def write_of(history: History, version: Version) -> Write:
    number = history.by_dot[key_of(history), version.dot]
    return next(write for write in history.writes if write.number == number)


def last_read(history: History) -> Read:
    return next(r for r in reversed(history.reads) if r.outcome == OK and r.state is not None)


def complaints(history: History) -> set[str]:
    return {verdict.checker for verdict in check(history) if not verdict.ok}


# ---- the visitors


def every_copy_vanishes(history: History) -> None:
    history.finals[key_of(history)] = {}


def an_old_state_comes_back(history: History) -> None:
    first = history.mints[0].after
    history.finals[key_of(history)] = dict.fromkeys(history.finals[key_of(history)], first)


def a_failed_write_is_shown(history: History) -> None:
    write_of(history, current(history).versions[0]).outcome = FAILED


def a_value_is_altered(history: History) -> None:
    versions = [v._replace(payload=b"rot") for v in current(history).versions]
    set_finals(history, State(current(history).clock, tuple(versions)))


def a_value_from_nowhere(history: History) -> None:
    history.mints = [m for m in history.mints if m.dot != current(history).versions[0].dot]


def a_sibling_is_dropped(history: History) -> None:
    set_finals(history, State(current(history).clock, current(history).versions[1:]))


def a_replaced_version_stays(history: History) -> None:
    read, old = last_read(history), history.mints[0]
    versions = (*decode(read.state or b"").versions, *decode(old.after).versions)
    read.state = encode(State(decode(read.state or b"").clock, tuple(sorted(versions))))


def a_replaced_value_is_held_in_the_end(history: History) -> None:
    state, old = current(history), decode(history.mints[0].after)
    set_finals(history, State(state.clock, tuple(sorted((*state.versions, *old.versions)))))


def a_read_claims_too_much(history: History) -> None:
    read = next(r for r in history.reads if r.state is not None)
    widest = next(iter(history.finals[read.key].values()))
    read.token = read.token[:CLOCK_AT] + clock_of(widest)


def a_put_claims_too_much(history: History) -> None:
    write = next(w for w in history.writes if w.outcome == OK and w.token)
    widest = next(iter(history.finals[write.key].values()))
    write.token = (write.token or b"")[:CLOCK_AT] + clock_of(widest)


def a_dot_is_used_twice(history: History) -> None:
    history.mints.append(history.mints[0]._replace(write=history.mints[-1].write))


def an_owner_is_behind(history: History) -> None:
    node = next(iter(history.finals[key_of(history)]))
    del history.finals[key_of(history)][node]


def a_stranger_keeps_a_copy(history: History) -> None:
    key = key_of(history)
    history.finals[key]["n9"] = next(iter(history.finals[key].values()))


def faults_never_heal(history: History) -> None:
    history.has_settled = False


def a_strict_read_finds_nothing(history: History) -> None:
    acked = min(write.ended for write in history.writes if write.outcome == OK)
    read = next(r for r in history.reads if r.invoked > acked and r.outcome == OK)
    read.state = None


def something_was_seen(history: History) -> None:
    history.violation("any", 0, "something that must never be")


VISITORS: tuple[tuple[Visitor, str], ...] = (
    (every_copy_vanishes, "nothing_lost"),
    (an_old_state_comes_back, "nothing_lost"),
    (a_failed_write_is_shown, "nothing_invented"),
    (a_value_is_altered, "nothing_invented"),
    (a_value_from_nowhere, "nothing_invented"),
    (a_sibling_is_dropped, "siblings_sound"),
    (a_replaced_version_stays, "siblings_sound"),
    (a_replaced_value_is_held_in_the_end, "nothing_reappears"),
    (a_read_claims_too_much, "contexts_sound"),
    (a_put_claims_too_much, "contexts_sound"),
    (a_dot_is_used_twice, "unique_dots"),
    (an_owner_is_behind, "copies_equal"),
    (a_stranger_keeps_a_copy, "copies_equal"),
    (faults_never_heal, "copies_equal"),
    (a_strict_read_finds_nothing, "reads_see_writes"),
    (something_was_seen, "no_breach"),
)


@pytest.mark.parametrize(
    "visitor, checker", VISITORS, ids=lambda one: getattr(one, "__name__", one)
)
def test_each_corruption_of_a_valid_history_is_reported_by_the_expected_checker(
    sound: History, visitor: Visitor, checker: str
) -> None:
    damaged = copy.deepcopy(sound)
    visitor(damaged)
    assert checker in complaints(damaged)


@pytest.mark.extended
def test_checker_reports_an_element_that_is_missing_from_the_final_value_of_a_set(
    set_of_elements: History,
) -> None:
    damaged = copy.deepcopy(set_of_elements)
    state = current(damaged)
    emptied = tuple(v._replace(payload=v.payload.split(b"|")[0] + b"||") for v in state.versions)
    set_finals(damaged, State(state.clock, emptied))
    assert "elements_kept" in complaints(damaged)


# ---- violations that the history detects while it records


def test_checker_reports_two_different_versions_with_the_same_dot(sound: History) -> None:
    damaged = copy.deepcopy(sound)
    state = current(damaged)
    other = tuple(v._replace(put_id=bytes(16)) for v in state.versions)
    damaged.on_logged("n1", 0, key_of(damaged), encode(State(state.clock, other)))
    assert {violation.rule for violation in damaged.violations} == {"dots"}


def test_checker_reports_a_retried_put_that_one_node_applied_twice(sound: History) -> None:
    damaged = copy.deepcopy(sound)
    minted = damaged.mints[0]
    write = next(write for write in damaged.writes if write.number == minted.write)
    again = (minted.node, 0, minted.key, write.put_id, minted.context, None, minted.after)
    damaged.on_minted(*again)
    assert "retry" in [violation.rule for violation in damaged.violations]


def test_checker_reports_a_put_that_fails_to_overwrite_a_version_that_it_has_read(
    sound: History,
) -> None:
    damaged = copy.deepcopy(sound)
    key, before = key_of(damaged), encode(current(damaged))
    new = current(damaged).versions[0].dot._replace(counter=99)
    both = (*current(damaged).versions, current(damaged).versions[0]._replace(dot=new))
    after = encode(State(current(damaged).clock.with_dot(new), tuple(sorted(both))))
    damaged.on_minted("n1", 0, key, damaged.writes[-1].put_id, clock_of(before), before, after)
    assert "replaces" in [violation.rule for violation in damaged.violations]


def test_checker_reports_a_write_acknowledged_with_fewer_than_w_copies(sound: History) -> None:
    damaged = copy.deepcopy(sound)
    write = next(w for w in damaged.writes if w.outcome == OK and w.w == 2)
    copies = [encode(current(damaged)), None, None]
    damaged.on_acknowledged(write, 0, copies)
    assert [violation.rule for violation in damaged.violations] == ["quorum"]


# ---- puts without a context that race

ISSUER, OTHER_ISSUER = b"i" * 10, b"o" * 10


class Race:
    """Writes 1 and 2 of one key, which have read at the times 10 and 20. Node n1 has minted 1."""

    def __init__(self, first: bytes, second: bytes, second_began: int = 0) -> None:
        self.history = History()
        for number, ticket, began in (1, first, 0), (2, second, second_began):
            write = Write(number, "c", b"k", b"v", None, bytes([number]) * 16, 0, 2, False, began)
            self.history.add_write(write)
            self.history.on_clock_read(b"k", write.put_id, ClockRead(10 * number, b"", ticket))
        self.second, self.held = write, None
        self.mint(self.history.writes[0], EMPTY_CLOCK)

    def mint(self, write: Write, replaced: bytes) -> None:
        body = VersionBody(Kind.VALUE, 1, 0, write.ticket or write.put_id, b"v")
        after = mint(self.held, Dot(b"n" * 30, write.number), replaced, body).state
        put_id = write.put_id + write.ticket
        self.history.on_minted("n1", 30, b"k", put_id, EMPTY_CLOCK, self.held, after)
        self.held = after

    def end_second(self, how: str) -> list[str]:
        if how == "overtaken":
            self.history.on_overtaken("n1", 30, b"k", self.second.put_id, EMPTY_CLOCK, self.held)
        else:
            self.mint(self.second, clock_of(self.held) if how == "replaces" else EMPTY_CLOCK)
        return [violation.rule for violation in self.history.violations]


def ticket(number: int, issuer: bytes = ISSUER) -> bytes:
    return issuer + number.to_bytes(6)


@pytest.mark.parametrize("how", ["replaces", "overtaken", "sibling"])
@pytest.mark.parametrize(
    "first, second, right",
    [
        (ticket(1), ticket(2), "replaces"),
        (ticket(2), ticket(1), "overtaken"),
        (ticket(1, OTHER_ISSUER), ticket(2), "sibling"),
        (ticket(2, OTHER_ISSUER), ticket(1), "sibling"),
        (b"", ticket(1), "sibling"),
        (ticket(1), b"", "sibling"),
    ],
    ids=["higher", "lower", "foreign higher", "foreign lower", "first lacks", "second lacks"],
)
def test_checker_allows_one_result_of_a_race(first, second, right, how) -> None:
    assert (Race(first, second).end_second(how) == []) == (how == right)


def test_checker_reports_a_put_that_is_overtaken_by_one_that_had_read_before_it_began() -> None:
    assert Race(ticket(2), ticket(1), second_began=11).end_second("overtaken") == ["rivals"]


def test_checker_reports_a_put_that_reads_twice() -> None:
    race = Race(ticket(1), ticket(2))
    race.history.on_clock_read(b"k", race.second.put_id, ClockRead(40, b"", ticket(3)))
    assert [violation.rule for violation in race.history.violations] == ["replaces"]


@pytest.mark.parametrize("copies", [0, 1, 2])
def test_overtaken_put_needs_the_copies_of_its_rival(copies: int) -> None:
    race = Race(ticket(2), ticket(1))
    race.end_second("overtaken")
    history, race.second.outcome = race.history, OK
    history.on_acknowledged(race.second, 40, [race.held] * copies)
    assert [one.rule for one in history.violations] == ["quorum"] * (copies < 2)
    history.finals[b"k"], history.owners[b"k"] = {"n1": race.held} if copies else {}, ("n1",)
    assert ("nothing_lost" in complaints(history)) == (not copies)


# ---- which losses are allowed


def test_checker_accepts_a_delete_acknowledged_after_its_tombstone_was_collected(
    sound: History,
) -> None:
    """A retry completed the delete, and the tombstone was reaped before the reply arrived."""
    changed = copy.deepcopy(sound)
    write = next(w for w in changed.writes if w.outcome == OK and w.w == 2)
    dots = changed._dots_of(write.key)[write.number]
    other = encode(State(Clock(), ()))
    held = encode(State(Clock().with_dot(dots[0]), (_tombstone(dots[0]),)))
    for before, rules in ((other, ["quorum"]), (held, [])):
        changed.violations.clear()
        changed.reaped = {write.key: [ReapEvent(0, "n1", before, None, 1 << 50)]}
        changed.on_acknowledged(write, 0, [None, None, None])
        assert [violation.rule for violation in changed.violations] == rules


def _tombstone(dot: Dot) -> Version:
    return Version(dot, int(Kind.TOMBSTONE), 0, 0, bytes(16), b"")


def test_write_with_unknown_outcome_may_be_lost(sound: History) -> None:
    changed = copy.deepcopy(sound)
    for write in changed.writes:
        write.outcome = UNKNOWN
    every_copy_vanishes(changed)
    assert "nothing_lost" not in complaints(changed)


def forget(history: History, at: int, at_owners: tuple[bytes | None, ...] = ()) -> None:
    """Record that a node lost the key at time `at`, while the owners held `at_owners`."""
    state = next(iter(history.finals[key_of(history)].values()))
    history.on_lost_writes(key_of(history), at, (state, None), at_owners, at_owners)


def test_checker_excuses_a_lost_write_if_a_fault_destroyed_its_last_copy(sound: History) -> None:
    changed = copy.deepcopy(sound)
    forget(changed, at=10**9)
    every_copy_vanishes(changed)
    assert "nothing_lost" not in complaints(changed)


def test_checker_reports_data_loss_if_a_write_survived_a_fault_but_vanished_later(
    sound: History,
) -> None:
    changed = copy.deepcopy(sound)
    forget(changed, 10**9, (next(iter(changed.finals[key_of(changed)].values())),))
    every_copy_vanishes(changed)
    assert "nothing_lost" in complaints(changed)


def test_checker_reports_the_loss_of_a_write_that_was_recovered_after_an_earlier_fault(
    sound: History,
) -> None:
    changed = copy.deepcopy(sound)
    forget(changed, at=10**9)
    state = next(iter(changed.finals[key_of(changed)].values()))
    changed.on_logged("n1", 10**9, key_of(changed), state)
    every_copy_vanishes(changed)
    assert "nothing_lost" in complaints(changed)


def only_version(*writers: int) -> bytes:
    """Return a state whose clock has one write of each writer, and whose version is the last's."""
    dots = [Dot(bytes([one]) * 30, 1) for one in writers]
    version = Version(dots[-1], Kind.VALUE, 0, 0, bytes(16), b"")
    return encode(State(Clock(dict(dots)), (version,)))


@pytest.mark.parametrize(
    "collected, destroyed, left, lost",
    [
        ([], [1], [2], {1}),
        ([([1, 2], [2])], [1], [2], set()),
        ([([1, 2], [2]), ([2, 3], [3])], [1], [3], set()),
        ([([1, 2], [2])], [1], [3], {1}),
        ([([1, 2], [2])], [2], [], {1, 2}),
        ([([1, 2], [2]), ([2], [])], [1], [], set()),
        ([([1, 2], [])], [3], [], {3}),
    ],
)
def test_checker_reports_no_loss_of_a_garbage_collected_write_if_a_newer_version_survives(
    collected, destroyed, left, lost
) -> None:
    def state(writers):
        return only_version(*writers) if writers else None

    history = History(by_dot={(b"k", Dot(bytes([one]) * 30, 1)): one for one in (1, 2, 3)})
    history.reaped[b"k"] = [ReapEvent(0, "n1", state(a), state(b), 0) for a, b in collected]
    history.on_lost_writes(b"k", 1, (state(destroyed), None), [state(left)], [state(left)])
    assert history.lost == set(history.unowned) == lost


@pytest.mark.parametrize("at_read, is_due", [(False, True), (True, False)])
def test_checker_lets_a_read_miss_a_write_only_if_it_was_lost_before_the_read(
    sound: History, at_read: bool, is_due: bool
) -> None:
    changed = copy.deepcopy(sound)
    a_strict_read_finds_nothing(changed)
    read = [r for r in changed.reads if r.outcome == OK and r.state is None][-1]
    at = max(write.ended for write in changed.writes if write.ended < read.invoked) + 1
    forget(changed, at if at_read else 10**9)
    assert ("reads_see_writes" in complaints(changed)) is is_due


def test_checker_does_not_excuse_a_stale_quorum_read_just_because_one_replica_lost_data(
    sound: History,
) -> None:
    """A read may miss a write that one owner lost only if the write used a lowered W."""
    changed = copy.deepcopy(sound)
    a_strict_read_finds_nothing(changed)
    read = [r for r in changed.reads if r.outcome == OK and r.state is None][-1]
    at = max(write.ended for write in changed.writes if write.ended < read.invoked) + 1
    forget(changed, at, (next(iter(changed.finals[key_of(changed)].values())),))
    assert "reads_see_writes" in complaints(changed)
    changed.config = replace(changed.config, w=3)
    assert "reads_see_writes" not in complaints(changed)


def test_checker_lets_a_read_flagged_as_degraded_miss_writes(sound: History) -> None:
    changed = copy.deepcopy(sound)
    a_strict_read_finds_nothing(changed)
    for read in changed.reads:
        read.degraded = True
    assert "reads_see_writes" not in complaints(changed)


def test_checker_does_not_expect_garbage_collected_data_to_survive_a_restart() -> None:
    """After a restart, all synced data must be present unless it was deleted on purpose."""
    one, other = b"1" * 30, b"2" * 30

    def held(vector: dict[bytes, int], *dots: Dot) -> bytes:
        versions = [Version(dot, Kind.VALUE, 0, 0, bytes(16), b"") for dot in dots]
        return encode(State(Clock(vector), tuple(versions)))

    synced = held({one: 3, other: 1}, Dot(other, 1))
    assert without_reaped(synced, None) is None
    assert without_reaped(synced, held({one: 3, other: 2}, Dot(other, 2))) == synced
    without_one = held({other: 1}, Dot(other, 1))
    assert without_reaped(synced, held({other: 2}, Dot(other, 2))) == without_one
    assert without_reaped(synced, held({b"3" * 30: 1}, Dot(b"3" * 30, 1))) is None


@pytest.mark.parametrize("is_degraded", [False, True])
@pytest.mark.parametrize("is_left_behind", [False, True])
def test_only_a_degraded_read_may_show_the_old_value_of_a_replaced_node(
    sound, is_degraded, is_left_behind
):
    history = copy.deepcopy(sound)
    read, old = last_read(history), history.mints[0]
    history.reaped[read.key] = [ReapEvent(read.invoked - 1, "n1", read.state, None, 0)]
    read.state, read.degraded = old.after, is_degraded
    history.left_behind[read.key] = {old.dot} if is_left_behind else set()
    assert ("nothing_revived" in complaints(history)) != (is_degraded and is_left_behind)
