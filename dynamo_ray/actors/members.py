"""The path under which Ray finds the actor classes. They are in node.py and coordinator.py.

Ray keeps pickles that name this module for as long as a cluster runs, also across upgrades.
"""

from dynamo_ray.actors.coordinator import CoordinatorActor
from dynamo_ray.actors.member import MemberActor
from dynamo_ray.actors.node import NodeActor

__all__ = ["CoordinatorActor", "MemberActor", "NodeActor"]
