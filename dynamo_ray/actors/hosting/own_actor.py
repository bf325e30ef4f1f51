"""What Ray knows about the actor in which this code runs."""

import warnings

import ray
from ray.util.annotations import RayDeprecationWarning

from dynamo_ray.actors.fleet.cluster_info import MemberSpec
from dynamo_ray.actors.keeper import roster
from dynamo_ray.actors.ray_cluster import scheduling
from dynamo_ray.actors.ray_cluster.placement import at_ray_node


def actor_id() -> str:
    """Return the Ray actor id, or "" outside an actor."""
    return (ray.is_initialized() and ray.get_runtime_context().get_actor_id()) or ""


def was_restarted_by_ray() -> bool:
    """Return whether Ray has restarted this actor. It does so only for those of old releases."""
    with warnings.catch_warnings():
        # Ray itself reads a property here that it has deprecated. Users need not see that.
        warnings.simplefilter("ignore", RayDeprecationWarning)
        return bool(ray.get_runtime_context().was_current_actor_reconstructed)


def life_of(spec: MemberSpec) -> roster.Life:
    """Return how this actor was started. Its `entry` is "" if it is not a member's actor."""
    if roster.LIFE in spec:
        return roster.life_from(spec[roster.LIFE])
    if not (name := actor_id() and ray.get_runtime_context().get_actor_name()):
        return roster.Life()
    # An earlier release has created this actor. Ray restarts it, but only a keeper can move it.
    here = at_ray_node(ray.get_runtime_context().get_node_id())
    return roster.Life(f"{name}/{actor_id()}", here, scheduling.own_environment())
