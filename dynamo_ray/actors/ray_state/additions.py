"""Notes each `node add` in Ray, so that repeating an interrupted one adds no second node."""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from dynamo_ray.actors import fleet
from dynamo_ray.actors.keeper import roster
from dynamo_ray.actors.ray_cluster import scheduling
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import Placement

REPEAT_S = 3600.0  # later, the same command means another node, if the first has got its data


@contextmanager
def noted(cluster: str, given: Sequence[Any], member: Member, folder: str) -> Iterator[None]:
    """Keep a note of the addition until it succeeds or fails. `given` are its arguments."""
    job = scheduling.own_job() or "unknown"
    addition = roster.Addition(
        [*given], fleet.cluster_info.row_of(member), folder, time.time(), job
    )
    roster.note_addition(cluster, addition)
    try:
        yield
    except Exception:
        roster.forget_addition(cluster, member.name)
        raise
    except BaseException:  # the job may go on, as in a notebook
        roster.note_addition(cluster, addition._replace(job=""))
        raise
    roster.forget_addition(cluster, member.name)


def interrupted(
    cluster: str, given: Sequence[Any], placement: Placement
) -> tuple[Member, str] | None:
    """Return the node and the directory of an interrupted addition with these arguments."""
    for one in roster.interrupted_additions(cluster):
        member, ring = Member(*one.member), placement.ring
        is_taken = any(m.name == member.name and m.node != member.node for m in ring.members)
        if one.given != [*given] or is_taken or member.node in placement.view.removals:
            continue
        has_data = member in ring.members and placement.owned(member.node)
        if given[0] or not has_data or time.time() < one.began_s + REPEAT_S:
            return member, one.folder
    return None
