"""The setting that says whether nodes are added and replaced as machines come and go.

A change is written both to Ray's key-value store (actors/autoscaling/records.py), for the running
cluster, and to CLUSTER.json, for the next start.
"""

import logging
from collections.abc import Collection, Mapping
from dataclasses import asdict, replace
from typing import Any

from dynamo_ray import actors
from dynamo_ray.actors.autoscaling.records import read_setting, write_setting
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.directory import StoredCluster
from dynamo_ray.cluster.starting import start_arguments
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.autoscaling.setting import AutoscalingSetting
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import BadRequestError, steps
from dynamo_ray.profiles.files import CONFIG_FILE

_log = logging.getLogger("dynamo_ray.start")


def to_start_with(stored: StoredCluster, arguments: StartArguments) -> StoredCluster:
    """Return `stored`, updated to say whether nodes are added and replaced as machines change.

    That setting comes from `arguments` as far as they give it. Otherwise the saved value applies,
    unless Ray's key-value store shows that it has since been switched off.
    """
    if stored.spreading:  # until that ends, only the command adds nodes
        return stored
    setting = stored.autoscaling
    if stored.is_new and stored.machines:
        setting = AutoscalingSetting(
            kept_machines=len(stored.machines) * arguments.keeps_size, avoid_spot=True
        )
    # If it was switched off while CLUSTER.json could not be written, only Ray knows of that.
    elif setting.replace_after_s and (live := read_setting(stored.config.cluster_id)):
        setting = setting if live.replace_after_s else live
    return replace(stored, **asdict(setting.with_options(*arguments.autoscaling)))


def publish(stored: StoredCluster) -> None:
    """Tell the coordinators whether to add and replace nodes as machines join or leave Ray.

    Called at startup. They poll this setting from Ray's key-value store.
    """
    if stored.machines:
        write_setting(stored.config.cluster_id, stored.autoscaling)


def current(config: ClusterConfig) -> AutoscalingSetting:
    return read_setting(config.cluster_id) or AutoscalingSetting()


def change(
    cluster: str,
    replace_after_s: float | None,
    most: int | None = None,
    spot: bool | None = None,
    dry_run: bool = False,
) -> AutoscalingSetting:
    """Apply these options of `start` to a running cluster, and return its new setting."""
    info, nodes = actors.fleet.lookup.survey(cluster)
    setting = current(info.config).with_options(replace_after_s, most, spot)
    if setting.replace_after_s:  # nothing may prevent switching off
        if not info.has_machines:
            raise SettingsError(start_arguments.CANNOT_FOLLOW)
        start_arguments.check_max_machines(most, info.config.settings.n)
        coordinators = actors.fleet.registry.members(cluster, actors.fleet.COORDINATOR)
        pool = actors.fleet.polling.describe(coordinators, actors.fleet.timeouts.POLL_S).values()
        able = [one for one in pool if "following" in one]
        is_new_option = most is not None or spot is not None
        if not able or (is_new_option and not all("shutdowns" in one for one in able)):
            raise BadRequestError(
                f"the coordinators of cluster {cluster!r} that answer cannot follow Ray's machines"
                " in this way; run `dynamo-ray upgrade`, and try again"
            )
    if not dry_run:
        _save(info.config, nodes, setting)
    return setting


def on_resize(cluster: str, before: Collection[Member], after: Collection[Member]) -> None:
    """Make a cluster that keeps its size keep the one that a command is giving it."""
    counts = [len({one.machine for one in nodes}) for nodes in (before, after)]
    if counts[0] != counts[1]:
        info, nodes = actors.fleet.lookup.survey(cluster)
        setting = current(info.config)
        if setting.resized(*counts) != setting:
            _save(info.config, nodes, setting.resized(*counts))


def _save(
    config: ClusterConfig, nodes: Mapping[str, Mapping[str, Any]], new: AutoscalingSetting
) -> None:
    write_setting(config.cluster_id, new)
    steps.note("changed how the cluster follows Ray's machines")
    folders, values = directory.folders_of(config.name, nodes), asdict(new)
    if directory.save_anywhere(folders, directory.keep_machines, config.cluster_id, values):
        _log.warning(
            "the change was not saved in %s; give --follow-machines or --max-machines at the next"
            " start",
            CONFIG_FILE,
        )
