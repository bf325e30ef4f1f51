"""Reads from the coordinators' metrics how many puts the fast path has served."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dynamo_ray.client.async_client import AsyncClient

POLL_S = 5.0


async def put_counts(client: AsyncClient, token: str) -> tuple[int, int]:
    """Return how many puts the fast path has answered, and how many were answered in all."""
    from dynamo_ray.cluster.connecting import credentials_of
    from dynamo_ray.monitor.collecting import Collector

    collector = Collector(client.session, credentials_of(token))
    try:
        members = (await collector.poll(POLL_S)).metrics.values()
    finally:
        collector.close()

    def puts(family: str) -> int:
        return sum(row[-1] for one in members for row in one.get(family, ()) if row[0] == "put")

    return puts("dynamo_fast_path_operations_total"), puts("dynamo_operations_total")
