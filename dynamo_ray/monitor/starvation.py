"""Finds the silent members whose machine is short of processor time.

A silent member cannot say why it is silent, so this goes by its last answers, and by those of the
other members on its machine. The member may be paused all the same, or starved without such a sign.
"""

from statistics import median

from dynamo_ray.admin.status import fields_of
from dynamo_ray.monitor.advice import machine_of
from dynamo_ray.monitor.history import History, mean
from dynamo_ray.monitor.states import states_in

STARVED = "dynamo_loop_starved_seconds_total"
# Report CPU starvation if members wait for a CPU for more than this fraction of the time.
STARVED_SHARE = 1 / 3
WINDOW_S, LAST_POLLS = 60.0, 5


def starved_members(history: History) -> set[str]:
    silent = [name for name, state in states_in(history).items() if state == "silent"]
    if not silent:
        return set()
    status = history.now.status
    members = *map(fields_of, status.nodes), *status.coordinators
    machines = {one["name"]: machine_of(one) for one in members}
    overloaded = {machine for name, machine in machines.items() if _has_waited(history, name)}
    return {name for name in silent if machines[name] in overloaded}


def starved_share(history: History) -> float:
    """Return the share of the last minute for which most members waited, or 0 if it was small."""
    since = history.now.at - WINDOW_S
    each = (mean(history.rate(STARVED, since, name)) for name in history.now.states)
    share = median([one for one in each if one is not None] or [0.0])
    return min(1.0, share) if share > STARVED_SHARE else 0.0


def _has_waited(history: History, member: str) -> bool:
    rates = history.rate(STARVED, history.now.at - WINDOW_S, member)
    return (mean([one for one in rates if one is not None][-LAST_POLLS:]) or 0.0) > STARVED_SHARE
