"""Tests of the watchdog process that syncs a node's log if the node is killed."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from dynamo_ray.server.node import log_sync_watchdog as subject
from dynamo_ray.server.node.log_sync_watchdog import finalize_log
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.markers import ENDED, has_ended
from dynamo_ray.storage.ownership import LOCK
from tests.storage.stores import record, started

pytestmark = pytest.mark.extended

NODE = """
import os, signal, sys, time
from pathlib import Path
from dynamo_ray.server.node.log_sync_watchdog import LogSyncWatchdog
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.ownership import LOCK
from tests.storage.stores import record, started
store = started(RealDisk(sys.argv[1]))
closer = LogSyncWatchdog(sys.argv[1], LOCK)
store.append([record(n) for n in range(100)])
print(closer.pid, flush=True)
told = sys.stdin.readline()
if told == "close\\n":
    store.close()
    closer.dismiss()
    print("closed", flush=True)
if told == "leave\\n":  # as a worker of Ray's whose raylet is lost
    for task in Path("/proc/self/task").iterdir():
        for child in (task / "children").read_text().split():
            os.kill(int(child), signal.SIGKILL)
    os._exit(1)
time.sleep(60)
"""


@pytest.fixture
def node(tmp_path: Path) -> subprocess.Popen[str]:
    """Start a process that opens a data directory, appends records and starts a watchdog."""
    command = [sys.executable, "-c", NODE, str(tmp_path / "n")]
    pipe = subprocess.PIPE
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True)


def pid_of_watchdog(node: subprocess.Popen[str]) -> int:
    assert node.stdout is not None
    return int(node.stdout.readline())


def is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def test_watchdog_ignores_termination_signals_and_fsyncs_the_log_once_its_node_is_killed(
    node: subprocess.Popen[str], tmp_path: Path
) -> None:
    watchdog = pid_of_watchdog(node)
    for sign in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        os.kill(watchdog, sign)
    time.sleep(0.1)
    assert is_running(watchdog) and not (tmp_path / "n" / ENDED).exists()
    node.kill()
    node.communicate()
    until(lambda: not is_running(watchdog))
    disk = RealDisk(tmp_path / "n")
    assert has_ended(disk)
    disk.lock(LOCK)
    disk.close()


def test_watchdog_process_outlives_its_node_and_fsyncs_the_nodes_log(
    node: subprocess.Popen[str], tmp_path: Path
) -> None:
    watchdog = pid_of_watchdog(node)
    node.communicate("leave\n")
    until(lambda: not is_running(watchdog))
    disk = RealDisk(tmp_path / "n")
    assert has_ended(disk)
    disk.close()


def test_log_sync_watchdog_exits_and_records_nothing_if_the_node_closes_its_log_cleanly(
    node: subprocess.Popen[str], tmp_path: Path
) -> None:
    watchdog = pid_of_watchdog(node)
    assert node.stdin is not None and node.stdout is not None
    node.stdin.write("close\n")
    node.stdin.flush()
    assert node.stdout.readline() == "closed\n"
    until(lambda: not is_running(watchdog))
    node.kill()
    node.communicate()
    assert not (tmp_path / "n" / ENDED).exists()


def test_watchdog_does_not_mark_a_dead_nodes_log_as_durable_if_a_new_node_has_locked_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(subject, "LOCK_S", 0.1)
    store = started(RealDisk(tmp_path))
    store.append([record(1)])
    assert not finalize_log(str(tmp_path), LOCK)
    assert not (tmp_path / ENDED).exists()
    store.close()
