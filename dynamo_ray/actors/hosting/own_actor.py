"""What Ray knows about the actor in which this code runs."""

import ray

from dynamo_ray.actors.fleet.cluster_info import MemberSpec, check_cluster_release, release_in
from dynamo_ray.actors.keeper import roster
from dynamo_ray.core.release import OWN


def actor_id() -> str:
    """Return the Ray actor id, or "" outside an actor."""
    return (ray.is_initialized() and ray.get_runtime_context().get_actor_id()) or ""


def life_of(spec: MemberSpec) -> roster.Life:
    """Return how this actor was started. Its `entry` is "" if it is not a member's actor."""
    return roster.life_from(spec.get(roster.LIFE, {}))


def check_release(spec: MemberSpec) -> None:
    """Raise OtherReleaseError if the installed release cannot follow the one that ran this member.

    A member calls this before it touches any file, so that the running release can come back.
    """
    life = life_of(spec)
    last = (life.entry and roster.last_release(life)) or release_in(spec)
    check_cluster_release(last, "this member's machine")
    if life.entry and last != OWN:
        roster.note_release(life)
