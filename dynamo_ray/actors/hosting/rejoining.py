"""Reconnects a restarted member that has lost the other members' addresses, or has a new one.

A node keeps these addresses, and its own port, in its data directory. If it restarts with an empty
disk, it cannot find the other members, and they do not know its new port, so gossip cannot begin.
Ray can still reach every member by name, so the node exchanges views with them through Ray.
"""

import logging
import random
from contextlib import suppress
from time import sleep
from typing import Any

import ray

from dynamo_ray.actors import fleet
from dynamo_ray.actors.calls.replies import replies
from dynamo_ray.actors.ray_cluster import scheduling
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.pool import addresses_in
from dynamo_ray.errors import ClusterNotFoundError
from dynamo_ray.profiles.files import save_addresses

ANSWER_S = 5.0
VIEWS = 16  # how many members of a role a restarted member asks; gossip supplies the rest
FIRST_PAUSE_S, MAX_PAUSE_S = 0.2, 30.0
HEAD_S = 120.0  # how long a new address waits for Ray's head
_log = logging.getLogger("dynamo_ray.pool")


def current_view(cluster: str, me: str = "") -> View | None:
    """Query a cluster's members through Ray, and return the merged view of those that answer.

    A member that restarts without a saved view needs this, because the view in its constructor
    arguments may be stale. A node passes its name as `me`, and then asks the coordinators too.
    Returns None if no answer has a current view and some node is silent. If every node answers
    without one, they would otherwise wait for each other for ever.
    """

    def ask(role: str) -> dict[tuple[str, str], Any]:
        names = [name for name in fleet.registry.member_names(cluster, role) if name != me]
        calls = dict.fromkeys((role, one) for one in random.sample(names, min(len(names), VIEWS)))
        for member in calls:
            # A member without an actor is about to be restarted, and counts as silent.
            with suppress(ClusterNotFoundError):
                calls[member] = fleet.registry.find(cluster, *member).introduce.remote()
        return calls

    with suppress(ray.exceptions.RayError, ClusterNotFoundError, ValueError, KeyError):
        nodes = ask(fleet.NODE)
        calls = nodes | (ask(fleet.COORDINATOR) if me else {})
        answers = replies({one: call for one, call in calls.items() if call is not None}, ANSWER_S)
        is_current = any(one["is_current"] for one in answers.values())
        if is_current or nodes.keys() <= answers.keys():
            return fleet.polling.merged(View(), answers.values())
    return None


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
