"""The `--follow-machines` setting: whether nodes are added and replaced as machines come and go.

A change is written both to Ray's key-value store (actors/following_store.py), for the running
cluster, and to CLUSTER.json, for the next start.
"""

from __future__ import annotations

import logging
from dataclasses import replace

from dynamo_ray import actors
from dynamo_ray.actors.following_store import read_setting, write_setting
from dynamo_ray.cluster import directory, start_arguments
from dynamo_ray.cluster.directory import StoredCluster
from dynamo_ray.cluster.start_arguments import StartArguments
from dynamo_ray.errors import BadRequestError
from dynamo_ray.profiles.files import CONFIG_FILE

_log = logging.getLogger("dynamo_ray.start")


def to_start_with(stored: StoredCluster, arguments: StartArguments) -> StoredCluster:
    """Return `stored`, updated to say whether nodes are added and replaced as machines change.

    That setting, `follow_machines`, comes from `arguments` if given. Otherwise the saved value
    applies, unless Ray's key-value store shows that it has since been switched off.
    """
    if arguments.follow_machines is not None:
        return replace(stored, follow_machines=arguments.follow_machines)
    # If it was switched off while CLUSTER.json could not be written, only Ray knows of that.
    is_off = stored.follow_machines and read_setting(stored.config.cluster_id) == 0
    return replace(stored, follow_machines=0.0) if is_off else stored


def publish(stored: StoredCluster) -> None:
    """Tell the coordinators whether to add and replace nodes as machines join or leave Ray.

    Called at startup. They poll this setting, `follow_machines`, from Ray's key-value store.
    """
    if stored.follow_machines or read_setting(stored.config.cluster_id):
        write_setting(stored.config.cluster_id, stored.follow_machines)


def change(cluster: str, replace_after_s: float) -> None:
    """Set how long to wait before replacing a lost machine. 0 turns `follow_machines` off."""
    info, nodes = actors.fleet.survey(cluster)
    if replace_after_s:  # nothing may prevent switching off
        start_arguments.check_can_follow(info.config)
        coordinators = actors.fleet.members(cluster, actors.fleet.COORDINATOR)
        pool = actors.fleet.describe(coordinators, actors.fleet.POLL_S)
        if not any("following" in one for one in pool.values()):
            raise BadRequestError(
                f"no coordinator of cluster {cluster!r} that answers can follow Ray's machines; run"
                " `dynamo-ray upgrade`, and try again"
            )
    write_setting(info.config.cluster_id, replace_after_s)
    folders, cluster_id = directory.folders_of(cluster, nodes), info.config.cluster_id
    if directory.save_anywhere(folders, directory.keep_following, cluster_id, replace_after_s):
        _log.warning(
            "the change was not saved in %s; repeat --follow-machines at the next start",
            CONFIG_FILE,
        )
