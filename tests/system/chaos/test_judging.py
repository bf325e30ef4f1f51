"""Tests that the drills' checkers accept a real history and reject a corrupted one.

The history comes from real clients and servers in virtual time, with one node killed. Each case
alters one detail as a bug would, and expects the responsible checker to report it.
"""

import asyncio
import copy
import random
from collections.abc import Callable
from functools import reduce
from pathlib import Path

import pytest

from dynamo_ray import CONCURRENT
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.clock import Clock
from dynamo_ray.core.versions.context import CLOCK_AT
from dynamo_ray.core.versions.duplicate_puts import mark_of, with_mark
from dynamo_ray.core.versions.version import encode_clock, purged
from dynamo_ray.sim.checkers.history import FAILED, OK, UNKNOWN, History, Read, Write, decode
from tests.core.histories import dot, state, version
from tests.support.loopback import Loopback, run, until
from tests.system.chaos import judging
from tests.system.chaos.drills import SECOND, counted
from tests.system.chaos.recording import Recorder

DONE = 400


async def recorded(folder: Path) -> History:
    async with Loopback(folder, settings=Settings(partitions=8)) as cluster:
        client, recorder = await cluster.connect(), Recorder("test")
        working = recorder.run(client, "client", own=2, strict=2, shared=2)

        async def scenario() -> None:
            await until(lambda: len(recorder.history.writes) > DONE // 2, 20)
            await cluster.kill_node("n2")
            await until(lambda: len(recorder.history.writes) > DONE, 20)
            await cluster.start_node("n2", first_start=False)
            recorder.going = False

        await asyncio.gather(working, scenario())
        return await with_final_states(recorder.history, cluster, 20)


async def recorded_with_hedges(folder: Path, seed: int) -> History:
    """Return a history in which members' messages are delayed, so that puts are minted twice."""
    rng = random.Random(seed)
    async with Loopback(folder, settings=Settings(partitions=8)) as cluster:
        client, recorder = await cluster.connect(), Recorder("test")

        async def delay() -> None:
            for _ in range(25):
                links = cluster._transports(rng.choice([*cluster.coordinators, *cluster.nodes]))
                paused = rng.sample(links, rng.randint(1, len(links)))
                for one in paused:
                    one.pause_reading()
                await asyncio.sleep(rng.uniform(0.005, 0.06))
                for one in paused:
                    one.resume_reading()
            recorder.going = False

        await asyncio.gather(recorder.run(client, "client", shared=4), delay(), delay())
        return await with_final_states(recorder.history, cluster, 600)


async def with_final_states(history: History, cluster: Loopback, timeout_s: float) -> History:
    keys = {write.key for write in history.writes}
    await until(lambda: not cluster.hints() and not cluster.differing(keys), timeout_s)
    for key in keys:
        states = cluster.states_of(key).items()
        history.finals[key] = {name: one for name, one in states if one is not None}
        history.owners[key] = tuple(cluster.owners_of(key))
    return history


@pytest.fixture(scope="module")
def real(tmp_path_factory: pytest.TempPathFactory) -> History:
    history: History = run(recorded(tmp_path_factory.mktemp("judging")))
    return history


def last_of(history: History, strict: bool) -> Write:
    """Return the last acknowledged strict or sloppy write to a single-writer key."""
    own = [
        w for w in history.writes if w.outcome == OK and w.strict == strict and b"|" not in w.value
    ]
    return own[-1]


def remove_value_from_all_replicas(history: History) -> None:
    del history.finals[last_of(history, True).key]


def remove_value_from_one_owner(history: History) -> None:
    key = last_of(history, True).key
    del history.finals[key][history.owners[key][0]]


def store_value_on_all_nodes(history: History) -> None:
    key = last_of(history, True).key
    (state, *_) = history.finals[key].values()
    history.finals[key] |= {name: state for name in ("n1", "n2", "n3", "n4", "n5")}


def mark_acknowledged_write_as_failed(history: History) -> None:
    last_of(history, True).outcome = FAILED


def change_acknowledged_value(history: History) -> None:
    last_of(history, True).value = b"something else"


def show_value_that_was_never_written(history: History) -> None:
    write = last_of(history, False)
    write.value, write.outcome, write.token = b"something else", UNKNOWN, None


def return_stale_value_to_last_read(history: History) -> None:
    reads = [one for one in history.reads if one.strict and one.key == last_of(history, True).key]
    reads[-1].state = reads[0].state


def return_no_value_to_last_read(history: History) -> None:
    last = last_of(history, True)
    [one for one in history.reads if one.key == last.key][-1].state = None


def give_later_context_to_read(history: History) -> None:
    reads = [one for one in history.reads if one.key == last_of(history, True).key and one.state]
    reads[0].token = reads[-1].token


def give_later_context_to_put(history: History) -> None:
    last = last_of(history, True)
    writes = [one for one in history.writes if one.key == last.key and one.outcome == OK]
    writes[0].token = last.token


def give_same_context_to_two_puts(history: History) -> None:
    last = last_of(history, True)
    *_, before = (w for w in history.writes if w.key == last.key and w.token and w is not last)
    last.token, last.context = before.token, before.context


def drop_a_sibling(history: History) -> None:
    """Mark the last put as concurrent, so that the version it replaced appears to be lost."""
    last = last_of(history, True)
    last.context = CONCURRENT


def drop_an_element(history: History) -> None:
    """Add an element to an acknowledged write, so that it appears to be lost from the set."""
    write = next(one for one in history.writes if one.key in history.styles and one.outcome == OK)
    assert write.value is not None
    write.value += b",+never seen again"


CHANGES: list[tuple[Callable[[History], None], str]] = [
    (remove_value_from_all_replicas, "nothing_lost"),
    (remove_value_from_one_owner, "copies_equal"),
    (store_value_on_all_nodes, "copies_equal"),
    (mark_acknowledged_write_as_failed, "nothing_invented"),
    (change_acknowledged_value, "nothing_invented"),
    (show_value_that_was_never_written, "nothing_invented"),
    (return_stale_value_to_last_read, "reads_see_writes"),
    (return_no_value_to_last_read, "reads_see_writes"),
    (give_later_context_to_read, "contexts_sound"),
    (give_later_context_to_put, "no_breach"),
    (give_same_context_to_two_puts, "no_breach"),
    (drop_a_sibling, "siblings_sound"),
    (drop_an_element, "elements_kept"),
]


@pytest.mark.extended
def test_recorded_history_passes_all_checkers(real: History) -> None:
    """The real history passes, and is not trivial: it has siblings and mostly successful writes."""
    history = copy.deepcopy(real)
    found = [one for one in judging.judged(history).values() if not one.ok]
    assert found == []
    acknowledged = [write for write in history.writes if write.outcome == OK]
    assert len(acknowledged) > DONE * 0.9
    assert len(history.mints) >= len(acknowledged)
    states = [decode(read.state) for read in history.reads if read.state]
    assert any(len(state.versions) > 1 for state in states)


@pytest.mark.extended
@pytest.mark.parametrize("change, checker", CHANGES, ids=lambda one: getattr(one, "__name__", one))
def test_altered_history_is_rejected_by_its_checker(
    real: History, change: Callable[[History], None], checker: str
) -> None:
    history = copy.deepcopy(real)
    change(history)
    assert not judging.judged(history)[checker].ok


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(6))
def test_history_with_hedged_puts_passes_all_checkers(tmp_path, seed) -> None:
    history = run(recorded_with_hedges(tmp_path, seed))
    assert [one for one in judging.judged(history).values() if not one.ok] == []


