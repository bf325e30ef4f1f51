"""Fixtures of the tests that open data directories of earlier releases."""

import pytest

from dynamo_ray.server.node import server


@pytest.fixture(autouse=True)
def new_ports(monkeypatch):
    """Keep nodes off their stored ports, where those of another copy of the data would find them.

    The copies have the same ids and secret, so a node would take its own disk for an old copy.
    """
    listen = server.listen
    monkeypatch.setattr(server, "listen", lambda node, host, _, *more: listen(node, host, 0, *more))
