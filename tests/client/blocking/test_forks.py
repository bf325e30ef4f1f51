"""Tests of clients in a forked child of a process that is connected to Ray."""

import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

import dynamo_ray
from dynamo_ray.actors.ray_cluster import address_lookup, process_state
from dynamo_ray.actors.ray_cluster.process_state import is_connected, parents_ray
from dynamo_ray.actors.ray_cluster.ray_selection import attach_to_ray_of, ensure
from dynamo_ray.process import forks
from dynamo_ray.profiles import files
from dynamo_ray.profiles.files import Profile, save_profile
from tests.client.callers import in_a_fork
from tests.client.contract import fresh
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended

RAY = "192.0.2.1:6379"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Threaded]:
    with Threaded(tmp_path_factory.mktemp("forks"), nodes=3) as threaded:
        yield threaded


class ConnectedRay:
    """A fake connected Ray whose lookups hang in a forked child, as the real ones do."""

    def __init__(self, cluster: Threaded) -> None:
        self.cluster = cluster.cluster
        self.pid = os.getpid()

    def is_initialized(self) -> bool:
        return True

    def get_runtime_context(self) -> Any:
        return SimpleNamespace(gcs_address=RAY)

    def locate(self, name: str) -> dict[str, Any]:
        """Look up the cluster in-process, like `address_lookup.locate`. Hangs after a fork."""
        while os.getpid() != self.pid:
            time.sleep(1)
        return self.ask(name, RAY)

    def ask(self, name: str, ray_address: str) -> dict[str, Any]:
        """Return the connection details, in place of the subprocess of `address_lookup.ask`."""
        assert (name, ray_address) == ("carts", RAY)
        return {
            "charter": self.cluster.config.to_dict(),
            "secrets": self.cluster.secrets,
            "view": self.cluster.view().to_rows(),
            "addresses": [f"{host}:{port}" for host, port in self.cluster.addresses],
            "token": self.cluster.token,
        }


@pytest.fixture(autouse=True)
def ray(cluster: Threaded, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> ConnectedRay:
    connected = ConnectedRay(cluster)
    monkeypatch.setitem(sys.modules, "ray", connected)  # type: ignore[arg-type]
    monkeypatch.setattr(address_lookup, "locate", connected.locate)
    monkeypatch.setattr(address_lookup, "as_values", lambda details: details)
    monkeypatch.setattr(address_lookup, "ask", connected.ask)
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path))
    monkeypatch.setattr(files, "_found", {})
    return connected


@pytest.mark.parametrize("options", [{}, {"coordination": "client"}], ids=str)
def test_client_connected_by_cluster_name_works_after_a_fork(options: dict[str, Any]) -> None:
    key = fresh()
    with dynamo_ray.connect("carts", **options) as client:
        client.put(key, b"parent")
        (end,) = in_a_fork([lambda: client.get(key).value])
        assert end.get() == b"parent"
        assert client.get(key).value == b"parent"


@pytest.mark.parametrize("profile", [False, True])
@pytest.mark.parametrize("options", [{}, {"coordination": "client"}], ids=str)
def test_a_forked_process_connects_by_name(
    cluster: Threaded, options: dict[str, Any], profile: bool
) -> None:
    key = fresh()
    if profile:
        save_profile(Profile("carts", "", cluster.address, cluster.cluster.token))

    def work() -> Any:
        assert (is_connected(), parents_ray()) == (False, RAY)
        with dynamo_ray.connect("carts", **options) as client:
            client.put(key, b"child")
            return client.get(key).value

    (end,) = in_a_fork([work])
    assert end.get() == b"child"
    assert (is_connected(), parents_ray()) == (True, "")


@pytest.mark.parametrize("sign", ["threads", "log"])
def test_fork_is_detected_without_pythons_fork_hooks(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, sign: str
) -> None:
    """As if dynamo_ray were first imported after the fork, or the server ran no fork hooks."""
    if sign == "log":
        monkeypatch.setattr(forks, "_has_lost_ray_threads", lambda: False)
        (tmp_path / f"python-core-worker-ab_{os.getpid()}.log").touch()
    elif sys.platform != "linux":
        pytest.skip("only Linux shows a process's threads")
    worker = Mock(connected=True, worker_id=b"\xab")
    worker.node.get_logs_dir_path.return_value = tmp_path
    module = SimpleNamespace(global_worker=worker)
    monkeypatch.setitem(sys.modules, "ray._private.worker", module)  # type: ignore[arg-type]
    assert is_connected()

    def work() -> Any:
        process_state._Forked.address = ""
        with dynamo_ray.connect("carts") as client:
            return client.get(fresh()).value, parents_ray()

    (end,) = in_a_fork([work])
    assert end.get() == (None, RAY)


def test_calls_that_need_ray_are_refused_after_fork() -> None:
    by_ray, attached, started = in_a_fork(
        [
            lambda: dynamo_ray.connect("carts", transport="ray"),
            lambda: attach_to_ray_of("carts", None),
            lambda: ensure(None),
        ]
    )
    with pytest.raises(
        dynamo_ray.BadRequestError, match="does not work in a process that was forked"
    ):
        by_ray.get()
    for end in (attached, started):
        with pytest.raises(dynamo_ray.ClusterNotFoundError, match="cannot use Ray, because"):
            end.get()
