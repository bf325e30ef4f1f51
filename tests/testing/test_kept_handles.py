"""A `Cluster` from before a test cannot manage its real cluster during the test."""

import inspect
from types import SimpleNamespace

import pytest

from dynamo_ray import BadRequestError, Cluster, actors
from dynamo_ray.wire.keys import client_token

REDIRECTED = {"connect", "status", "scan", "redis_url"}


@pytest.mark.extended
def test_handle_manages_nothing_and_keeps_its_token(dynamo_ray_cluster, monkeypatch):
    monkeypatch.setitem(vars(actors), "fleet", None)  # so that a broken guard starts no Ray
    config, token = SimpleNamespace(name="real", cluster_id=bytes(16)), client_token(bytes(32))
    handle = Cluster(config, [dynamo_ray_cluster.address], token)
    for name, method in inspect.getmembers(handle, inspect.ismethod):
        if not name.startswith("_") and name not in REDIRECTED:
            parameters = inspect.signature(method).parameters.values()
            with pytest.raises(BadRequestError, match="testing hides"):
                method(*[None for one in parameters if one.default is one.empty])
    assert len(handle.status().nodes) == 4 and handle.token == token
