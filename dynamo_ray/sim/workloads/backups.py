"""Reads a simulated cluster as a backup does, so the checkers know what a restore would merge."""

from __future__ import annotations

from contextlib import suppress

from dynamo_ray.admin.scan import open_reader
from dynamo_ray.errors import UnavailableError
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.workloads.clients import Worker
from dynamo_ray.wire.keys import client_credentials, client_token


def start_backup(cluster: SimCluster) -> None:
    worker = Worker(cluster, f"backup at {cluster.now_us}")
    worker.start(_back_up(cluster, worker))


async def _back_up(cluster: SimCluster, worker: Worker) -> None:
    began, saved = cluster.now_us, dict[bytes, bytes]()
    credentials = client_credentials(client_token(cluster.secret))
    with suppress(UnavailableError):  # an unfinished backup cannot be restored
        async with open_reader(worker.client.session, credentials, is_backup=True) as reader:
            for partition in range(cluster.plan.partitions):
                async for rows in reader.states(partition):
                    saved.update(zip(rows.keys, rows.states, strict=True))
        cluster.history.backups.append((began, saved))
    worker.client.session.close()
