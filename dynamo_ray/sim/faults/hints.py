"""Draws faults that keep hints undelivered during backups and the removal of tombstones.

    time        cut off from a partition's owners     what workloads/hinted_keys.py does
    CUT_US      its stand-ins, and the coordinators   puts keys, which only stand-ins take
    RETURN_US   its stand-ins, except from the first  replaces those values at the owners
    END_US      nobody

The first owner leads the removal, and so reaches all nodes while a stand-in has an old value.
"""

from collections.abc import Sequence
from random import Random

from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.virtual.times import MILLISECOND

CUT_US, PUT_US, RETURN_US = 100 * MILLISECOND, 700 * MILLISECOND, 1300 * MILLISECOND
REPLACE_US, END_US = 1900 * MILLISECOND, 5500 * MILLISECOND
HINTED_KEY = b"hinted0"


def draw_undelivered_hints(plan: Plan, rng: Random, nodes: Sequence[str]) -> tuple[Fault, ...]:
    """Return cuts and backups. `nodes` is the preference list of `HINTED_KEY`."""
    if not plan.undelivered_hints:
        return ()
    owners, stand_ins = nodes[: plan.n], nodes[plan.n :]
    found = []
    for owner in owners:
        for other in (*stand_ins, *(f"c{i + 1}" for i in range(plan.coordinators))):
            end_us = END_US if owner != owners[0] and other in stand_ins else RETURN_US
            found.append(Fault("cut", other, CUT_US, end_us - CUT_US, owner))
    # The second backup may be reading while the hints for the first owner are delivered.
    times_us = PUT_US + 200 * MILLISECOND, rng.randint(RETURN_US, REPLACE_US + 300 * MILLISECOND)
    return *found, *(Fault("backup", "", at_us) for at_us in times_us)