@pytest.mark.parametrize(("value", "is_sound"), [(b"1", True), (b"2", False)])
def test_context_of_a_put_may_gain_a_duplicate_but_no_unseen_put(value, is_sound) -> None:
    def token(*dots):
        clock = encode_clock(reduce(Clock.with_dot, dots, Clock()))
        return bytes(CLOCK_AT) + with_mark(clock, mark_of(b"", b"1" * 16))

    first, other, own = dot("a", 1), dot("b", 1), dot("b", 2)
    history = History()
    for n, given, returned in (
        (1, CONCURRENT, token(first)),
        (2, CONCURRENT, None),
        (3, token(first), token(first, other, own)),
    ):
        write = Write(n, "w", b"k", b"%d" % n, given, b"", 0, 2, False, n, n, UNKNOWN)
        write.outcome, write.token = OK if returned else UNKNOWN, returned
        history.writes.append(write)
    history.reads.append(Read("r", b"k", 2, True, 3, 4, UNKNOWN))
    history.reads[0].state = state(version(other, value))
    verdicts = judging.judged(history)
    assert verdicts["no_breach"].ok and verdicts["contexts_sound"].ok == is_sound
    assert {one.dot: one.write for one in history.mints} == {first: 1, other: int(value), own: 3}


@pytest.mark.parametrize(("shown", "writes"), [(b"v", [7]), (b"never written", [])])
def test_version_that_shows_only_a_hash_is_traced_to_its_write(shown, writes) -> None:
    history = History()
    history.writes.append(Write(7, "w", b"k", b"v", None, b"", 0, 2, False, 1, 2, UNKNOWN))
    history.reads.append(Read("r", b"k", 2, True, 3, 4, OK))
    history.reads[0].state = state(purged(version(dot("a", 1), shown)))
    judging.work_out_mints(history)
    assert [one.write for one in history.mints] == writes


def test_failed_requests_and_outages_are_counted_only_after_the_fault() -> None:
    """Only requests after the fault count. A gap is a worker's time without a successful reply."""
    history = History()
    times = [
        (0.1, 0.2, OK),
        (1.1, 1.2, OK),
        (1.3, 1.4, FAILED),
        (1.5, 3.2, UNKNOWN),
        (3.3, 3.4, OK),
    ]
    for number, (began, ended, outcome) in enumerate(times):
        us = int(began * SECOND), int(ended * SECOND)
        history.writes.append(
            Write(number, "w", b"k", b"v", None, b"", 0, 2, False, us[0], us[1], outcome)
        )
        history.reads.append(Read("r", b"k", 2, True, us[0], us[1], outcome))
    drilled = counted("fault", history, 1 * SECOND, 3 * SECOND)
    assert (drilled.puts, drilled.puts_failed, drilled.puts_unknown) == (4, 1, 1)
    assert (drilled.gets, drilled.gets_failed, drilled.strict_failed) == (0, 0, 2)
    assert drilled.longest_gap_s == 2.2
