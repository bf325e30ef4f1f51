"""Creates the Ray actors of storage nodes, coordinators and the keeper.

Ray does not get the actor classes themselves, but stubs that import them (hosting/actor_stub.py).
"""

import os
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import ray

from dynamo_ray.actors.fleet import cluster_info, registry
from dynamo_ray.actors.fleet.cluster_info import ClusterInfo, MemberSpec
from dynamo_ray.actors.fleet.registry import COORDINATOR, NODE
from dynamo_ray.actors.hosting.actor_stub import KEEPER, restartable
from dynamo_ray.actors.keeper import roster
from dynamo_ray.actors.ray_cluster import placement, scheduling
from dynamo_ray.actors.ray_cluster.job_environment import members_environment
from dynamo_ray.actors.ray_cluster.scheduling import Where
from dynamo_ray.actors.ray_state import ray_key
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.errors import ClusterExistsError
from dynamo_ray.ray_adapter import ray_internals

TRY_VARIABLE = "DYNAMO_RAY_TRY"
CLASSES = {
    NODE: restartable("NodeActor", "weigh", "snapshot"),
    COORDINATOR: restartable("CoordinatorActor", "leave"),
}
KEEPER_CLASS = restartable("KeeperActor", module=KEEPER)


def create_node(
    info: ClusterInfo, member: Member, data_dir: str, host: str = "", is_new: bool = False
) -> Any:
    """Create the Ray actor of a storage node, and return its handle.

    Set `is_new` if the whole cluster is new, so that the node does not mistake its empty data
    directory for data loss. Raises ClusterExistsError if the actor already exists.
    """
    where, spec = placement.pinned(member.machine), {**info.member_spec(), "first_start": is_new}
    return create(info, NODE, member.name, where, spec, cluster_info.row_of(member), data_dir, host)


def create_coordinator(
    info: ClusterInfo, name: str, machines: Sequence[Machine], host: str = "", home: str = ""
) -> Any:
    """Create the Ray actor of a coordinator, preferably on one of `machines`; return its handle.

    The machine named `home` is the first choice. The coordinator listens at `host`, by default its
    machine's address. Raises ClusterExistsError if the actor already exists.
    """
    names = [machine.name for machine in machines]
    turn = int(name[1:]) - 1 if name[1:].isdecimal() else 0
    where = placement.preferred(names.index(home) if home in names else turn, machines)
    where = where if info.has_machines else placement.pinned("")
    return create(info, COORDINATOR, name, where, info.member_spec(), name, host)


def create(
    info: ClusterInfo, role: str, name: str, where: Where, spec: MemberSpec, *args: Any
) -> Any:
    """Create a member's actor and return its handle, without waiting for it to start.

    Raises ClusterExistsError if the name is taken.
    """
    entry = roster.Entry(info.config.name, role, name, os.urandom(8).hex())
    environment = members_environment() if info.environment is None else info.environment
    life = roster.Life(entry.key, where, environment, entered_ms=time.time_ns() // 1_000_000)
    if (handle := _start(entry, life, cluster_info.sealed(spec, ray_key.get()), *args)) is None:
        raise ClusterExistsError(
            f"{role} {name!r} of cluster {entry.cluster!r} exists already, perhaps because another"
            " process has just started it; use `attach` to get the running cluster"
        )
    roster.forget(f"{entry.actor_name}/", but=entry.key)
    return handle


def recreate(info: ClusterInfo, role: str, name: str, folder: Path, host: str = "") -> None:
    """Create a new actor for an existing member, with the settings in `info`.

    A node's data directory is below `folder`.
    """
    if role == COORDINATOR:
        home = cluster_info.coordinator_homes(info).get(name, "")
        create_coordinator(info, name, cluster_info.known_machines(info), host, home)
        return
    if info.spread_dir:
        placement.named_disks(info.spread_dir)  # finds the Ray node to pin the actor to
    for member in placed(info.config, info.view).ring.members:
        if member.name == name:
            # While a cluster moves from Ray's head to several machines, its old nodes name no
            # machine.
            if info.spread_dir and not member.machine:
                heads = (one for one in placement.inspected(info.spread_dir) if one.is_head)
                member = replace(member, machine=next((one.disk.name for one in heads), ""))
            create_node(info, member, str(folder / name), host)


def restart(ended: roster.Ended) -> None:
    """Give a dead member a new actor, unless it already has one or has left the roster."""
    entry, life = ended.entry, ended.life
    if (args := roster.arguments(entry)) and _start(entry, life, *args) is not None:
        for actor in entry.actors:
            roster.forget(f"{entry.key}/{actor}")


def _start(entry: roster.Entry, life: roster.Life, spec: Mapping[str, Any], *rest: Any) -> Any:
    """Create an actor for a roster entry, and record it. Returns None if its name is taken."""
    args = {**spec, roster.LIFE: vars(life)}, *rest
    options = scheduling.member(entry.actor_name, placement.or_waiting(life.where))
    environment = life.environment
    # Ray deletes the packages of a finished job once their last actor has died. So in a series of
    # failed starts, every third one uses the keeper's environment instead of the member's.
    if life.failures and life.failures % 3 == 0 and life.cause != roster.NO_MEMORY:
        environment = scheduling.own_environment() | {"env_vars": environment.get("env_vars", {})}
    # Ray remembers a failed environment for ten minutes or more, so each try gets a new one.
    if environment.keys() - {"env_vars"}:
        variables = {**environment.get("env_vars", {}), TRY_VARIABLE: os.urandom(4).hex()}
        environment = {**environment, "env_vars": variables}
    handle = scheduling.create_actor(CLASSES[entry.role], options, args, environment)
    if handle is not None and not roster.record(life, ray_internals.actor_id(handle), args):
        ray.kill(handle)
    return handle


def kill_to_restart(entries: Iterable[roster.Entry], handle: Any, where: Where | None) -> None:
    """Kill a member's actor so that a keeper restarts it: at `where`, or else where it was."""
    for entry in entries:
        roster.note_move(entry, ray_internals.actor_id(handle), where)
    ray.kill(handle)


def create_keeper_actor(cluster: str, cluster_id: bytes) -> None:
    """Create the keeper actor on the calling member's machine, unless it exists."""
    options = scheduling.keeper_actor(registry.keeper_name(cluster), placement.near_here())
    scheduling.create_actor(
        KEEPER_CLASS, options, [cluster, cluster_id], scheduling.own_environment()
    )
