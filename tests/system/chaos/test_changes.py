"""Chaos drills that add, remove and replace nodes on real actors, under load and with kills.

Each change runs as a `dynamo-ray` command in its own process. `make chaos` runs all drills, and
`make test-all` those not marked slow.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.system.chaos.clusters import DrillCluster, _ran, wait
from tests.system.chaos.drills import DrillResult, drill
from tests.system.chaos.expectations import assert_nothing_failed, assert_sound

pytestmark = [pytest.mark.ray, pytest.mark.chaos, pytest.mark.timeout(300)]
slow = pytest.mark.slow

Keep = Callable[[DrillResult], DrillResult]
END = """
import sys
from dynamo_ray.actors import fleet
from dynamo_ray.actors.ray_cluster import attaching
attaching.attach_ray()
fleet.stopping.end(*sys.argv[1:])
"""


@pytest.fixture
def home(folder: Path) -> Path:
    return folder / "home"


@pytest.fixture
def whole(cluster: DrillCluster) -> DrillCluster:
    wait(cluster.is_whole, what="a whole cluster")
    return cluster


def changed(
    cluster: DrillCluster,
    home: Path,
    fault: str,
    *words: str,
    beside: Callable[[], None] | None = None,
) -> DrillResult:
    """Run a `dynamo-ray` command as a drill under load, with `beside` in a parallel thread."""

    def act() -> None:
        other = threading.Thread(target=beside) if beside else None
        if other is not None:
            other.start()
        cluster.command(home, *words)
        if other is not None:
            other.join()

    return drill(cluster, fault, act, lasts_s=0.0)


def names(cluster: DrillCluster) -> set[str]:
    return {node.name for node in cluster.status().nodes}


def killing(cluster: DrillCluster, name: str, after_s: float = 3.0) -> Callable[[], None]:
    """Return a function that kills the node after `after_s` and waits for Ray to restart it."""

    def kill() -> None:
        time.sleep(after_s)
        pid = next(node.pid for node in cluster.status().nodes if node.name == name)
        os.kill(pid, signal.SIGKILL)
        cluster.wait_until_back({name: pid})

    return kill


@slow
def test_adding_a_node_under_load_causes_no_failed_requests(
    whole: DrillCluster, home: Path, keep: Keep
) -> None:
    drilled = keep(changed(whole, home, "a node is added", "node", "add", "n6"))
    assert_nothing_failed(drilled)
    assert drilled.strict_failed == 0
    assert "n6" in names(whole)


@slow
def test_removing_a_node_under_load_causes_no_failed_requests(
    whole: DrillCluster, home: Path, keep: Keep
) -> None:
    drilled = keep(changed(whole, home, "a node is removed", "node", "remove", "n1"))
    assert_nothing_failed(drilled)
    assert drilled.strict_failed == 0
    assert "n1" not in names(whole)


def test_node_is_added_while_sending_node_is_killed(
    whole: DrillCluster, home: Path, keep: Keep
) -> None:
    fault = "a node is added while an old owner is killed"
    beside = killing(whole, "n2")
    assert_nothing_failed(keep(changed(whole, home, fault, "node", "add", "n7", beside=beside)))


@slow
def test_node_is_removed_while_receiving_node_is_killed(
    whole: DrillCluster, home: Path, keep: Keep
) -> None:
    fault = "a node is removed while a new owner is killed"
    if "n7" not in names(whole):  # the test that adds it is not among the slow ones
        whole.command(home, "node", "add", "n7")
    beside = killing(whole, "n3")
    assert_nothing_failed(keep(changed(whole, home, fault, "node", "remove", "n7", beside=beside)))


@slow
def test_node_that_is_gone_for_good_is_replaced(
    whole: DrillCluster, home: Path, keep: Keep
) -> None:
    """A node whose actor was killed permanently is replaced without failed puts."""
    fault = "a node is replaced"
    _ran([sys.executable, "-c", END, whole.name, "n4"], whole.ray, home)
    drilled = keep(changed(whole, home, fault, "node", "replace", "n4", "--by", "n8"))
    assert_sound(drilled)
    assert drilled.puts_failed == 0
    assert {"n8"} <= names(whole) and "n4" not in names(whole)
