"""Tests that `attach` leaves nothing of a launched Ray in the program's environment."""

import os
import subprocess
import sys
from unittest.mock import Mock

import pytest
import ray

from dynamo_ray.actors import fleet
from dynamo_ray.actors.ray_cluster import attaching, joining, local_ray, ray_selection
from dynamo_ray.actors.ray_cluster.process_state import check_process, is_connected
from dynamo_ray.errors import ClusterNotFoundError
from dynamo_ray.profiles.files import Profile, save_profile


@pytest.fixture
def launched(tmp_path, monkeypatch):
    """The folder of a fake Ray that was launched for `shop`."""
    joined, folder = [], tmp_path / "ray"
    folder.mkdir()
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path))
    monkeypatch.setenv("RAY_AUTH_TOKEN", "the user's")
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(ray, "is_initialized", lambda: bool(joined))
    monkeypatch.setattr(ray, "shutdown", joined.clear)
    monkeypatch.setattr(attaching, "attach_ray", lambda address, _: joined.append(address))
    monkeypatch.setattr(fleet.lookup, "ids_on_roster", lambda _: {"aa"})
    monkeypatch.setattr(local_ray, "apply_settings", lambda: None)
    instance = {"temp_dir": str(folder), "token_path": "/token", "address": "127.0.0.1:1"}
    save_profile(Profile("shop", "aa", [], "", "", instance["address"], instance))
    yield folder
    joining._restore()


def test_rays_variables_last_as_long_as_the_connection(launched):
    before = dict(os.environ)
    ray_selection.attach_to_ray_of("shop", None)
    assert os.environ["RAY_AUTH_TOKEN_PATH"] == "/token"
    assert not os.environ.keys() & {"RAY_ADDRESS", "RAY_AUTH_TOKEN"}
    ray.shutdown()
    assert dict(os.environ) == before


def test_failure_to_join_leaves_no_variable(launched, monkeypatch):
    before = dict(os.environ)
    monkeypatch.setattr(attaching, "attach_ray", Mock(side_effect=ClusterNotFoundError("no")))
    with pytest.raises(ClusterNotFoundError):
        ray_selection.attach_to_ray_of("shop", None)
    assert dict(os.environ) == before


def test_connection_to_a_stopped_ray_is_given_up(launched):
    before = dict(os.environ)
    ray_selection.attach_to_ray_of("shop", None)
    assert is_connected()
    launched.rmdir()
    assert not is_connected()
    check_process()
    assert not ray.is_initialized() and dict(os.environ) == before


NOTEBOOK = """
import os, subprocess, sys
import dynamo_ray, pytest

def command(*words, code=0, **variables):
    run = "from dynamo_ray_cli.entry import run; run()"
    done = subprocess.run([sys.executable, "-c", run, *words], env=os.environ | variables)
    assert done.returncode == code, words

small = {"nodes": 1, "coordinators": 1}
try:
    command("start", "shop", "--nodes", "1", "--coordinators", "1")
    shop = dynamo_ray.attach("shop")
    command("stop", "shop", "--yes")
    command("start", "shop")
    dynamo_ray.connect("shop").put("k", b"v")
    assert dynamo_ray.attach("shop").config.cluster_id == shop.config.cluster_id
    assert [*shop.snapshot()] == ["n1"]

    import ray
    shop = dynamo_ray.attach("shop")
    read = ray.remote(lambda one, client: [one.connect().get("k").value, client.get("k").value])
    assert ray.get(read.remote(shop, shop.connect()), timeout=100) == [b"v", b"v"]
    address = "[::ffff:127.0.0.1]:" + ray.get_runtime_context().gcs_address.rpartition(":")[2]
    command("stop", "shop", "--yes", code=8, DYNAMO_RAY_HOME="other", RAY_ADDRESS=address)

    through_ray = shop.connect(transport="ray", timeout_s=10)
    dynamo_ray.attach("shop").stop()
    theirs = dynamo_ray.start("shop", data_dir="theirs", **small)
    for call in (shop.stop, shop.snapshot, shop.settings):
        with pytest.raises(dynamo_ray.ClusterNotFoundError, match="another cluster"):
            call()
    with pytest.raises(dynamo_ray.DynamoError):
        through_ray.put("k", b"v")
    assert not theirs.connect().get("k").found
    ray.shutdown()
    assert "RAY_AUTH_TOKEN_PATH" not in os.environ
finally:
    command("stop", "shop", "--yes")
"""


@pytest.mark.slow
@pytest.mark.ray
def test_notebook_follows_its_cluster_to_a_new_ray_and_leaves_a_successor_alone(tmp_path):
    variables = {name: one for name, one in os.environ.items() if not name.startswith("RAY_")}
    variables["DYNAMO_RAY_HOME"] = str(tmp_path)
    command = [sys.executable, "-c", NOTEBOOK]
    subprocess.run(command, cwd=tmp_path, env=variables, timeout=500, check=True)
