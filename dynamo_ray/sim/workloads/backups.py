"""Reads a simulated cluster as a backup does, so that the checkers can judge its contents."""

from contextlib import suppress

from dynamo_ray.admin.scan import open_reader
from dynamo_ray.core.versions.duplicate_puts import visible_state
from dynamo_ray.core.versions.version import values
from dynamo_ray.errors import UnavailableError
from dynamo_ray.sim.black_box.calls import OK, BackedUp, Calls, by_key
from dynamo_ray.sim.checkers.history import Backup, History, decode
from dynamo_ray.sim.checkers.ordinary_keys import ms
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
        cluster.history.backups.append(Backup(began, cluster.now_us, len(reader.missing), saved))
    worker.client.session.close()


def add_backups_to(calls: Calls, history: History) -> None:
    """Add what each backup has of each key that was put, as a read."""
    keys = by_key(calls.puts)
    # Even a partial backup has read this many owners.
    r = history.config.n - history.config.w + 1
    for began, ended, missing, states in history.backups:
        for key in keys:
            read = BackedUp("the backup", key, began, ended, OK, r=r, missing=missing)
            if key in states:
                read.values = frozenset(values(decode(visible_state(states[key], ms(ended)))))
            calls.gets.append(read)
