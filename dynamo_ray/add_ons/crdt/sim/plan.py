"""The parameters of a simulated run that tests CRDTs."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from dynamo_ray.add_ons.crdt.logic import policy
from dynamo_ray.core.settings import Limits
from dynamo_ray.sim.plan import Plan, draw_plan, with_membership_changes, with_tombstone_removal
from dynamo_ray.sim.virtual.world import World


def draw_shared_plan(world: World) -> Plan:
    """Choose random parameters for a simulated run in which all clients use CRDTs."""
    plan, rng = draw_plan(world), world.stream("shared")
    if not plan.changes and rng.random() < 0.25:
        plan = with_membership_changes(plan, rng)
    if not plan.reaps and rng.random() < 0.3 and not plan.is_shipped:
        plan = with_tombstone_removal(plan, rng)
    return replace(
        plan,
        clients=0,
        exact_clients=0,
        redis_clients=0,
        prefix_clients=0,
        shared_clients=rng.randint(2, 3),
        shared_kinds=tuple(rng.sample(("set", "set", "dict", "dict", "flag"), rng.randint(1, 2))),
        operations=min(plan.operations, 18),
        sibling_bytes=Limits().sibling_bytes,
        # Short runs would otherwise never reach the limit, nor make or skip a compaction.
        siblings=rng.choice((3, 6, Limits().siblings)),
        compaction_period=rng.choice((3, 7, policy.COMPACTION_PERIOD)),
        small_bytes=rng.choice((0, 0, 300, policy.SMALL_BYTES)),
        burst_share=rng.choice((0.0, 0.2, 0.4)),
        faults=plan.faults if plan.episodes else plan.faults | {"point"},
    )


@contextmanager
def planned_policy(plan: Plan) -> Iterator[None]:
    """Temporarily override the compaction thresholds with those of the simulated run."""
    before = policy.COMPACTION_PERIOD, policy.SMALL_BYTES
    if plan.compaction_period is not None:
        policy.COMPACTION_PERIOD = plan.compaction_period
    if plan.small_bytes is not None:
        policy.SMALL_BYTES = plan.small_bytes
    try:
        yield
    finally:
        policy.COMPACTION_PERIOD, policy.SMALL_BYTES = before
