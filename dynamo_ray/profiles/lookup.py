"""Finds a cluster's data directory by name, and explains why a cluster is not running."""

from __future__ import annotations

import os
from collections.abc import Iterator
from difflib import get_close_matches
from pathlib import Path

from dynamo_ray.errors import DataDirectoryError
from dynamo_ray.profiles.files import (
    CONFIG_FILE,
    NAME_PATTERN,
    RUNNING,
    STOPPED,
    Profile,
    check_name,
    cluster_in,
    home,
    load_all,
    names_in,
)
from dynamo_ray.profiles.locks import holder_of


def data_dir_of(name: str) -> Path:
    """Return the data directory that `start` uses for the cluster `name`."""
    default = home() / "data" / check_name(name)
    if cluster_in(default) is None:
        for profile in load_all(name):
            if profile.data_dir and cluster_in(profile.data_dir) == name:
                return Path(profile.data_dir)
    return default


def data_dir_to_start(name: str) -> Path:
    """Return a cluster's data directory. Raises DataDirectoryError if its disk is not mounted."""
    if not is_kept(name):
        for profile in _on_missing_disks(name):
            raise _not_mounted(profile)
    return data_dir_of(name)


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


def missing(name: str, otherwise: str = "") -> str:
    """Return an error message that explains why no running cluster called `name` was found.

    `otherwise` is the message to use if this machine has no record of the cluster.
    """
    holder = holder_of(name)
    if holder is not None and not (holder.is_stop and holder.process == str(os.getpid())):
        return f"{holder}; wait for it to finish"
    if is_kept(name):
        return f"cluster {name!r} is stopped; restart it with `dynamo-ray start {name}`"
    if mount := mount_missing(name):
        return f"cluster {name!r} is stopped, and the disk with its data is not mounted at {mount}"
    unknown = f"no cluster {name!r} is known here"
    if matches := similar(name, known_clusters()):
        return f"{otherwise or unknown}; {matches}"
    return otherwise or f"{unknown}; start it, or connect by address and token"


def nothing_runs() -> str:
    stopped = known_clusters()
    if not stopped:
        return (
            "no cluster is known here; create one with `dynamo-ray start`, or connect to a remote"
            " one with --address and --token"
        )
    command = f"`dynamo-ray start {stopped[0] if len(stopped) == 1 else 'NAME'}`"
    return f"no cluster runs here; stopped: {', '.join(stopped)}; restart with {command}"


def similar(name: str, names: list[str]) -> str:
    by_case = {one.lower(): one for one in names}
    # Allow one or two typos, which needs a lower similarity cutoff for short names.
    cutoff = 0.6 if len(name) < 5 else 0.75
    matches = [by_case[one] for one in get_close_matches(name.lower(), by_case, 2, cutoff)]
    return f"did you mean {' or '.join(map(repr, matches))}?" if matches else ""
