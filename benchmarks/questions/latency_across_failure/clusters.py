"""The benchmark's clusters: five nodes, or for exact keys as many as etcd has members."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import dynamo_ray
from benchmarks.harness.ray_cluster import five_nodes
from benchmarks.harness.scheduled_stores import Dynamo, ExactKeys
from benchmarks.peers.etcd.members import MEMBERS

NAME = "failover"


@contextmanager
def exact_keys_in(folder: Path) -> Iterator[ExactKeys]:
    """Run a new cluster, with its data under `folder`, for the duration of the block."""
    with (
        tempfile.TemporaryDirectory(dir=folder) as data,
        dynamo_ray.start(
            NAME, nodes=MEMBERS, n=MEMBERS, data_dir=data, durability="written"
        ) as cluster,
        cluster.connect() as client,
    ):
        yield ExactKeys(cluster, client)


@contextmanager
def dynamo_in(folder: Path, coordination: str = "server") -> Iterator[Dynamo]:
    """Run a new cluster, with its data under `folder`, for the duration of the block."""
    with (
        tempfile.TemporaryDirectory(dir=folder) as data,
        five_nodes(NAME, Path(data), n=3, r=2, w=2) as cluster,
        cluster.connect(coordination=coordination) as client,
    ):
        yield Dynamo(cluster, client)
