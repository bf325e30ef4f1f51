"""The section that counts what backups and the removal of deleted keys ask of the nodes."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from benchmarks.questions.throughput_by_machines import cluster as clusters
from benchmarks.questions.throughput_by_machines.cluster import Cluster
from benchmarks.questions.throughput_by_machines.cores import new_model
from benchmarks.questions.throughput_by_machines.shape import SECRET, config_of
from benchmarks.questions.throughput_by_machines.trial import Trial, print_head, print_row
from dynamo_ray.admin.node_connections import NodeConnections
from dynamo_ray.admin.scan import open_reader
from dynamo_ray.core.messages.repair import Confirm, Reap
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.setting_changes import with_values
from dynamo_ray.sim.virtual.disk import File
from dynamo_ray.wire.keys import client_credentials, client_token

PARTITIONS_PER_MACHINE = 8
DELETES_PER_MACHINE = 500, 5000
# Keys leave within seconds, and rare heartbeats make those seconds cheap.
TIMES = {
    **dict.fromkeys(["times.timeout_s", "times.timeout_max_s", "times.linger_s"], 0.5),
    **{"times.heartbeat_s": 2.0, "times.suspect_s": 12.0, "times.tick_s": 0.5},
}
REMOVAL_COLUMNS = "keys to confirm", "keys to remove", "Confirms", "bookmarks", "fsyncs"


@contextmanager
def filled_cluster(machines: int, keys_each: int) -> Iterator[Cluster]:
    config = config_of(machines)
    values = {**TIMES, "partitions": PARTITIONS_PER_MACHINE * machines}
    config = replace(config, settings=with_values(config.settings, values))
    with new_model() as model, patch.object(clusters, "config_of", return_value=config):
        cluster = Cluster(model, machines, pool=1)
        cluster.fill(keys_each)
        cluster.connect(cluster.machines[:1])
        yield cluster


def scan_requests(cluster: Cluster) -> int:
    """Read the ordinary and exact keys as a backup does, and count the requests to nodes."""
    [(core, client)] = cluster.clients.items()

    async def read() -> list[bytes]:
        keys, credentials = [], client_credentials(client_token(SECRET))
        async with open_reader(client.session, credentials, is_backup=True) as reader:
            for partition in range(cluster.config.settings.partitions):
                keys += [key async for rows in reader.states(partition) for key in rows.keys]
                async for _ in reader.exact(partition):
                    pass
        return sorted(keys)

    with _watching(NodeConnections, "ask") as ask:
        keys = cluster.model.call(core, read(), 600)
    assert keys == cluster.keys
    return int(ask.call_count)


def removal_counts(cluster: Cluster) -> dict[str, float]:
    """Delete all keys, and return what the mean node gets and does until they have left."""
    [(core, client)] = cluster.clients.items()
    cluster.model.call(core, client.delete_many(cluster.keys), 600)
    maps = [one.node.replica.maps for one in cluster.nodes.values()]
    with _watching(Node, "on_request") as on_request, _watching(File, "sync") as sync:
        cluster.model.wait_until(lambda: not any(map(any, maps)), "the removal", 120.0)
    counts = Counter(fsyncs=sync.call_count)
    for message in (call.args[2] for call in on_request.call_args_list):
        if isinstance(message, Confirm):
            counts.update(Confirms=1, bookmarks=len(message.bookmarks))
            counts["keys to confirm"] += len(message.keys)
        elif isinstance(message, Reap):
            counts["keys to remove"] += len(message.keys)
    return {name: counts[name] / len(maps) for name in REMOVAL_COLUMNS}


def _watching(cls: type, method: str) -> Any:
    return patch.object(cls, method, autospec=True, side_effect=getattr(cls, method))


def upkeep(trial: Trial) -> None:
    """The requests of a backup's scan, and what the removal of deleted keys costs one node"""
    sizes = trial.sizes(6, 24)
    print_head("machines", "partitions", "requests of the scan")
    for machines in sizes:
        with filled_cluster(machines, 10) as cluster:
            print_row(machines, cluster.config.settings.partitions, scan_requests(cluster))
    print()
    print_head("machines", "deletes of each", *REMOVAL_COLUMNS)
    for deletes in DELETES_PER_MACHINE:
        for machines in sizes:
            with filled_cluster(machines, deletes) as cluster:
                print_row(machines, deletes, *removal_counts(cluster).values())
