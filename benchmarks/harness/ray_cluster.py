"""Starts a private Ray for a benchmark, and starts and loads a cluster on it."""

import os
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import dynamo_ray
from dynamo_ray.actors.ray_cluster.local_ray import (
    RAY_SETTINGS,
    start_here,
)
from dynamo_ray.actors.ray_cluster.offline_ray import offline

BATCH = 500


@contextmanager
def own_ray() -> Iterator[Path]:
    """Run a private Ray cluster during the block, and yield a temporary directory for data."""
    folder = tempfile.mkdtemp(prefix="drb", dir="/tmp")
    os.environ["DYNAMO_RAY_HOME"] = folder
    for name, value in RAY_SETTINGS.items():  # Ray reads these when it is imported
        os.environ.setdefault(name, value)
    # Ray's workers import the peers' actors. Resolving the link that checkout.py makes would also
    # give them this checkout's dynamo_ray, instead of the one that is measured.
    paths = str(Path(__file__).parents[2]), os.environ.get("PYTHONPATH")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    import ray

    try:
        with offline():
            start_here()
        yield Path(folder)
    finally:
        ray.shutdown()
        shutil.rmtree(folder, ignore_errors=True)


def five_nodes(name: str, data_dir: Path, **options: Any) -> dynamo_ray.Cluster:
    """Start a five-node cluster, reusing any data in `data_dir`. Use it as a context manager."""
    options.setdefault("durability", "written")
    return dynamo_ray.start(name, nodes=5, data_dir=data_dir, **options)


async def load(client: dynamo_ray.AsyncClient, keys: Sequence[str], value: bytes) -> None:
    """Write the same value to all keys, in batches."""
    for at in range(0, len(keys), BATCH):
        await client.put_many(dict.fromkeys(keys[at : at + BATCH], value), timeout_s=10)


def is_quiet(repair: dict[str, Any]) -> bool:
    """Return whether a node's repair status shows a finished anti-entropy round and none active."""
    return bool(repair) and repair["round_s"] is not None and repair["running"] is None
