"""Tests that the failover benchmark sees pauses, failures and lost writes, and causes faults."""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from xml.etree import ElementTree

import pytest

from benchmarks.harness import pauser, schedule
from benchmarks.harness.faults import (
    HUNG,
    KILLED,
    PAUSING,
    RHYTHMS_S,
    THROTTLED,
    Fault,
    stopping,
)
from benchmarks.harness.processes import family
from benchmarks.harness.retries import until
from benchmarks.harness.schedule import Run, count_siblings, run_schedule
from benchmarks.harness.workloads import Missing
from benchmarks.peers.redis_servers import require_redis
from benchmarks.questions.latency_across_failure.__main__ import ORDINARY, selected
from benchmarks.questions.latency_across_failure.clusters import dynamo_in, exact_keys_in
from benchmarks.questions.latency_across_failure.etcd import running_etcd
from benchmarks.questions.latency_across_failure.hangs import Hangs, hang_table
from benchmarks.questions.latency_across_failure.headline import headline_table
from benchmarks.questions.latency_across_failure.picture import curve_of, svg_of
from benchmarks.questions.latency_across_failure.rounds import measure_round
from benchmarks.questions.latency_across_failure.sentinel import watched_redis
from benchmarks.questions.latency_across_failure.table import Results, Speed, table


class Scripted:
    """A store whose keys say how it misbehaves. Only its pauses and waits move the clock."""

    errors: tuple[type[Exception], ...] = (ConnectionError,)

    def __init__(self) -> None:
        self.now = 0.0
        self._values: dict[bytes, bytes] = {}

    def get(self, key: bytes) -> bytes:
        if key == b"unreadable":
            raise ConnectionError
        if key == b"slow":
            self.now += 5
        return b"context of " + key

    def put(self, key: bytes, value: bytes, context: bytes) -> None:
        assert context == b"context of " + key
        if key == b"unwritable":
            raise ConnectionError
        self._values[key] = b"an older value" if key == b"forgotten" else value

    def values_of(self, keys: Sequence[bytes]) -> list[Sequence[bytes | None]]:
        return [(self._values.get(key),) * (1 + (key == b"twice")) for key in keys]

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Scripted:
    scripted = Scripted()
    monkeypatch.setattr(schedule, "perf_counter", lambda: scripted.now)
    monkeypatch.setattr(schedule, "time", scripted)
    monkeypatch.setattr(schedule, "SPIN_S", 0)
    return scripted


def test_stall_adds_to_the_latency_of_every_call_scheduled_during_it(store: Scripted) -> None:
    run = run_schedule(store, [b"a", b"slow", b"b", b"c", b"d"], period_s=2)
    assert (run.gets_s, run.puts_s) == ([0, 5, 3, 1, 0], [0, 4, 2, 0, 0])
    assert (run.longest_pause_s, run.failed, run.lost) == (6, 0, 0)
    assert run.timeline[1:5] == [(1, 0), (2, 5), (3, 4), (4, 3)]


def test_missing_value_counts_as_lost_only_if_its_put_was_acknowledged(store: Scripted) -> None:
    run = run_schedule(store, [b"a", b"forgotten", b"unwritable", b"unreadable"], period_s=2)
    assert (run.failed, run.lost, len(run.gets_s), len(run.puts_s)) == (2, 1, 4, 3)


def test_benchmark_aborts_if_the_store_falls_far_behind_the_schedule(store: Scripted) -> None:
    with pytest.raises(TimeoutError, match="behind the schedule"):
        run_schedule(store, [b"slow"] * 10, period_s=0.5)


def test_keys_with_several_values_are_counted(store: Scripted) -> None:
    assert count_siblings(store, [b"a", b"twice", b"b"]) == 1


def test_results_table_computes_percentiles_from_the_pooled_samples_of_all_runs() -> None:
    healthy = Run([0.001] * 1000, [0.005] * 1000, 0.01)
    runs = [Run([0.001] * 1000, [0.002], 0.5, 1, 0, 2), Run([0.25] * 2, [0.002], 0.25, 2, 4, 3)]
    lines = table({"store": Results({None: [healthy], Fault("node", HUNG): runs}, [0.003])})
    assert lines[2:4] == [
        "| store, healthy | 1.00 / 1.00 | 5.00 / 5.00 | 1.00 × | 0 | 0 | |",
        "| store, node hung | 1.00 / 250 | 2.00 / – | 50.0 × | 3 | 4 | 5 |",
    ]
    assert "- store, node hung: 500; 250" in lines and lines[-1] == "- store: 3.00"


def test_rows_are_selected_by_their_text() -> None:
    assert selected(ORDINARY, ["node hung", "Redis, replica k"]) == {
        "dynamo_ray": [Fault("node", HUNG)],
        "Redis": [Fault("replica", KILLED)],
    }


def test_picture_shows_the_slowest_calls_of_the_median_round() -> None:
    runs = [Run(longest_pause_s=s, timeline=[(0, s), (0.01, 1e-4), (1, 1e-3)]) for s in (3, 1, 2)]
    assert [ms for _, ms in curve_of(runs)] == [2000, 1]
    faults = Fault("node", HUNG), Fault("node", PAUSING), Fault("coordinator", HUNG)
    picture = ElementTree.fromstring(svg_of({"store": Results(dict.fromkeys(faults, runs))}, 2))
    words = {one.text for one in picture}
    assert {"SIGSTOP", "SIGCONT", "10,000 ms", "store: a node"} <= words and "SIGKILL" not in words


