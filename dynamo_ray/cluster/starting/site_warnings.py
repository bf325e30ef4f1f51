"""Warns of the disks and zones that a cluster's nodes would get, before any node is created."""

from collections.abc import Collection, Sequence
from pathlib import Path

from dynamo_ray.core.membership.health import grouped_advice
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.sites import UNKNOWN_ZONE
from dynamo_ray.server.ray_worker import warnings_for_disk


def in_new_ray(folder: Path) -> list[str]:
    """Return the warnings for a start in a Ray that is launched for the cluster."""
    return warnings_for_disk(folder, "")


def on_head(folder: Path) -> list[str]:
    """Return the warnings for a start on the head of the Ray that this process has joined."""
    from dynamo_ray.actors.pods import risks  # loads Ray

    return risks.head_disk_warnings(folder.absolute())


def on_machines(folder: Path, machines: Sequence[Machine], zoneless: Collection[str]) -> list[str]:
    """Return the warnings for a start on `machines`.

    `zoneless` names those of them that would get a new node without a zone.
    """
    from dynamo_ray.actors.pods import risks  # loads Ray

    by_ray_node = risks.disk_warnings_by_ray_node(folder.absolute())
    found: dict[str, list[str]] = {}
    for machine in sorted(machines, key=lambda one: one.address):
        texts = [text for one in machine.ray_nodes for text in by_ray_node.get(one, ())]
        texts += [UNKNOWN_ZONE] * (machine.name in zoneless)
        found.setdefault(machine.address, []).extend(f"{machine.address}: {one}" for one in texts)
    return [*grouped_advice(found)]
