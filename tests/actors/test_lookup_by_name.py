"""Tests of finding a cluster by name through Ray without staying attached to Ray."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import dynamo_ray
from tests.client.contract import fresh

pytestmark = pytest.mark.ray

PROGRAM = """
import sys, dynamo_ray
with dynamo_ray.connect("real", **eval(sys.argv[2])) as client:
    client.put(sys.argv[1], b"written")
    print("ray" in sys.modules and sys.modules["ray"].is_initialized())
"""


@pytest.mark.parametrize("options", [{}, {"coordination": "client"}], ids=str)
def test_client_that_finds_its_cluster_by_name_does_not_stay_attached_to_ray(
    cluster: dynamo_ray.Cluster, tmp_path: Path, options: dict[str, str]
) -> None:
    """A client does not stay attached, since Ray kills drivers a minute after losing its head."""
    from dynamo_ray.actors.ray_cluster import attaching

    key = fresh()
    home = {"DYNAMO_RAY_HOME": str(tmp_path), "RAY_ADDRESS": attaching.ray_address()}
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, key, repr(options)],
        env={**os.environ, **home},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "False\n", "")
    with cluster.connect() as client:
        assert client.get(key).value == b"written"


@pytest.mark.parametrize("transport", ["wire", "ray"])
def test_only_a_ray_worker_keeps_its_connections_after_close(
    cluster: dynamo_ray.Cluster, transport: str
) -> None:
    import ray

    def is_kept() -> bool:
        with dynamo_ray.connect("real", transport=transport) as client:
            shared = client._process_client().client._shared
        return bool(shared._holds)

    assert ray.get(ray.remote(is_kept).remote(), timeout=100) == (transport == "wire")
    assert not is_kept()


def test_misspelled_cluster_name_gets_suggestion(cluster: dynamo_ray.Cluster) -> None:
    for find in (dynamo_ray.connect, dynamo_ray.attach):
        with pytest.raises(dynamo_ray.ClusterNotFoundError, match="did you mean 'real'"):
            find("raal")
