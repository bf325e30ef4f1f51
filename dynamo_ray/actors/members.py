"""The path under which the stubs find the actor classes, which are in node.py and coordinator.py.

Ray keeps the stubs for as long as a cluster runs, also across upgrades.
"""

from dynamo_ray.actors.coordinator import CoordinatorActor
from dynamo_ray.actors.node import NodeActor

__all__ = ["CoordinatorActor", "NodeActor"]
