"""Starting and stopping coordinators, at startup and when their number or the ring changes.

All members learn of new coordinators before old ones stop.
"""

import logging
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from dynamo_ray.actors import fleet
from dynamo_ray.actors.calls.replies import replies
from dynamo_ray.actors.fleet import COORDINATOR, ClusterInfo
from dynamo_ray.actors.keeper import roster
from dynamo_ray.actors.ray_state import pool_setting
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.pool import (
    Scaling,
    scaling_to,
    serving,
    with_leave_records,
)
from dynamo_ray.core.membership.rolling import TEMP_COORDINATOR
from dynamo_ray.errors import ClusterExistsError, steps

ANSWER_S = 3.0
LEAVE_S = 5.0

_log = logging.getLogger("dynamo_ray.pool")


def begin(
    info: ClusterInfo, homes: Mapping[str, str], host: str, exist_ok: bool = False
) -> tuple[list[Any], View]:
    """Start coordinators and wait until they are up. Return (actor handles, updated view).

    `homes` maps each coordinator's name to its preferred machine ("" for any).
    If any coordinator fails to start, stops all the new ones and raises the error.
    With `exist_ok`, it also waits for those that another process, such as a keeper, has started.
    """
    handles: dict[str, Any] = {}
    others = {}
    try:
        named = fleet.cluster_info.known_machines(info)
        host = "" if named or info.spread_dir else host
        for name, home in homes.items():
            try:
                handles[name] = fleet.creating.create_coordinator(info, name, named, host, home)
            except ClusterExistsError:
                if not exist_ok:
                    raise
                others[name] = fleet.registry.find(info.config.name, COORDINATOR, name)
        statuses = fleet.polling.wait_until_up(handles | others)
    except BaseException:
        fleet.stopping.end(info.config.name, *handles)
        raise
    for name in homes:
        _log.info("%s is up at %s", name, statuses[name]["address"])
    return list(handles.values()), fleet.polling.merged(info.view, statuses.values())


def plan(info: ClusterInfo, wanted: Sequence[str]) -> Scaling:
    described = fleet.polling.brief(
        fleet.registry.members(info.config.name, COORDINATOR), info.view, ANSWER_S
    )
    states = dict.fromkeys(fleet.registry.member_names(info.config.name, COORDINATOR), "down")
    return scaling_to(tuple(wanted), states | {c: one["state"] for c, one in described.items()})


def reconcile(cluster: str) -> ClusterInfo | None:
    """Start and stop coordinators until there is one per node, unless their number is fixed.

    Returns the updated ClusterInfo, or None if the number is fixed. It is safe to interrupt and to
    repeat. Raises UnavailableError if a coordinator cannot start.
    """
    if not pool_setting.is_automatic(fleet.lookup.locate(cluster).config.cluster_id):
        return None
    info, _ = fleet.lookup.survey(cluster)
    change = plan(info, [*fleet.cluster_info.default_homes(info)])
    change = replace(change, ends=tuple(one for one in change.ends if one != TEMP_COORDINATOR))
    if change.starts or change.ends or {one.name for one in serving(info.view)} - {*change.wanted}:
        with suppress(ClusterExistsError):  # another process scales the pool, perhaps otherwise
            return scale(info, change, "", exist_ok=False)
    return info


def scale(place: ClusterInfo, change: Scaling, host: str, exist_ok: bool = True) -> ClusterInfo:
    cluster, view = place.config.name, place.view
    for name in roster.restarting(cluster).difference(change.wanted):
        roster.forget_restart(cluster, name)  # or the next rolling restart would bring it back
    _stop_coordinators(cluster, [name for name in change.ends if name in change.starts])
    if change.starts:
        homes = fleet.cluster_info.coordinator_homes(place)
        _, view = begin(
            place, {name: homes.get(name, "") for name in change.starts}, host, exist_ok
        )
        steps.note("started coordinator", *change.starts)
        fleet.announcing.publish(cluster, view)
    # Taken now, so that a coordinator started after this overrides its final record.
    leaving_ms = time.time_ns() // 1_000_000
    _stop_coordinators(cluster, [name for name in change.ends if name not in change.starts])
    members = fleet.registry.members(cluster)
    view = fleet.polling.merged(view, fleet.polling.brief(members, view, ANSWER_S).values())
    # Another command may have started a coordinator meanwhile.
    staying = {*change.wanted, *(members.keys() - change.ends)}
    view = with_leave_records(view, staying, leaving_ms)
    fleet.announcing.send_view(list(members.values()), view)
    return replace(place, view=view)


def _stop_coordinators(cluster: str, names: Collection[str]) -> None:
    members = fleet.registry.members(cluster, COORDINATOR)
    calls = {name: members[name].leave.remote(LEAVE_S) for name in names if name in members}
    left = replies(calls, LEAVE_S + ANSWER_S)
    for name in calls:
        how = "has left" if name in left else "does not answer and will be killed"
        _log.info("%s %s", name, how)
    fleet.stopping.remove(cluster, COORDINATOR, names)
    if names:
        steps.note("stopped coordinator", *names)
