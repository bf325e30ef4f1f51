"""Finds the actors of a cluster by their names in Ray, without calling any of them."""

import contextlib
import random
from collections.abc import Iterator
from typing import Any

import ray

from dynamo_ray.actors.keeper import roster
from dynamo_ray.actors.ray_cluster import attaching, scheduling
from dynamo_ray.actors.ray_cluster.scheduling import NAMESPACE
from dynamo_ray.core.keeper.observation import KEEPER_ACTOR
from dynamo_ray.errors import ClusterNotFoundError

NODE, COORDINATOR = "node", "coordinator"
SOME = 3


def find(cluster: str, role: str, name: str) -> Any:
    """Return the handle of a member's actor. Raises ClusterNotFoundError if there is none."""
    try:
        return scheduling.named_actor(f"{cluster}/{role}/{name}")
    except ValueError as error:
        raise ClusterNotFoundError(
            f"cluster {cluster!r} has no {role} {name!r} in Ray; `dynamo-ray status` lists its"
            " members"
        ) from error


def members(cluster: str, *roles: str) -> dict[str, Any]:
    """Return the handles of a cluster's actors by member name, for `roles` or for both roles."""
    found = {}
    for role in roles or (COORDINATOR, NODE):
        for name in member_names(cluster, role):
            with contextlib.suppress(ClusterNotFoundError):  # the actor has just exited
                found[name] = find(cluster, role, name)
    return found


def some_members(cluster: str, but: str = "") -> Iterator[Any]:
    """Yield the handles of a few random members, other than the one named `but`."""
    names = [
        one for member, one in actor_names(cluster).items() if member not in (but, KEEPER_ACTOR)
    ]
    for name in random.sample(names, min(SOME, len(names))):
        with contextlib.suppress(ValueError):  # the actor has just exited
            yield scheduling.named_actor(name)


def member_names(cluster: str, role: str) -> list[str]:
    """Return the sorted names of a role's members, including those that await a restart."""
    return sorted(name for *where, name in _members(cluster) if where == [cluster, role])


def actor_names(cluster: str) -> dict[str, str]:
    """Return the names of a cluster's live and pending actors, by member."""
    names = [name for name in _actor_names() if name.startswith(f"{cluster}/")]
    found = {name.split("/")[2]: name for name in names if name.count("/") == 2}
    return found | {KEEPER_ACTOR: keeper_name(cluster)} if keeper_name(cluster) in names else found


def keeper_name(cluster: str) -> str:
    """Return the name of the cluster's keeper actor in Ray."""
    return f"{cluster}/keeper"


def clusters() -> list[str]:
    """Return the names of all clusters that have members in this Ray."""
    return sorted({parts[0] for parts in _members()})


def _members(cluster: str = "") -> list[list[str]]:
    """Return [cluster, role, name] of the members that have an actor, or are about to get one."""
    names = {*_actor_names()}
    for entry in roster.entries(cluster):
        if entry.actor_name not in names and roster.is_wanted(entry):
            names.add(entry.actor_name)
    return [name.split("/") for name in names if name.count("/") == 2]


def _actor_names() -> list[str]:
    """Return the names of all live and pending actors in our namespace."""
    attaching.attach_ray()
    named = ray.util.list_named_actors(all_namespaces=True)
    return [actor["name"] for actor in named if actor["namespace"] == NAMESPACE]
