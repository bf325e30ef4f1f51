"""Detection of this user's running clusters, and the choice of one when no name is given."""

from __future__ import annotations

import shutil
import socket
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from dynamo_ray import actors
from dynamo_ray.actors.ports import bind_error
from dynamo_ray.actors.ray_cluster import local_ray, ray_processes, temporary_files
from dynamo_ray.actors.ray_cluster.process_state import is_connected, parents_ray
from dynamo_ray.admin.status import NodeStatus, is_local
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

PROBE_S = 1.0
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
    """Return the saved details of the cluster `name` if it is running, or else None."""
    profile = load_profile(name)
    if profile is None and name not in under_way():
        left = load_stopped(name)
        profile = left if left and (left.is_unfinished or has_ray(left)) else None
    return profile if profile and (has_ray(profile) or not has_exited(profile)) else None


def has_ray(profile: Profile) -> bool:
    return bool(profile.ray.get("started_here")) and is_alive(profile.ray)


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


def end_leftover_ray(name: str) -> None:
    """Shut down the Ray cluster launched for the stopped cluster `name`, unless others use it."""
    if parents_ray():  # a forked child runs its parent's exit handlers, while the parent uses Ray
        return
    with suppress(BadRequestError):
        left = load_stopped(name)
        if left is None or load_profile(name) is not None or not left.ray.get("started_here"):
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
    statuses = actors.fleet.survey(name)[1] if is_connected() else {}
    return sorted({*actors.fleet.data_dirs(statuses)}) if statuses else []


def has_exited(profile: Profile) -> bool:
    """Return whether all members of a cluster have exited."""
    if (profile.data_dir and is_held(profile.data_dir)) or other_machine(profile.name):
        return False
    # Members on other machines may have restarted on other ports, so a closed port proves nothing.
    is_here = all(map(_is_local_address, [*profile.addresses, profile.ray_address]))
    return is_here and not any_listening(profile.addresses)


def _clusters_in_ray() -> list[str]:
    return actors.fleet.clusters() if is_connected() else []


def is_on_roster(name: str, profile: Profile | None) -> bool:
    """Return whether keepers in this process's Ray would restart the members of this cluster."""
    ids = actors.fleet.ids_on_roster(name) if is_connected() else set()
    return profile.cluster_id in ids if profile and profile.cluster_id else bool(ids)


def end_silent(name: str) -> None:
    """Stop a cluster of which no member answers, so that none comes back later."""
    actors.fleet.end_all(name)


def any_listening(addresses: Iterable[str]) -> bool:
    """Return False if every address refuses a TCP connection, True if any accepts or times out."""
    several = list(addresses)
    with ThreadPoolExecutor(max(1, len(several))) as threads:
        return any(threads.map(_accepts, several))


def _host_and_port(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host.strip("[]").removeprefix("::ffff:"), int(port)


def _is_local_address(address: str) -> bool:
    try:
        return not address or bind_error(_host_and_port(address)[0], 0) is None
    except ValueError:
        return False


def _accepts(address: str) -> bool:
    try:
        socket.create_connection(_host_and_port(address), PROBE_S).close()
    except (ConnectionRefusedError, ValueError):
        return False
    except OSError:
        pass
    return True


def is_alive(instance: dict[str, Any]) -> bool:
    folder = str(instance.get("temp_dir", "")).encode()  # guards against reused pids
    for command in map(local_ray.command_of, instance.get("pids", ()) if folder else ()):
        program, *_ = command.split(b"\0" if b"\0" in command else None) or [b""]
        if folder in command and program.endswith(b"/raylet"):
            return True
    return False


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
