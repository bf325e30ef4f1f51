"""Tests of a first start that is interrupted or fails, on Ray."""

import json
import os
import subprocess
import sys

import pytest
import ray

import dynamo_ray
from dynamo_ray.actors import fleet
from dynamo_ray.cluster.starting import launch

pytestmark = [pytest.mark.ray, pytest.mark.extended]

NAME, KILLED = "jobs", 137
SHAPE = {"nodes": 3, "partitions": 4, "coordinators": 1}
DIES_ONCE_THE_NODES_ARE_UP = f"""
import os, dynamo_ray
from dynamo_ray.cluster import directory
directory.note_founded = lambda _: os._exit({KILLED})
dynamo_ray.start({NAME!r}, **{SHAPE!r})
"""


@pytest.fixture
def folder(ray_here, tmp_path, monkeypatch):
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path))
    yield tmp_path / "data" / NAME
    fleet.stopping.end_remains(NAME)


def interrupt_first_start():
    variables = os.environ | {"RAY_ADDRESS": ray.get_runtime_context().gcs_address}
    command = [sys.executable, "-c", DIES_ONCE_THE_NODES_ARE_UP]
    assert subprocess.run(command, env=variables, timeout=120).returncode == KILLED


def fail(*_):
    raise RuntimeError("a late failure")


def test_cluster_that_was_completed_by_hand_keeps_its_exact_keys(folder):
    interrupt_first_start()
    cluster = dynamo_ray.attach(NAME)
    cluster.scale_coordinators(1)
    assert "founding" not in json.loads((folder / "CLUSTER.json").read_text())
    with dynamo_ray.connect(NAME, timeout_s=10) as client:
        client.exact.put("session", b"value")
    cluster.stop()
    with dynamo_ray.start(NAME, coordinators=1), dynamo_ray.connect(NAME, timeout_s=10) as client:
        assert client.exact.get("session").value == b"value"
    assert not list(folder.glob("set-aside@*"))


@pytest.mark.slow
def test_failed_repetition_of_a_first_start_keeps_its_settings_and_remains(folder, monkeypatch):
    interrupt_first_start()
    left = {one: one.read_bytes() for one in folder.glob("n?/IDENTITY")}
    with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="late failure"):
        patch.setattr(launch, "_wait_until_healthy", fail)
        dynamo_ray.start(NAME, **SHAPE)
    (place,) = folder.glob("set-aside@*")
    assert len(left) == 3 and (folder / "CLUSTER.json").exists()
    assert all((place / one.relative_to(folder)).read_bytes() == left[one] for one in left)


@pytest.mark.slow
@pytest.mark.parametrize("is_used", [False, True])
def test_first_start_that_fails_late_is_taken_back_unless_it_has_an_exact_key(
    folder, monkeypatch, is_used
):
    def use_and_fail(*_):
        with dynamo_ray.attach(NAME).connect(timeout_s=10) as client:
            if is_used:
                client.exact.put("session", b"value")
        fail()

    with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="late failure"):
        patch.setattr(launch, "_wait_until_healthy", use_and_fail)
        dynamo_ray.start(NAME, **SHAPE)
    assert len(list(folder.glob("set-aside@*/CLUSTER.json"))) == (not is_used)
    with dynamo_ray.start(NAME, **SHAPE), dynamo_ray.connect(NAME, timeout_s=10) as client:
        assert client.exact.get("session").found == is_used
