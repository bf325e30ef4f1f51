"""The one list of the members' states, from which the headline, the ring and the events derive.

Only a member that has just answered, and that the others hear, counts as up. One that is not up is
*away*, unless it answers, has left, or its state is not known yet.
"""

from collections.abc import Mapping
from itertools import pairwise

from dynamo_ray.monitor.history import LEFT, UNWATCHED, History, StatePeriod
from dynamo_ray.monitor.samples import UP

ANSWERING = UP | {"suspected"}
GONE = (LEFT, "removed")
UNREACHABLE = "unreachable"  # from here, although the others do not miss it
# Members on a busy machine are often briefly late. So for LATE_S, these states are called LATE,
# and if they end by then, they are forgotten.
OFTEN_BRIEF, LATE, LATE_S = ("silent", "suspected", UNREACHABLE), "late", 2.5
UNCERTAIN = (LATE, UNREACHABLE)  # such a member may well serve the clients
SETTLING_S = 10.0  # the time that it takes to tell an unreachable member from others
States = Mapping[str, str]


def is_away(state: str) -> bool:
    return state not in ANSWERING and state not in (*GONE, LATE, UNWATCHED)


def states_in(history: History) -> dict[str, str]:
    """Return each member's current state, such as "up" or "down", by member name."""
    return {name: runs_of(history, name)[-1].state for name in history.now.states}


def runs_in(history: History) -> dict[str, list[StatePeriod]]:
    return {member: runs_of(history, member) for member in history.runs}


def runs_of(history: History, member: str) -> list[StatePeriod]:
    """Return the periods in which a member's state and process stayed the same."""
    found: list[StatePeriod] = []
    for run, after in pairwise([*history.runs[member], StatePeriod(history.now.at, "")]):
        before, lasted_s = found[-1].state if found else "", after.at - run.at
        if run.state == UNREACHABLE and before == "down" and lasted_s < SETTLING_S:
            continue  # members that have just started miss nobody yet
        if run.state == "silent" and after.state == UNREACHABLE and lasted_s < SETTLING_S:
            run = run._replace(state=UNREACHABLE)  # dropped packets look like a hang at first
        elif run.state in OFTEN_BRIEF and lasted_s < LATE_S:
            if run.state != "suspected" and after.state == "down":
                # A killed process seems hung until the kernel has freed its memory.
                run = run._replace(state="down")
            elif before and not is_away(before):
                if not after.state:
                    run = run._replace(state=LATE)
                elif not is_away(after.state):
                    continue
        if not found or found[-1][1:] != run[1:]:
            found.append(run)
    return found
