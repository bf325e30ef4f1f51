"""Chaos drills that kill, suspend, reset and cut off real members under load.

The assertions are mostly about counts. Time limits are generous multiples of the time to suspect an
unresponsive node. `make chaos` runs all drills, and `make test-all` those not marked slow: one for
each way in which a replica catches up.
"""

import asyncio
import os
import shutil
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import dynamo_ray
from tests.system.chaos.clusters import DrillCluster, wait
from tests.system.chaos.drills import DrillResult, Outside, drill
from tests.system.chaos.expectations import GAP_S, assert_nothing_failed, assert_sound
from tests.system.chaos.sockets import cut, hindrance, reset_all

pytestmark = [pytest.mark.ray, pytest.mark.chaos, pytest.mark.timeout(240)]
slow = pytest.mark.slow

KILL, STOP, GO_ON = signal.SIGKILL, signal.SIGSTOP, signal.SIGCONT
NODES = [f"n{i}" for i in range(1, 6)]
COORDINATORS = ["c1", "c2"]
# A request may use up its whole timeout before the client retries.
LONGEST_S = 2.0 + GAP_S
WORKERS = 10
# Clients look up a lost coordinator every half second, because its port may have changed.
FOUND_AGAIN_S = 1.0
Keep = Callable[[DrillResult], DrillResult]


@pytest.fixture
def whole(cluster: DrillCluster) -> DrillCluster:
    wait(cluster.is_whole, what="a whole cluster")
    return cluster


def assert_writes_went_on(drilled: DrillResult) -> None:
    """Assert that no put was refused, and that at most one per worker has an unknown outcome."""
    assert drilled.puts_failed == 0, drilled.errors
    assert drilled.puts_unknown <= WORKERS, drilled.errors
    assert drilled.longest_gap_s < LONGEST_S
    assert_sound(drilled)


def killed(cluster: DrillCluster, fault: str, *names: str) -> DrillResult:
    """Run a drill that kills the named members at once and waits for Ray to restart them."""
    pids: dict[str, int] = {}
    return drill(
        cluster,
        fault,
        lambda: pids.update(cluster.signal(KILL, *names)),
        lambda: cluster.wait_until_back(pids),
        lasts_s=1.0,
        victims=names,
    )


def stopped(cluster: DrillCluster, fault: str, *names: str, lasts_s: float = 3.0) -> DrillResult:
    """Run a drill that suspends the named members for `lasts_s`; Ray must not restart them."""
    before = cluster.pids()

    def go_on() -> None:
        for name in names:
            os.kill(before[name], GO_ON)

    stop = lambda: cluster.signal(STOP, *names)  # noqa: E731
    drilled = drill(cluster, fault, stop, go_on, lasts_s=lasts_s, victims=names)
    assert cluster.pids() == before
    return drilled


def test_killed_node_recovers_without_failed_requests(whole: DrillCluster, keep: Keep) -> None:
    """A killed node restarts with its data, as a new incarnation."""
    before = {node.name: node for node in whole.status().nodes}["n2"]
    assert_nothing_failed(keep(killed(whole, "a node is killed", "n2")))
    after = {node.name: node for node in whole.status().nodes}["n2"]
    assert after.incarnation > before.incarnation
    assert after.keys > 0 and after.recovery["records"] > 0


def test_node_that_lost_its_disk_gets_back_keys_that_nobody_reads(
    whole: DrillCluster, keep: Keep, folder: Path
) -> None:
    """Reads and writes repair the keys of the load, so only idle keys prove the rebuild."""
    idle = {b"idle %d" % number: b"%d" % number for number in range(200)}
    with dynamo_ray.connect(address=whole.addresses, token=whole.token, timeout_s=20) as client:
        client.put_many(idle, w=3, strict=True)
    before = asyncio.run(whole.copies(set(idle)))
    assert any("n4" in copies for copies in before.values())
    pids: dict[str, int] = {}

    def lose_disk() -> None:
        pids.update(whole.signal(STOP, "n4"))  # Ray would restart a killed node during the removal
        try:
            shutil.rmtree(folder / "nodes/n4")
        finally:
            os.kill(pids["n4"], KILL)

    def wait_until_rebuilt() -> None:
        whole.wait_until_back(pids)
        wait(lambda: asyncio.run(whole.copies(set(idle))) == before, what="the idle keys")
        wait(lambda: not any(one.doubted for one in whole.status().nodes), what="all partitions")

    fault = "a node loses its disk"
    assert_nothing_failed(keep(drill(whole, fault, lose_disk, wait_until_rebuilt, 1.0, ["n4"])))
    assert {node.name: node for node in whole.status().nodes}["n4"].recovery["records"] == 0


@slow
@pytest.mark.timeout(900)
def test_node_that_starts_from_an_old_disk_says_so_and_rebuilds(
    whole: DrillCluster, keep: Keep, folder: Path, tmp_path: Path
) -> None:
    def while_suspended(change, then) -> None:
        pid = whole.signal(STOP, "n5")["n5"]
        try:
            change()
        finally:
            os.kill(pid, then)

    def restore() -> None:
        shutil.rmtree(disk)
        shutil.copytree(tmp_path / "copy", disk)

    def is_rebuilt() -> bool:
        status = whole.status()
        is_reported = any("n5 started from an old copy" in str(one.advice) for one in status.nodes)
        return is_reported and status.healthy and not any(one.doubted for one in status.nodes)

    disk = folder / "nodes/n5"
    while_suspended(lambda: shutil.copytree(disk, tmp_path / "copy"), GO_ON)
    killed(whole, "a node is killed after a copy of its disk", "n5")
    steps = (
        lambda: while_suspended(restore, KILL),
        lambda: wait(is_rebuilt, 150, what="the rebuild"),
    )
    assert_nothing_failed(keep(drill(whole, "a node gets an old disk", *steps, 1.0, ["n5"])))


