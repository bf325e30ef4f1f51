"""Tests of the fixed port at which a pod's coordinator accepts clients."""

import socket

import pytest

import dynamo_ray
from dynamo_ray.core.autoscaling.verdict import Readiness
from dynamo_ray.monitor import ready
from dynamo_ray.process.service_port import is_served, service_port
from dynamo_ray.profiles import lookup
from tests.support.loopback import Threaded
from tests.system.machines.running import wait

VARIABLE = "DYNAMO_RAY_PORT_FOR_SERVICE"


@pytest.fixture
def port(monkeypatch):
    with socket.create_server(("", 0)) as free:
        port = free.getsockname()[1]
    monkeypatch.setenv(VARIABLE, str(port))
    return port


@pytest.mark.extended
def test_coordinator_takes_the_port_once_it_is_free(port, tmp_path):
    with socket.create_server(("", port)) as other, Threaded(tmp_path) as served:
        other.close()
        wait(lambda: is_served(port), 30, "the port", 0.05)
        with dynamo_ray.connect(address=f"127.0.0.1:{port}", token=served.cluster.token) as client:
            client.put("cart", b"tea")
    assert not is_served(port)


def test_pod_is_ready_only_while_a_coordinator_listens(port, monkeypatch):
    monkeypatch.setattr(ready, "pods_here", lambda: [None])
    monkeypatch.setattr(ready, "_check", lambda _: Readiness(True))
    assert not ready.check().is_ready
    with socket.create_server(("", port)):
        assert ready.check().is_ready


@pytest.mark.parametrize("text", ["tcp://10.0.0.1:7400", "70000", "-1"])
def test_variable_that_is_no_port_is_refused(monkeypatch, text):
    monkeypatch.setenv(VARIABLE, text)
    with pytest.raises(ValueError, match=VARIABLE):
        service_port()


def test_pod_without_a_node_does_not_advise_to_create_a_cluster(port, tmp_path, monkeypatch):
    monkeypatch.setenv("DYNAMO_RAY_HOME", str(tmp_path))
    assert "has not started yet" in lookup.nothing_runs()
