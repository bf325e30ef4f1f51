"""The path under which Ray finds the actor classes. They are in node.py and coordinator.py.

Ray keeps pickles that name this module for as long as a cluster runs, also across upgrades.
"""

from dynamo_ray.actors.coordinator import CoordinatorActor, old_port
from dynamo_ray.actors.hosting.rejoining import current_view
from dynamo_ray.actors.member import CrashLoopError, MemberActor
from dynamo_ray.actors.node import NodeActor

__all__ = [
    "CoordinatorActor",
    "CrashLoopError",
    "MemberActor",
    "NodeActor",
    "current_view",
    "old_port",
]
