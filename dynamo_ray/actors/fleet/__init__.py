"""Creates, finds and stops the Ray actors of a cluster.

All members are detached actors in one namespace, and are named `CLUSTER/ROLE/MEMBER`. The *roster*
(keeper/roster.py) lists the members that should run. If the actor of such a member dies, a keeper
creates a new one.

Ray never retries an actor call, but a call that was reported as failed may still run later. Every
wait for an actor's reply in this package has a timeout.
"""

from dynamo_ray.actors.fleet import (
    announcing,
    cluster_info,
    creating,
    lookup,
    node_calls,
    polling,
    registry,
    stopping,
    timeouts,
)
from dynamo_ray.actors.fleet.cluster_info import ClusterInfo
from dynamo_ray.actors.fleet.polling import SERVING
from dynamo_ray.actors.fleet.registry import COORDINATOR, NODE

__all__ = [
    "COORDINATOR",
    "NODE",
    "SERVING",
    "ClusterInfo",
    "announcing",
    "cluster_info",
    "creating",
    "lookup",
    "node_calls",
    "polling",
    "registry",
    "stopping",
    "timeouts",
]
