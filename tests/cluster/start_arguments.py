"""The arguments of `start`, and the identity that they give a node."""

from pathlib import Path
from typing import Any

from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage.disk import RealDisk
from dynamo_ray.storage.identity import Identity


def arguments(
    settings: dict[str, Any] | None = None,
    nodes: int | None = None,
    zones: tuple[str, ...] = (),
    weights: tuple[float, ...] = (),
) -> StartArguments:
    return StartArguments(settings or {}, nodes, zones, weights)


def identity_of(folder: Path, name: str, **changes: Any) -> None:
    """Write the identity file of node `name`, with `changes` overriding its fields."""
    founded = create_or_read(folder, "carts", arguments())
    member = founded.config.member(name)
    given = {
        "cluster_id": founded.config.cluster_id,
        "node_id": member.node,
        "name": name,
        "partitions": 256,
        "created_ms": 1,
    }
    identities.save(RealDisk(folder / name), Identity(**{**given, **changes}))
