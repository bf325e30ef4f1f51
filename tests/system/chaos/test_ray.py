"""Chaos drills that kill the GCS under load (rule no-central-service).

tests/system/machines kills raylets, because the members of this cluster all run on Ray's head.
"""

import asyncio
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.system.chaos.clusters import ROOT, DrillCluster, environment, wait
from tests.system.chaos.drills import DrillResult, Outside, drill
from tests.system.chaos.expectations import GAP_S, assert_nothing_failed

pytestmark = [pytest.mark.ray, pytest.mark.chaos, pytest.mark.slow, pytest.mark.timeout(400)]

BY_NAME = """
import dynamo_ray
with dynamo_ray.connect("{name}") as client:
    client.put("new:{key}", b"by name")
    assert client.get("new:{key}").value == b"by name"
"""
Keep = Callable[[DrillResult], DrillResult]


def test_requests_continue_after_gcs_is_killed(
    cluster: DrillCluster, keep: Keep, folder: Path
) -> None:
    """Without the GCS, existing and new clients still work, but killed members are not restarted.

    Ray's state is lost with the GCS here, so this must be the last test on the cluster.
    """
    wait(cluster.is_whole, what="a whole cluster")
    (gcs,) = cluster.ray_pids("gcs_server")
    home = folder / "home"
    with Outside(cluster, home, "ray") as outside:

        def kill() -> None:
            os.kill(gcs, signal.SIGKILL)
            asyncio.run(_new_by_address(cluster))
            _new_by_name(cluster, home)

        drilled = keep(drill(cluster, "the GCS is killed", kill, lasts_s=6.0, outside=outside))
    assert_nothing_failed(drilled)
    assert cluster.ray_pids("gcs_server") == []
    assert_no_restart_without_gcs(cluster, keep)


def assert_no_restart_without_gcs(cluster: DrillCluster, keep: Keep) -> None:
    """Kill a node, and assert that it stays down while requests keep succeeding."""
    pids = cluster.pids()
    drilled = keep(
        drill(
            cluster,
            "a node is killed while the GCS is down",
            lambda: os.kill(pids["n2"], signal.SIGKILL),
            lasts_s=6.0,
            victims=["n2"],
            settles=False,
        )
    )
    assert drilled.puts_failed + drilled.puts_unknown + drilled.gets_failed == 0, drilled.errors
    assert drilled.longest_gap_s < GAP_S
    assert drilled.found == {} and drilled.lost == 0
    states = {node.name: node.state for node in cluster.status().nodes}
    assert states.pop("n2") == "down"
    assert set(states.values()) == {"up"}


async def _new_by_address(cluster: DrillCluster) -> None:
    async with await cluster.client() as client:
        await client.put("new:address", b"by address")
        assert (await client.get("new:address")).value == b"by address"


def _new_by_name(cluster: DrillCluster, home: Path) -> None:
    """Check that a program that is not attached to Ray finds the cluster by its profile."""
    env = environment(cluster.ray, home)
    del env["RAY_ADDRESS"]
    code = BY_NAME.format(name=cluster.name, key=time.monotonic_ns())
    command = [sys.executable, "-c", code]
    subprocess.run(command, env=env, cwd=ROOT, check=True, timeout=30)
