"""Settings and a status request for nodes that run out of memory."""

import pytest

from dynamo_ray.admin.status import Status, status
from dynamo_ray.core.settings import Settings
from dynamo_ray.server import host
from dynamo_ray.server.host import ENVIRONMENT
from dynamo_ray.server.node import housekeeping, recovery_memory
from tests.support.loopback import Loopback

ONE, THREE = Settings(n=1, r=1, w=1, partitions=8), Settings(partitions=8)


def little_memory(monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    """Set each node's memory limit, and report the memory of the shared test process as 0."""
    monkeypatch.setenv(ENVIRONMENT, limit)
    for module in (host, housekeeping, recovery_memory):
        monkeypatch.setattr(module, "resident", lambda: 0)


async def status_of(cluster: Loopback, client: object) -> Status:
    return await status(client.session, cluster.credentials)  # type: ignore[attr-defined]
