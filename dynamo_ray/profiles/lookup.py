"""Finds a cluster's data directory by name, and explains why a cluster is not running."""

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from dynamo_ray.core.cluster_state import State, advice, refusal
from dynamo_ray.errors import ClusterNotFoundError, DataDirectoryError
from dynamo_ray.process import service_port
from dynamo_ray.profiles.files import (
    CONFIG_FILE,
    NAME_PATTERN,
    RUNNING,
    STOPPED,
    Profile,
    check_name,
    cluster_in,
    home,
    last_record,
    load_all,
    names_in,
    unreadable_profiles,
)
from dynamo_ray.profiles.locks import holder_of
from dynamo_ray.profiles.other_machines import other_machine, runs_on


class SilentClusterError(ClusterNotFoundError):
    """Ray has members of the cluster, but none of them answers."""


class OtherClusterError(ClusterNotFoundError):
    """A name leads to another cluster than the one that a handle, profile or command is for."""


def other_cluster(name: str) -> OtherClusterError:
    return OtherClusterError(
        f"the name {name!r} now belongs to another cluster, which is left alone; to use that one,"
        " attach or connect to it anew"
    )


def default_data_dir(name: str) -> Path:
    return home() / "data" / check_name(name)


def data_dir_of(name: str) -> Path:
    """Return the data directory of a cluster's last start, or the default if that one is gone."""
    for profile in load_all(name):
        if profile.data_dir and _may_hold(Path(profile.data_dir), name):
            return Path(profile.data_dir)
    return default_data_dir(name)


def _may_hold(folder: Path, name: str) -> bool:
    """Return whether `folder` holds the cluster, or data whose CLUSTER.json cannot be read."""
    if found := cluster_in(folder):
        return found == name
    try:
        return (folder / CONFIG_FILE).exists() or any(folder.glob("*/LOCK"))
    except OSError:
        return True


def data_dir_to_start(name: str) -> Path:
    """Return the data directory for a start that names none.

    Raises DataDirectoryError if the last one is not mounted, or if only an older copy is left.
    """
    last, folder = last_record(name), data_dir_of(name)
    if last is None or not last.data_dir or Path(last.data_dir) == folder:
        return folder
    for profile in _on_missing_disks(name):
        raise _not_mounted(profile)
    if _is_older_copy(folder, last):
        raise DataDirectoryError(
            f"cluster {name!r} ran last in {last.data_dir}, which is gone, and {folder} holds an"
            " older copy; give the directory that you mean with --data-dir (data_dir=...)"
        )
    return folder


def _is_older_copy(folder: Path, last: Profile) -> bool:
    from dynamo_ray.core.membership.cluster_config import data_id  # slow, and rarely needed

    with suppress(OSError, ValueError, LookupError, TypeError):
        stored = json.loads((folder / CONFIG_FILE).read_text())
        has_moved_here = stored.get("started_in") == os.path.realpath(last.data_dir)
        ids = {data_id(bytes.fromhex(one)) for one in (stored["cluster_id"], last.cluster_id)}
        return len(ids) == 1 and not has_moved_here
    return False


def unused_default(name: str) -> Path | None:
    """Return the default data directory if it holds a cluster `name`, but another one ran last."""
    default = default_data_dir(name)
    is_used = os.path.realpath(data_dir_of(name)) == os.path.realpath(default)
    return default if not is_used and cluster_in(default) == name else None


def check_mounted(name: str, folder: str | os.PathLike[str]) -> None:
    """Raise DataDirectoryError if `folder` is on an unmounted disk that held the cluster's data."""
    place = Path(os.path.realpath(folder))
    if cluster_in(place) is not None:
        return
    for profile in _on_missing_disks(name):
        if place.is_relative_to(os.path.realpath(profile.mount)):
            raise _not_mounted(profile)


def mount_missing(name: str) -> str:
    return "" if is_kept(name) else next((one.mount for one in _on_missing_disks(name)), "")


def _on_missing_disks(name: str) -> Iterator[Profile]:
    return (one for one in load_all(name) if one.mount and not os.path.ismount(one.mount))


def _not_mounted(profile: Profile) -> DataDirectoryError:
    return DataDirectoryError(
        f"the data of cluster {profile.name!r} is in {profile.data_dir}, and no disk is mounted at"
        f" {profile.mount}; mount the disk, or create a new cluster in another data directory"
    )


def known_clusters() -> list[str]:
    by_data = [path.parent.name for path in (home() / "data").glob(f"*/{CONFIG_FILE}")]
    kept = {*names_in(STOPPED), *filter(NAME_PATTERN.fullmatch, by_data)}
    return sorted({*names_in(RUNNING), *(n for n in kept if is_kept(n) or mount_missing(n))})


def is_kept(name: str) -> bool:
    """Return whether the cluster's data exists on this machine, so that it can be restarted."""
    return cluster_in(data_dir_of(name)) == name


def missing(name: str, otherwise: str | Exception = "") -> str:
    """Return an error message that explains why no running cluster called `name` was found.

    `otherwise` is the message or error to use if this machine has no record of the cluster.
    """
    holder, is_silent = holder_of(name), isinstance(otherwise, SilentClusterError)
    # A command must not advise waiting for itself.
    if holder is not None and not (holder.is_own and (holder.is_stop or is_silent)):
        return f"{holder}; {advice(name, State.STARTING)}"
    if host := other_machine(name):
        return runs_on(name, host)
    if is_silent:
        return str(otherwise)
    if is_kept(name):
        return refusal(name, State.STOPPED)
    if mount := mount_missing(name):
        return f"cluster {name!r} is stopped, and the disk with its data is not mounted at {mount}"
    unknown = f"no cluster {name!r} is known here"
    if matches := similar(name, known_clusters()):
        return f"{otherwise or unknown}; {matches}"
    return str(otherwise) or f"{unknown}; start it, or connect by address and token"


def nothing_runs() -> str:
    try:
        with suppress(FileNotFoundError, NotADirectoryError):
            os.listdir(home() / RUNNING)
    except OSError as error:
        return unreadable_profiles(error)
    stopped = known_clusters()
    for name in stopped:
        if host := other_machine(name):
            return runs_on(name, host)
    if not stopped and os.environ.get(service_port.VARIABLE):
        return "the storage node of this pod has not started yet; wait, or use another pod"
    if not stopped:
        return (
            "no cluster is known here; create one with `dynamo-ray start`, or connect to a remote"
            " one with --address and --token"
        )
    command = f"`dynamo-ray start {stopped[0] if len(stopped) == 1 else 'NAME'}`"
    return f"no cluster runs here; stopped: {', '.join(stopped)}; restart with {command}"


def similar(name: str, names: list[str]) -> str:
    from difflib import get_close_matches  # every member imports this module, but none gets here

    by_case = {one.lower(): one for one in names}
    # Allow one or two typos, which needs a lower similarity cutoff for short names.
    cutoff = 0.6 if len(name) < 5 else 0.75
    matches = [by_case[one] for one in get_close_matches(name.lower(), by_case, 2, cutoff)]
    return f"did you mean {' or '.join(map(repr, matches))}?" if matches else ""
