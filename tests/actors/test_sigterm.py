"""Tests that a node's actor closes its log before it exits on SIGTERM."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import pytest

from dynamo_ray.actors.fleet import NODE, ClusterInfo
from dynamo_ray.actors.fleet.cluster_info import row_of, sealed
from dynamo_ray.actors.fleet.creating import CLASSES
from dynamo_ray.actors.ray_state import ray_key
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import Settings
from tests.support.elsewhere import found_elsewhere

pytestmark = pytest.mark.ray
ENDS_S = 5.0


def test_node_closes_its_log_on_sigterm(ray_here: str, tmp_path: Path) -> None:
    import ray

    member = Member(bytes(8), "n1", "")
    config = ClusterConfig(bytes(16), "ending", Settings(n=1, r=1, w=1), (member,))
    founding = {**ClusterInfo(config, View(), [bytes(32)]).member_spec(), "first_start": True}
    # Disable restarts, so that the files can be inspected after the exit.
    options = {"num_cpus": 0, "max_restarts": 0, "max_concurrency": 64}
    given = sealed(founding, ray_key.get()), row_of(member), str(tmp_path / "n1"), "127.0.0.1"
    actor = ray.remote(CLASSES[NODE]).options(**options).remote(*given)
    description = ray.get(actor.describe.remote(30.0), timeout=60)
    assert description["state"] == "up", description
    started_at = time.monotonic()
    os.kill(description["pid"], signal.SIGTERM)
    with pytest.raises(ray.exceptions.ActorDiedError):
        while time.monotonic() < started_at + ENDS_S:  # it may still answer while closing
            ray.get(actor.describe.remote(), timeout=20)
    assert list((tmp_path / "n1").glob("log-*")), "the node must have written a log"
    assert found_elsewhere(tmp_path / "n1").complete
