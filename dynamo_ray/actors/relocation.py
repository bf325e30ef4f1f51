"""Restarts the members of a dead machine on its replacement, without waiting for Ray.

Ray is set to declare a machine dead only after 15 minutes, so that members survive a network
partition. This module acts sooner when a new machine joins under the name of an unresponsive one.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection

from dynamo_ray.actors import fleet, placement, pool
from dynamo_ray.actors.fleet import COORDINATOR
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.pool import find_leave_record, serving
from dynamo_ray.ray_compat.ray_internals import actors_on

POLL_S = 15.0
MONITORS = 8
# How long a machine must be unresponsive: enough for two probes (placement.REPROBE_S).
SILENT_S = 75.0
_log = logging.getLogger("dynamo_ray.pool")


def monitor_machines(cluster: str, me: str, view: Callable[[], View] = View) -> None:
    """Poll forever for machines that were replaced, and restart their members on the new ones.

    Each coordinator runs this loop, and passes its own name as `me`.
    """
    since: dict[str, float] = {}
    killed: set[tuple[str, str]] = set()
    while True:
        time.sleep(POLL_S)
        # Listing Ray's machines is expensive in a large cluster, so only a few coordinators poll.
        if not killed and sum(one.name < me for one in serving(view())) >= MONITORS:
            since = {}
            continue
        try:
            now = time.monotonic()
            since = {one: since.get(one, now) for one in placement.replaced()}
            lost = [one for one, began in since.items() if now - began >= SILENT_S]
            if lost or killed:
                relocate(cluster, me, lost, killed)
        except Exception as error:  # Ray's head node may be down
            _log.warning("could not move members off replaced machines, will retry: %s", error)


def relocate(
    cluster: str, me: str, lost: Collection[str], killed: set[tuple[str, str]] | None = None
) -> None:
    """Restart the members of the dead Ray nodes `lost` on the machines that replaced them.

    Only the running coordinator whose name sorts first does this; `me` is the caller's name.
    `killed` keeps the (role, name) of members whose recreation failed, for the next call to retry.
    """
    killed = set() if killed is None else killed
    killed -= {(role, name) for role, name in killed if name in fleet.member_names(cluster, role)}
    names = [name.split("/") for name in actors_on(lost)]
    moving = {(n[1], n[2]) for n in names if len(n) == 3 and n[0] == cluster}
    unaffected = [
        c for c in fleet.member_names(cluster, COORDINATOR) if (COORDINATOR, c) not in moving
    ]
    # If none runs, one that has left must act: it may be the only one that can bring others back.
    is_first = moving and me in unaffected and next(pool.running(cluster, unaffected), me) == me
    moving = killed | (moving if is_first else set())
    if not moving:
        return
    place, described = fleet.survey(cluster)
    folders = fleet.data_dirs(described)
    if not folders:  # check before any actor is killed, because it could not be recreated
        _log.warning("no node reports its data directory, so members are not moved yet")
        return
    for role, name in sorted(moving, reverse=True):  # nodes first
        if role == COORDINATOR and (role, name) in killed and find_leave_record(name, place.view):
            killed.remove((role, name))  # the pool was scaled down since the last try
            continue
        if (role, name) not in killed and f"{cluster}/{role}/{name}" not in actors_on(lost):
            continue  # a coordinator that took this one for stopped has moved it meanwhile
        killed.add((role, name))  # Ray will no longer list it
        try:
            fleet.remove(cluster, role, [name])
            fleet.recreate(place, role, name, min(folders))
        except Exception as error:  # it must not hold up the other members
            _log.warning("could not restart %s %s, will retry: %s", role, name, error)
        else:
            killed.remove((role, name))
            _log.warning("restarting %s %s because its machine was replaced", role, name)
