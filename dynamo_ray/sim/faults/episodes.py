"""Draws faults that come one after another, with healthy times between them.

Faults that overlap at random excuse most of what happens to a call with default options. In these
episodes, mostly one machine is faulty or none, so the promises about such calls apply.
"""

from collections.abc import Callable
from dataclasses import replace
from itertools import permutations
from random import Random

from dynamo_ray.sim.faults.schedule import SHORTAGES, STALLS, Fault, draw_sides
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.virtual.times import MILLISECOND

HEALTHY_US = 700 * MILLISECOND
TURN_US = 250 * MILLISECOND
OF_MACHINES = "crash", "power", "stop", "pause", "busy", "reset", "lag", "split", "isolate", "cut"
OF_NODES = "full", "crowded", "wipe", "fsync"


def draw_episodes(plan: Plan, rng: Random) -> tuple[Fault, ...]:
    found: list[Fault] = []
    at_us = HEALTHY_US
    for name in plan.episodes:
        faults = _DRAWS[name](plan, rng)
        found += (replace(one, at_us=at_us + one.at_us) for one in faults)
        at_us += max(one.at_us + one.for_us for one in faults)
        if name == "sides" and plan.batch_keys:  # only stand-ins have some of the writes now
            found.append(Fault("backup", "", at_us - TURN_US, 0))
        at_us += HEALTHY_US
    return tuple(found)


def _machine(plan: Plan, rng: Random) -> list[Fault]:
    """Return a fault of one machine, which has a node, a coordinator or both."""
    kind, node = rng.choice(OF_MACHINES * 2 + OF_NODES), rng.choice(_nodes(plan))
    for_us = rng.choice((TURN_US, _until_suspected_us(plan), _beyond_timeout_us(plan)))
    if kind in OF_NODES:
        return [Fault(kind, node, 0, for_us, rng.choice(SHORTAGES) if kind == "crowded" else "")]
    hosts = [node, *(one for one, at in plan.machines.items() if at == node)]
    if rng.random() < 0.25:
        hosts = [rng.choice(_coordinators(plan))]
    if kind in ("split", "isolate"):
        return [Fault(kind, hosts[0], 0, for_us, " ".join(hosts[1:]))]
    if kind == "cut":
        others = [one for one in _nodes(plan) + _coordinators(plan) if one not in hosts]
        links = [rng.sample((host, other), 2) for host in hosts for other in others]
        return [Fault(kind, a, 0, for_us, b) for a, b in rng.sample(links, (len(links) + 1) // 2)]
    lag_s = str(rng.choice((0.015, 0.15, 0.4))) if kind == "lag" else ""
    return [Fault(kind, host, 0, for_us, lag_s) for host in hosts]


def _outage(plan: Plan, rng: Random) -> list[Fault]:
    """Take a node away for so long that it is suspected, and stand-ins get its copies."""
    kind = rng.choice(("crash", "crash", "pause", "isolate"))
    return [Fault(kind, rng.choice(_nodes(plan)), 0, _until_suspected_us(plan))]


def _stall(plan: Plan, rng: Random) -> list[Fault]:
    node = rng.choice(_nodes(plan))
    return [Fault("stall", node, 0, _beyond_timeout_us(plan), rng.choice(STALLS))]


def _sides(plan: Plan, rng: Random) -> list[Fault]:
    return [draw_sides(plan, rng, 0, _until_suspected_us(plan) + TURN_US)]


def _missed_writes(plan: Plan, rng: Random) -> list[Fault]:
    """Make nodes miss writes in turn while they cannot catch up, so that their clocks differ."""
    nodes = _nodes(plan)
    behind = rng.sample(nodes, rng.choice((1, len(nodes), len(nodes))))
    found = [
        Fault("crowded", node, turn * TURN_US, TURN_US, "all memory")
        for turn, node in enumerate(behind)
    ]
    for_us = (len(behind) + 2) * TURN_US
    links = [(a, b) for a, b in permutations(nodes, 2) if a in behind or b in behind]
    found += (Fault("cut", a, 0, for_us, b) for a, b in links)
    return found


def _until_suspected_us(plan: Plan) -> int:
    return int(1500 * plan.suspect_s) * MILLISECOND


def _beyond_timeout_us(plan: Plan) -> int:
    """Return a duration so long that calls cannot just wait for the fault's end."""
    return plan.timeout_ms * MILLISECOND + 3 * TURN_US


def _nodes(plan: Plan) -> list[str]:
    return [f"n{i + 1}" for i in range(plan.nodes)]


def _coordinators(plan: Plan) -> list[str]:
    return [f"c{i + 1}" for i in range(plan.coordinators)]


_DRAWS: dict[str, Callable[[Plan, Random], list[Fault]]] = {
    "machine": _machine,
    "outage": _outage,
    "stall": _stall,
    "sides": _sides,
    "missed writes": _missed_writes,
}