def test_pauser_keeps_its_rhythm_and_ends_on_time(monkeypatch: pytest.MonkeyPatch) -> None:
    events: list[object] = []
    monkeypatch.setattr(pauser, "_sleep_until", lambda due: events.append(due) or True)
    monkeypatch.setattr(pauser.os, "kill", lambda pid, number: events.append(number.name))
    pauser.pause(1, from_s=10, until_s=16, stop_s=4, period_s=5)
    assert events == [10, "SIGSTOP", 14, "SIGCONT", 15, "SIGSTOP", 16, "SIGCONT"]


@pytest.fixture
def victim() -> Iterator[int]:
    with subprocess.Popen(["sleep", "600"]) as process:
        yield process.pid
        process.kill()


def has_changed(pid: int, how: int) -> bool:
    return bool(os.waitpid(pid, how | os.WNOHANG)[0])


@pytest.mark.extended
def test_stopped_process_is_continued_after_an_error(victim: int, monkeypatch) -> None:
    monkeypatch.setitem(RHYTHMS_S, THROTTLED, (600, 600))
    with pytest.raises(KeyError), stopping(victim, Fault("node", THROTTLED), 600):
        until(lambda: has_changed(victim, os.WUNTRACED), "the stop", 60)
        raise KeyError
    until(lambda: has_changed(victim, os.WCONTINUED), "the process to continue")


@pytest.mark.ray
@pytest.mark.slow
def test_failover_benchmark_completes_on_ray_with_a_hang_and_a_kill(
    ray_here: str, tmp_path: Path
) -> None:
    results, faults = Results(), [Fault("node", KILLED), Fault("coordinator", HUNG)]
    measure_round(partial(dynamo_in, tmp_path), faults, 0.5, results)
    for fault in faults:
        [run] = results.runs[fault]
        assert (len(run.puts_s), run.failed, run.lost) == (250, 0, 0) and run.siblings is not None


@pytest.mark.ray
@pytest.mark.slow
def test_benchmark_loses_no_linearizable_put_when_a_node_is_killed(
    ray_here: str, tmp_path: Path
) -> None:
    results, fault = Results(), Fault("node", KILLED)
    measure_round(partial(exact_keys_in, tmp_path), [fault], 0.5, results, is_exact=True)
    [run] = results.runs[fault]
    assert (len(run.puts_s), run.failed, run.lost) == (50, 0, 0)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("etcd"), reason="etcd is not installed")
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_etcd_client_moves_to_the_new_leader(number: int) -> None:
    with running_etcd() as etcd:
        first = etcd._leader
        os.kill(etcd.pid_of("leader"), number)
        etcd.put(b"key", b"value", None)
        assert etcd.values_of([b"key"]) == [(b"value",)]
        assert etcd._leader != first


@pytest.mark.slow
def test_redis_sentinel_fails_over_and_the_benchmark_leaves_no_process() -> None:
    try:
        require_redis(hiredis=True)
    except Missing as missing:
        pytest.skip(str(missing))
    before = set(family())
    results, faults = Results(), [Fault("master", KILLED), Fault("replica", HUNG)]
    measure_round(watched_redis, faults, 0.5, results)
    for fault in faults:
        [run] = results.runs[fault]
        assert len(run.gets_s) == 250 and run.puts_s
    assert set(family()) <= before


def test_hangs_are_reported_by_their_median_and_their_worst() -> None:
    runs = [Run([0.001, slowest_s], [0.002], failed=1) for slowest_s in (0.02, 0.5, 0.03)]
    paces = [[10, 10, 9, low, 9, 10, low // 2, 10] for low in (8, 2, 6)]
    assert hang_table(Hangs(runs, runs[:1], paces), seconds=2)[2:] == [
        "| slowest call, idle machine | 30.0 ms | 500 ms |",
        "| slowest call, half a core taken | 20.0 ms | 20.0 ms |",
        "| lowest pace while it hangs | 0.60 × | 0.20 × |",
        "| lowest pace after it wakes | 0.30 × | 0.10 × |",
        "Calls failed: 4. Puts lost: 0.",
    ]


def test_headline_has_a_column_for_each_store_with_the_median_round_and_the_higher_tail() -> None:
    def runs(get_s: float, put_s: float) -> list[Run]:
        return [Run([get_s] * 2000, [put_s] * 2000)]

    faults = {Fault("node", KILLED): runs(0.07, 0.05), Fault("node", HUNG): runs(0.02, 0.03)}
    speeds = [Speed(1e-4 * times, 2e-4 * times, 3e4 / times, 1e4 / times) for times in (1, 2, 9)]
    head, _, *rows = headline_table(
        {"ours": Results({None: runs(0.004, 0.005)} | faults, [], speeds)}, seconds=8
    )
    assert head == "| from one Python client | ours |"
    assert rows[-1].startswith("| the same if it hangs for 3 s |")
    cells = [row.split(" | ")[1].removesuffix(" |") for row in rows]
    assert cells == ["200 µs; 400 µs", "15,000; 5,000", "5.00 ms", "70.0 ms", "30.0 ms"]