@slow
def test_killed_coordinator_causes_no_failed_requests(whole: DrillCluster, keep: Keep) -> None:
    assert_nothing_failed(keep(killed(whole, "a coordinator is killed", "c1")))


@slow
def test_node_cut_off_from_network_causes_no_failed_requests(
    whole: DrillCluster, keep: Keep
) -> None:
    """No request fails while all packets to and from a running node are silently dropped."""
    drilled = keep(cut_off(whole, "a node is cut off for 5 s", "n5"))
    assert_nothing_failed(drilled)
    assert drilled.detected_s is not None


@slow
def test_load_without_fault_has_no_failed_requests(whole: DrillCluster, keep: Keep) -> None:
    drilled = keep(drill(whole, "none"))
    assert_nothing_failed(drilled)
    assert drilled.strict_failed == 0


def test_paused_node_causes_no_failed_requests(whole: DrillCluster, keep: Keep) -> None:
    assert_nothing_failed(keep(stopped(whole, "a node is suspended for 3 s", "n3")))


@slow
def test_paused_coordinator_causes_no_failed_requests(whole: DrillCluster, keep: Keep) -> None:
    assert_nothing_failed(keep(stopped(whole, "a coordinator is suspended for 3 s", "c2")))


@slow
def test_paused_node_and_coordinator_cause_no_failed_requests(
    whole: DrillCluster, keep: Keep
) -> None:
    fault = "a node and a coordinator are suspended for 3 s"
    assert_nothing_failed(keep(stopped(whole, fault, "n4", "c1")), 2 * GAP_S)


@slow
def test_kill_of_both_coordinators_loses_no_write(whole: DrillCluster, keep: Keep) -> None:
    """No write is lost, although clients have no coordinator until Ray restarts one."""
    drilled = keep(killed(whole, "both coordinators are killed", *COORDINATORS))
    assert_sound(drilled)


@slow
def test_writes_continue_while_two_of_three_owners_are_killed(
    whole: DrillCluster, keep: Keep
) -> None:
    assert_writes_went_on(keep(killed(whole, "two nodes are killed", "n1", "n2")))


@slow
def test_writes_continue_while_two_of_three_owners_are_paused(
    whole: DrillCluster, keep: Keep
) -> None:
    """Sloppy writes continue. Strict writes, and reads that need the paused owners, may fail."""
    drilled = keep(stopped(whole, "two nodes are suspended for 4 s", "n3", "n4", lasts_s=4.0))
    assert_writes_went_on(drilled)
    assert drilled.strict_failed > 0


@slow
def test_reset_of_node_connections_causes_no_failed_requests(
    whole: DrillCluster, keep: Keep
) -> None:
    pid, ports = whole.pids()["n4"], whole.ports()
    _skip_without_socket_access(pid)
    count: list[int] = []
    reset = lambda: count.append(reset_all(pid, ports))  # noqa: E731
    drilled = keep(drill(whole, "all connections of a node are reset", reset, lasts_s=2.0))
    assert count[0] >= len(NODES) - 1
    assert_nothing_failed(drilled)


def test_both_sides_of_network_partition_accept_writes(
    whole: DrillCluster, keep: Keep, folder: Path
) -> None:
    """Both sides of a split accept writes, even to the same sets, and none of them is lost.

    One side has two nodes and the other three. Each side has a coordinator and clients.
    """
    with Outside(whole, folder / "home", "address") as outside:
        pids = whole.pids()
        _skip_without_socket_access(pids["n1"])
        here = [pids["n1"], pids["n2"], pids["c1"], outside.process.pid]
        there = [pids["n3"], pids["n4"], pids["n5"], pids["c2"], os.getpid()]
        drilled = keep(apart(whole, "split in two for 5 s", here, there, outside))
    assert drilled.puts_failed + drilled.puts_unknown <= drilled.puts // 100
    assert_sound(drilled)


@slow
def test_rolling_restart_causes_no_failed_requests(whole: DrillCluster, keep: Keep) -> None:
    def roll() -> None:
        for name in (*NODES, *COORDINATORS):
            whole.wait_until_back(whole.signal(KILL, name))
            wait(whole.is_whole, what=f"a whole cluster after {name}")
            time.sleep(FOUND_AGAIN_S)

    assert_nothing_failed(keep(drill(whole, "each member is killed, one by one", roll, lasts_s=0)))


def test_kill_of_all_members_loses_no_acknowledged_write(whole: DrillCluster, keep: Keep) -> None:
    """Requests fail while all members are down, but every acknowledged write survives."""
    drilled = keep(killed(whole, "all members are killed at once", *NODES, *COORDINATORS))
    assert_sound(drilled)


def cut_off(cluster: DrillCluster, fault: str, name: str) -> DrillResult:
    pids = cluster.pids()
    _skip_without_socket_access(pids[name])
    rest = [pid for other, pid in pids.items() if other != name]
    return apart(cluster, fault, [pids[name]], [*rest, os.getpid()], victims=[name])


def apart(
    cluster: DrillCluster,
    fault: str,
    here: list[int],
    there: list[int],
    outside: Outside | None = None,
    **options: Any,
) -> DrillResult:
    """Run a drill that drops all packets between the processes `here` and `there` for 5 s."""
    ports, cutting = cluster.ports(), ExitStack()
    begin = lambda: cutting.enter_context(cut(here, there, ports))  # noqa: E731
    return drill(cluster, fault, begin, cutting.close, 5.0, outside=outside, **options)


def _skip_without_socket_access(pid: int) -> None:
    if why := hindrance(pid):
        pytest.skip(why)
