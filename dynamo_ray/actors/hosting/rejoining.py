"""Reconnects a restarted node that has lost the other members' addresses, or has a new one.

A node keeps these addresses, and its own port, in its data directory. If it restarts with an empty
disk, it cannot find the other members, and they do not know its new port, so gossip cannot begin.
Ray can still reach every member by name, so the node exchanges views with them through Ray.
"""

from __future__ import annotations

import logging
from time import sleep

import ray

from dynamo_ray.actors import fleet
from dynamo_ray.actors.ray_cluster import scheduling
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.pool import addresses_in
from dynamo_ray.profiles.files import save_addresses

FIRST_PAUSE_S, MAX_PAUSE_S = 0.2, 30.0
HEAD_S = 120.0  # how long a new address waits for Ray's head
_log = logging.getLogger("dynamo_ray.pool")


def introduce_members(cluster: str, me: str) -> None:
    """Reconnect the restarted node `me` by exchanging addresses through Ray; retry until done."""
    backoff = Backoff(FIRST_PAUSE_S, MAX_PAUSE_S)
    while True:
        sleep(backoff.next_s())
        try:
            if _exchange_views(cluster, me):
                return
        except Exception as error:  # Ray's head node may be down
            _log.warning("could not reach the other members through Ray, will retry: %s", error)


def _exchange_views(cluster: str, me: str) -> bool:
    actors, nodes = (
        fleet.registry.members(cluster),
        set(fleet.registry.member_names(cluster, fleet.NODE)),
    )
    statuses = fleet.polling.describe(actors, fleet.timeouts.POLL_S)
    running = [name for name, status in statuses.items() if "view" in status]
    view = fleet.polling.merged(View(), statuses.values())
    fleet.announcing.send_view([actors[name] for name in running], view)
    # Gossip passes through other nodes, so a single node must reach each coordinator itself.
    can_gossip = len(nodes) > 1 and nodes <= {record.name for record in view.nodes().values()}
    return me in running and (can_gossip or len(running) == len(actors))


def tell_head(config: ClusterConfig, view: View) -> None:
    """Save the members' addresses in the cluster's profile on Ray's head, if there is one.

    A program there that lacks Ray's token, such as a sidecar, has no other way to learn them.
    """
    found = config.name, config.cluster_id, addresses_in(view)
    try:
        call = scheduling.task(save_addresses, scheduling.ON_HEAD).remote(*found)
        try:
            ray.get(call, timeout=HEAD_S)
        except TimeoutError:
            ray.cancel(call)  # later, the addresses may be out of date
            raise
    except Exception as error:  # Ray's head may be down
        _log.warning("could not save the node's new address on Ray's head: %s", error)
