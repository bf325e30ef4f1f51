"""Starting and stopping coordinators, at cluster startup and when their number is changed.

All members learn of new coordinators before old ones stop.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

from dynamo_ray.actors import fleet
from dynamo_ray.actors.fleet import COORDINATOR, ClusterInfo
from dynamo_ray.actors.placement import machines
from dynamo_ray.actors.replies import replies
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.pool import Scaling, scaling, with_leave_records
from dynamo_ray.server.member import wall_ms

ANSWER_S = 3.0
LEAVE_S = 5.0

_log = logging.getLogger("dynamo_ray.pool")


def begin(info: ClusterInfo, names: Sequence[str], host: str) -> tuple[list[Any], View]:
    """Start coordinators and wait until they are up. Return (actor handles, updated view).

    If one of them fails to start, this stops them all and raises the error.
    """
    handles: dict[str, Any] = {}
    try:
        named = machines()
        for name in names:
            handles[name] = fleet.create_coordinator(info, name, named, "" if named else host)
        statuses = fleet.wait_until_up(handles)
    except BaseException:
        fleet.stop(list(handles.values()))
        raise
    for name in names:
        _log.info("%s is up at %s", name, statuses[name]["address"])
    return list(handles.values()), fleet.merged(info.view, statuses.values())


def plan(cluster: str, count: int) -> Scaling:
    described = fleet.describe(fleet.members(cluster, COORDINATOR), ANSWER_S)
    return scaling(count, {name: one["state"] for name, one in described.items()})


def scale(place: ClusterInfo, change: Scaling, host: str) -> ClusterInfo:
    cluster, view = place.charter.name, place.view
    _stop_coordinators(cluster, [name for name in change.ends if name in change.starts])
    if change.starts:
        _, view = begin(place, change.starts, host)
        fleet.publish(cluster, view)
    leaving_ms = wall_ms()  # so that a coordinator started after this overrides its final record
    _stop_coordinators(cluster, [name for name in change.ends if name not in change.starts])
    members = fleet.members(cluster)
    view = fleet.merged(view, fleet.describe(members, ANSWER_S).values())
    view = with_leave_records(view, change.wanted, leaving_ms)
    fleet.send_view(list(members.values()), view)
    return replace(place, view=view)


def _stop_coordinators(cluster: str, names: Collection[str]) -> None:
    members = fleet.members(cluster, COORDINATOR)
    calls = {name: members[name].leave.remote(LEAVE_S) for name in names if name in members}
    left = replies(calls, LEAVE_S + ANSWER_S)
    for name in calls:
        how = "has left" if name in left else "does not answer and will be killed"
        _log.info("%s %s", name, how)
    fleet.remove(cluster, COORDINATOR, names)
