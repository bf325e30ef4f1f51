"""Keeps handles, profiles and commands from acting on another cluster that has the same name."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from dynamo_ray import actors
from dynamo_ray.actors.calls import identity
from dynamo_ray.actors.ray_cluster import ray_selection
from dynamo_ray.actors.ray_cluster.process_state import is_connected
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.finding import in_ray
from dynamo_ray.cluster.finding.signs import look
from dynamo_ray.core.cluster_state import Act
from dynamo_ray.core.membership.cluster_config import ClusterConfig, data_id
from dynamo_ray.errors import ClusterExistsError, DataDirectoryError, steps
from dynamo_ray.profiles.files import Profile, load_all, load_profile
from dynamo_ray.profiles.lookup import data_dir_of
from dynamo_ray.profiles.other_machines import other_machine

# For the command line, which may reach Ray only through this package.
require = identity.require


@contextmanager
def acting_on(config: ClusterConfig) -> Iterator[None]:
    """Join the cluster's Ray if needed, and let the block manage this cluster and no other.

    Raises OtherClusterError if another cluster has its name. An error of the block lists the steps
    that are done.
    """
    with identity.only(config.name, config.cluster_id.hex()), steps.reported():
        if ray_selection.is_chosen(None) or next(load_all(config.name), None):
            ray_selection.attach_to_ray_of(config.name, None)
        if is_connected():
            actors.fleet.lookup.check_identity(config.name)
        yield


def stored_id(folder: Path) -> str:
    """Return the id of the cluster in a data directory, in hex, or "" if none can be read."""
    with suppress(DataDirectoryError):
        if stored := directory.read_stored(folder):
            return stored.config.cluster_id.hex()
    return ""


def own_ids(name: str, folder: Path | None = None) -> set[str]:
    """Return the ids under this name in the user's records, and in `folder` or the usual one."""
    recorded = {one.cluster_id for one in load_all(name)}
    return {*recorded, stored_id(folder or data_dir_of(name))} - {""}


def check_profile_is_free(name: str, folder: Path) -> None:
    """Raise ClusterExistsError if a start from `folder` would take a running cluster's profile."""
    profile, new_id = load_profile(name), stored_id(folder)
    if profile is None or not profile.cluster_id:
        return
    if new_id and profile.cluster_id.startswith(data_id(bytes.fromhex(new_id)).hex()):
        return  # originals.py compares a cluster with its copies
    if _is_running(profile):
        where = profile.data_dir or "another directory"
        raise ClusterExistsError(
            f"another cluster named {name!r} runs with its data in {where}, on"
            f" Ray at {profile.ray_address}; choose another name, or to run both on different Rays,"
            " set DYNAMO_RAY_HOME to another folder for the new one"
        )


def _is_running(profile: Profile) -> bool:
    # This waits for nodes that are exiting with their program.
    if profile.data_dir and directory.is_running(Path(profile.data_dir)):
        return True
    if other_machine(profile.name):
        return True
    seen = look(profile.name, sees_commands=False).with_ray()
    return seen.does.start is Act.JOINS or (seen.signs.may_listen and in_ray.is_answering(profile))
