"""Picks random parameters and faults for a short simulation of linearizable ("exact") keys."""

from dataclasses import replace
from random import Random

from dynamo_ray.sim.faults.schedule import ROLLING_RESTART, Fault, draw_exact_points, draw_schedule
from dynamo_ray.sim.plan import CHANGES, DISK_FAULTS, DURABILITIES, FAULTS, Plan
from dynamo_ray.sim.virtual.network import LinkQuality
from dynamo_ray.sim.virtual.times import MILLISECOND
from dynamo_ray.storage.markers import FOLDER

# The fault "point" waits for messages about ordinary keys. `draw_exact_points` replaces it.
COMMON_FAULTS = (*(kind for kind in FAULTS if kind != "point"), "power", "crowded")
# The fraction of seeds with each of the faults that make a run more expensive.
DAMAGE_SHARE, CHANGE_SHARE, ROLLING_SHARE = 0.2, 0.1, 0.06


def draw_exact_plan(rng: Random) -> Plan:
    n = rng.choices((1, 2, 3, 4, 5), (2, 4, 90, 1, 3))[0]
    plan = Plan(
        nodes=n + (rng.random() < 0.05),
        coordinators=1 + (rng.random() < 0.25),
        n=n,
        r=min(n, 2),
        w=n // 2 + 1,
        partitions=rng.choice((1, 1, 2)),
        durability=rng.choice(DURABILITIES),
        keys=0,
        clients=0,
        exact_clients=rng.choice((2, 3)),
        embedded=int(rng.random() < 0.25),
        exact_keys=rng.choice((4, 8, 12)),
        exact_ttl_share=rng.choice((0.0, 0.3, 0.7)),
        operations=12,
        think_us=rng.choice((30, 100, 130)) * MILLISECOND,
        timeout_ms=rng.choice((300, 700, 1000)),
        repeats=rng.randint(0, 2),
        many_share=rng.choice((0.3, 0.7)),
        tombstone_ms=rng.choice((40, 100, 200)),
        busy_operations=rng.choice((0, 0, 10, Plan().busy_operations)),
        link_quality=LinkQuality(
            delay_us=rng.choice((100, 500, 3000)),
            tail_us=rng.choice((50, 500, 3000)),
            slow_share=rng.choice((0.0, 0.0, 0.03, 0.1)),
            slow_us=rng.choice((20, 200)) * MILLISECOND,
            loss=rng.choice((0.0, 0.0, 0.02)),
            kept_by_cut=rng.choice((0.0, 0.5, 1.0)),
        ),
        skew_ms=rng.choice((0, 0, 0, 50, 50, 5000, 3_600_000)),
        append_us=rng.choice((50, 50, 500, 1500)),
        sync_us=rng.choice((500, 2000, 8000)),
        faults=frozenset(rng.sample(COMMON_FAULTS, rng.randint(1, 4))),
        fault_count=rng.randint(1, 3),
        down_us=rng.choice((20, 100, 400)) * MILLISECOND,
        native=True,
        inline_serving=rng.random() < 0.85,
        heartbeat_s=0.15,
        suspect_s=0.35,
    )
    # A sole owner keeps its disk, because its loss would leave nothing to check.
    if rng.random() < DAMAGE_SHARE and n > 1:
        plan = replace(plan, real_storage=True, faults=plan.faults | {rng.choice(DISK_FAULTS)})
    if rng.random() < CHANGE_SHARE:
        change = rng.choice(CHANGES if n > 1 else ("join", "leave"))
        plan = replace(plan, faults=plan.faults | {change}, think_us=130 * MILLISECOND)
        plan = replace(plan, nodes=n + 1) if change == "leave" else replace(plan, newcomers=1)
    if rng.random() < ROLLING_SHARE:  # the clients must outlast the restarts
        plan = replace(plan, rolling_restart=True, operations=18, think_us=200 * MILLISECOND)
    return plan


def draw_exact_faults(plan: Plan, rng: Random) -> tuple[Fault, ...]:
    """Return random faults that begin while the clients are working."""
    span_us = plan.operations * plan.think_us
    early = replace(plan, think_us=plan.think_us * 2 // 5)  # 80 % of the span
    faults = [*draw_schedule(replace(early, faults=plan.faults.intersection(COMMON_FAULTS)), rng)]
    faults += draw_exact_points(plan, rng)
    for kind in sorted(plan.faults.difference(COMMON_FAULTS)):
        (fault,) = draw_schedule(replace(early, faults=frozenset({kind}), fault_count=1), rng)
        faults.append(replace(fault, other=rng.choice(("", FOLDER, FOLDER))))
    nodes = [f"n{i + 1}" for i in range(plan.nodes)]
    if rng.random() < 0.4:  # one node after another misses writes, so that copies differ
        at_us = rng.randint(0, span_us // 3)
        for node in rng.sample(nodes, min(3, len(nodes))):
            for_us = rng.randint(span_us // 10, span_us // 2)
            faults.append(Fault(rng.choice(("crash", "split")), node, at_us, for_us))
            at_us += for_us
    if "power" in plan.faults:  # a vote that was not fsynced is lost only if several nodes fail
        after = "c1", "ExactDone", rng.randint(1, plan.operations)
        faults += [Fault("power", node, for_us=20 * MILLISECOND, after=after) for node in nodes]
    if plan.rolling_restart:
        faults.append(Fault(ROLLING_RESTART, ""))
    return tuple(faults)
