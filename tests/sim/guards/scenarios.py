"""The plans, fault schedules and patches that guards of several subjects share."""

from dataclasses import replace

from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.plan import Plan
from tests.support.guards import MS, Roles

HOT = Plan(
    durability="written",
    clients=3,
    operations=10,
    think_us=30 * MS,
    tick_s=0.1,
    suspect_s=0.3,
    strict_share=0.0,
)
ONE_COPY = replace(HOT, nodes=2, n=1, r=1, w=1, context_share=0.2, delete_share=0.0)
THREE = replace(HOT, nodes=4)
STRICT = replace(THREE, strict_share=1.0, r=2, w=2)
REPLACING = replace(STRICT, nodes=3, newcomers=1, partitions=1, operations=20, sync_s=5.0)


def down(role: str, at_ms: int, for_ms: int, kind: str = "crash") -> Fault:
    return Fault(kind, role, at_us=at_ms * MS, for_us=for_ms * MS)


def point(kind: str, role: str, host: str, event: str, count: int, for_ms: int = 200) -> Fault:
    return Fault(kind, role, for_us=for_ms * MS, after=(host, event, count))


def no_fault(roles: Roles) -> list[Fault]:
    return []


def first_owner_crashes_three_times(roles: Roles) -> list[Fault]:
    """Crash the first owner three times, so that its stand-in mints, hands off and deletes."""
    return [down(roles[0], at, 250) for at in (10, 600, 1200)]


def first_owner_crashes_after_minting(roles: Roles) -> list[Fault]:
    return [point("crash", roles[0], roles[0], "Mint", count) for count in (2, 4, 6)]


def both(a: str, b: str) -> tuple[tuple[str, str], tuple[str, str]]:
    return (a, b), (b, a)
