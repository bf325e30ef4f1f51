"""Detection of this user's running clusters, and the choice of one when no name is given."""

import shutil
import socket
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from dynamo_ray import actors
from dynamo_ray.actors.ray_cluster import local_ray, ray_processes, ray_selection, temporary_files
from dynamo_ray.actors.ray_cluster.process_state import is_connected as is_connected
from dynamo_ray.actors.ray_cluster.process_state import parents_ray
from dynamo_ray.admin.status import NodeStatus, is_local
from dynamo_ray.cluster.finding.ports import any_listening as any_listening
from dynamo_ray.cluster.finding.signs import has_ray as has_ray
from dynamo_ray.cluster.finding.signs import is_alive as is_alive
from dynamo_ray.cluster.finding.signs import look, members_signs
from dynamo_ray.core.cluster_state import Record, State, state_of
from dynamo_ray.errors import BadRequestError, ClusterNotFoundError
from dynamo_ray.profiles.files import (
    Profile,
    list_profiles,
    load_all,
    load_profile,
    load_stopped,
    remove_profile,
    save_profile,
)
from dynamo_ray.profiles.locks import is_held, under_way
from dynamo_ray.profiles.lookup import data_dir_of, known_clusters, nothing_runs
from dynamo_ray.profiles.other_machines import other_machine, silent_machine

# For the command line, which may reach Ray only through this package.
launch, use, leave, end = local_ray.launch, local_ray.use, local_ray.leave, local_ray.end
is_temporary = temporary_files.is_temporary

RAYLET = "session_latest/sockets/raylet"


def only_cluster() -> str:
    """Return the name of the only running cluster.

    Raises ClusterNotFoundError if no cluster is running, and BadRequestError if several are.
    """
    known = _clusters_in_ray() or running_clusters()
    if not known:
        raise ClusterNotFoundError(nothing_runs())
    if len(known) > 1:
        raise BadRequestError(
            f"several clusters are running ({', '.join(known)}); specify one by name"
        )
    return known[0]


def running_clusters() -> list[str]:
    """Return the names of this user's running clusters."""
    known = list_profiles()
    return known if len(known) < 2 else [name for name in known if profile_of_running(name)]


def unfinished_clusters() -> list[str]:
    """Return the names of clusters whose startup was interrupted and left nodes running."""
    names = {*known_clusters()} - {*list_profiles()} - {*under_way()}
    return sorted(name for name in names if is_held(data_dir_of(name)))


def profile_of_running(name: str) -> Profile | None:
    """Return the saved details of the cluster `name` if it may run. Does not ask Ray."""
    return look(name).profile


def clusters_sharing(name: str, instance: dict[str, Any]) -> list[Profile]:
    """Return this user's running clusters, other than `name`, in the Ray cluster `instance`."""
    profiles = [load_profile(one) for one in list_profiles() if one != name]
    in_ray = [one for one in profiles if one and one.ray.get("address") == instance.get("address")]
    return [one for one in in_ray if not has_exited(one) and not other_machine(one.name)]


def transfer_ray(name: str, instance: dict[str, Any]) -> bool:
    """Make a cluster other than `name` responsible for shutting down the Ray `instance`.

    Returns False if no other dynamo_ray cluster runs in that Ray instance.
    """
    others = clusters_sharing(name, instance)
    if others:
        save_profile(replace(others[0], ray={**instance, "started_here": True}))
    return bool(others)


def end_leftover_ray(name: str, cluster_id: str = "") -> None:
    """Shut down the Ray cluster launched for the stopped cluster `name`, unless others use it.

    With `cluster_id`, it leaves alone the Ray of a later start under that name.
    """
    if parents_ray():  # a forked child runs its parent's exit handlers, while the parent uses Ray
        return
    with suppress(BadRequestError):
        left = load_stopped(name)
        if left is None or load_profile(name) is not None or not left.ray.get("started_here"):
            return
        if cluster_id and (left.cluster_id != cluster_id or left.is_unfinished):
            return
        if other_machine(name):  # it is starting there
            return
        if not transfer_ray(name, left.ray):
            local_ray.end(left.ray)
        remove_profile(name)


def neighbours(name: str) -> list[str]:
    return [one for one in _clusters_in_ray() if one != name]


def data_dirs_in_ray(name: str) -> list[Path]:
    """Return the data directories that a cluster's nodes report, or [] if Ray is not joined."""
    statuses = actors.fleet.lookup.survey(name)[1] if is_connected() else {}
    return sorted({*actors.fleet.polling.data_dirs(statuses)}) if statuses else []


def has_exited(profile: Profile) -> bool:
    """Return whether no member of a cluster has a process. A keeper may yet restart them."""
    return state_of(members_signs(profile.name, Record.RUNNING, profile)) is State.STOPPED


def _clusters_in_ray() -> list[str]:
    return actors.fleet.registry.clusters() if is_connected() else []


def roster_ids(name: str) -> set[str]:
    """Return the id of the cluster that has this name in this process's Ray, if any has."""
    return actors.fleet.lookup.ids_on_roster(name) if is_connected() else set()


def roster_tokens(name: str) -> list[str]:
    """Return the client tokens of a cluster, from its Ray, which this process then joins."""
    ray_selection.attach_to_ray_of(name, None)
    return actors.fleet.lookup.tokens_on_roster(name)


def is_on_roster(name: str, profile: Profile | None) -> bool:
    """Return whether keepers in this process's Ray would restart the members of this cluster."""
    ids = roster_ids(name)
    return profile.cluster_id in ids if profile and profile.cluster_id else bool(ids)


def end_silent(name: str) -> None:
    """Stop a cluster of which no member can be asked, so that none comes back later."""
    actors.fleet.lookup.check_identity(name)
    actors.fleet.stopping.end_all(name)


def clear_abandoned() -> None:
    """Remove the temporary directories of local Ray clusters whose owning process was killed."""
    for profile in load_all():
        # With `started_here`, the next `start` or `stop` cleans up.
        if profile.ray.get("temp_dir") and not profile.ray.get("started_here"):
            # In a shared folder, another machine's socket refuses connections too.
            if not (other_machine(profile.name) or silent_machine(profile.name)):
                _remove_abandoned(profile.ray["temp_dir"])


def _remove_abandoned(temp_dir: str) -> None:
    socket_path = Path(temp_dir) / RAYLET
    if not socket_path.is_socket():
        return
    with socket.socket(socket.AF_UNIX) as one, suppress(OSError):
        try:
            one.connect(str(socket_path))
        except ConnectionRefusedError:
            shutil.rmtree(temp_dir)


def is_ray_mismatch(error: Exception) -> bool:
    from dynamo_ray.actors.ray_cluster.attaching import RayMismatchError

    return isinstance(error, RayMismatchError)


def kill_error(node: NodeStatus) -> str:
    """Return an error message if the node does not run on this machine, and "" if it does.

    Check this before killing by pid: a remote node's pid may belong to an unrelated local process.
    """
    host, _, port = node.address.rpartition(":")
    if is_local(host) and local_ray.command_of(node.pid).startswith(b"ray::NodeActor"):
        if ray_processes.may_listen(node.pid, int(port)):
            return ""
        return (
            f"pid {node.pid} is not {node.name}'s here, or belongs to another user; try again as"
            " the user, and in the container, that runs the node"
        )
    return f"{node.name} (pid {node.pid} on {host}) does not run on this machine; kill it there"
