"""Keeps storage nodes and coordinators running on their assigned machines.

It handles four cases that Ray's automatic actor restarts do not:

- A `--spread` cluster pins its actors to Ray node ids, but a machine gets a new id whenever Ray
  restarts on it. This module recreates the actors on the Ray node that now has their disk.
- It moves a failed-over coordinator back to its own machine, once a storage node is up there.
- It tells the members each other's addresses, if all machines have returned at new ones.
- It completes an interrupted resize of the coordinator pool.

Of the coordinators that run, the one whose name sorts first does this work. If that coordinator
has to move, the second one moves it.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import NamedTuple

from dynamo_ray.actors import fleet, placement, pool
from dynamo_ray.actors.fleet import COORDINATOR, NODE, ClusterInfo
from dynamo_ray.actors.relocation import SILENT_S
from dynamo_ray.actors.rolling_restart import is_upgrading
from dynamo_ray.core.membership.pool import displaced, serving
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.ray_compat import ray_internals

POLL_S, BUSY_POLL_S = 10.0, 2.5
BUSY_S = 60.0  # how long polls stay frequent after a repair, as machines are often replaced in turn
SAMPLE = 3
_log = logging.getLogger("dynamo_ray.pool")


class Repair(NamedTuple):
    member: str
    run: Callable[[], object]
    # How long the repair must have been needed. A command may be about to do the same.
    after_s: float = POLL_S / 2


def monitor_homes(cluster: str, me: str, stopping: threading.Event) -> None:
    """Periodically move misplaced actors to their assigned machines. Runs in coordinator `me`."""
    since: dict[str, float] = {}
    earlier, busy_until = 0, 0.0
    # Later coordinators rarely have to act, and poll less, so that a large pool spares Ray's head.
    while not stopping.wait(
        BUSY_POLL_S if time.monotonic() < busy_until else POLL_S * max(1, earlier / 4)
    ):
        try:
            earlier = sum(name < me for name in fleet.member_names(cluster, COORDINATOR))
            repairs, now = needed(cluster, me), time.monotonic()
            busy_until = now + BUSY_S if repairs else busy_until
            since = {one.member: since.get(one.member, now) for one in repairs}
            for one in repairs:
                if now - since[one.member] >= one.after_s and not stopping.is_set():
                    del since[one.member]
                    one.run()
        except Exception as error:  # Ray's head node may be down
            since = {}
            _log.warning("could not return members to their machines, will retry: %s", error)


def needed(cluster: str, me: str) -> list[Repair]:
    """Return the actor restarts and other repairs that the coordinator `me` is responsible for.

    They bring actors back to their assigned machines after a failover or a restart of Ray, or
    finish an interrupted resize of the coordinator pool.
    """
    before = pool.answering_before(cluster, me, 2)
    if len(before) > 1 or is_upgrading(cluster):
        return []
    info = fleet.locate(cluster)
    homes, records = fleet.coordinator_homes(info), serving(info.view)
    repairs = {}
    # With labels, only a coordinator of an older release names no machine, wherever it runs.
    if away := displaced(homes, (one for one in records if one.machine or info.spread_dir)):
        nodes = [one for one in info.view.nodes().values() if one.machine in away.values()]
        up = fleet.answering(cluster, NODE, [one.name for one in nodes])
        back = {one.machine for one in nodes if one.name in up}
        for name, home in away.items():
            if home in back:
                repairs[name] = Repair(name, partial(pool.move, info, name, home))
    if before:  # the first moves last, or two coordinators could stop each other
        return list(repairs.values()) if [*repairs] == before else []
    _share_addresses(info)
    if info.spread_dir:
        repairs = {one.member: one for one in _stranded(info)} | repairs  # nodes first
    repairs.pop(me, None)
    names = {*fleet.member_names(cluster, COORDINATOR)}
    if homes and not homes.keys() == names == {one.name for one in records}:
        repairs[""] = Repair("", partial(pool.reconcile, cluster))
    return list(repairs.values())


def _share_addresses(info: ClusterInfo) -> None:
    """Send the nodes each other's addresses via Ray, as gossip fails if all addresses changed."""
    cluster = info.config.name
    nodes = fleet.members(cluster, NODE)
    for name in fleet.answering(cluster, NODE, random.sample([*nodes], min(len(nodes), SAMPLE))):
        view = fleet.merged(info.view, fleet.brief({name: nodes[name]}, info.view, POLL_S).values())
        if view.nodes() != info.view.nodes():
            fleet.publish(cluster, fleet.survey(cluster)[0].view)
            return


def _stranded(info: ClusterInfo) -> Iterator[Repair]:
    """Find unresponsive members whose disk is now on another Ray node; yield a Repair for each."""
    cluster = info.config.name
    nodes = {one.name: one.machine for one in placed(info.config, info.view).ring.members}
    coordinators = {one.name: one.machine for one in serving(info.view)}
    for role, homes in ((NODE, nodes), (COORDINATOR, coordinators)):
        if not (silent := homes.keys() - fleet.answering(cluster, role, homes)):
            continue
        present = {one.name: one for one in placement.named_disks(info.spread_dir)}
        actors, alive = fleet.members(cluster, role), placement.alive_ids()
        for name in sorted(one for one in silent if homes[one] in present):
            pinned = ray_internals.ray_nodes_of(actors[name]) if name in actors else set()
            if pinned.isdisjoint(present[homes[name]].ray_nodes):
                repair = Repair(name, partial(_restart, info, role, name))
                # While Ray lists the old node, it may only be slow, and the new disk a copy.
                yield repair._replace(after_s=SILENT_S) if pinned & alive else repair


def _restart(info: ClusterInfo, role: str, name: str) -> None:
    cluster = info.config.name
    _log.warning("restarting %s %s on the Ray node that has its disk now", role, name)
    fleet.remove(cluster, role, [name])
    fleet.recreate(info, role, name, Path(info.spread_dir))
