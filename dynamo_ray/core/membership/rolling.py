"""Planning of rolling restarts: the order of the members, and when it is safe to restart one.

Storage nodes restart before coordinators, because an upgraded node can serve a coordinator of the
old release, but an old node may not understand an upgraded coordinator.

A member is restarted only while the cluster is healthy, unless that member is itself the only
problem. A member whose earlier restart was interrupted goes first.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from dynamo_ray.core.membership.health import DECAY, Problem, Statuses, problems
from dynamo_ray.core.membership.membership import NODE_ROLE
from dynamo_ray.core.values import value

GONE = "gone"
"""The state of a member that has no actor, and that no keeper restarts."""
INTERRUPTED = ("ending", "leaving", GONE)
OPERATIONS = "dynamo_operations_total"
TEMP_COORDINATOR = "c0"
"""The name of the temporary coordinator that serves while a cluster's only coordinator restarts."""
FIRST_WITH_TLS = 0, 4
DEAD_SHARE = 0.05  # of its keys, from which a full node does not block restarts


@value
class MemberState:
    """The status and software release of one member, as observed before a rolling restart."""

    name: str
    role: str
    state: str
    runs: str  # the release that it is running, or "" if unknown
    installed: str  # the release that it would run after a restart, or "" if unknown
    problem: str = ""  # the error, if any, from importing the installed release
    machine: str = ""
    encrypt: str = ""  # its TLS mode
    level: int = 0  # the running release's feature level (levels.py), or 0 if unknown
    installed_level: int = 0  # the installed release's feature level, or 0 if unknown


def restart_order(
    members: Iterable[MemberState], wanted: str, also: Collection[str] = frozenset()
) -> tuple[str, ...]:
    """Return the names of the members that need a restart, in the order in which to restart them.

    A member needs one if it does not run the release `wanted`, if its last restart was interrupted,
    or if its name is in `also`.
    """
    waiting = [
        one for one in members if one.runs != wanted or one.state in INTERRUPTED or one.name in also
    ]
    waiting.sort(key=lambda one: (one.state not in INTERRUPTED, *_sort_key(one.role, one.name)))
    return tuple(one.name for one in waiting)


def with_other_level(found: Iterable[MemberState], level: int) -> set[str]:
    return {one.name for one in found if one.level != level}


def release_name(version: str, level: int, beside: tuple[str, int]) -> str:
    """Return `version` for display, with the feature `level` if needed to tell releases apart.

    `beside` is the (version, level) of the other release that is displayed.
    """
    is_ambiguous = version == beside[0] and level != beside[1]
    return f"{version} (level {level})" if is_ambiguous else version


def with_other_tls(found: Iterable[MemberState], how: str) -> set[str]:
    return {one.name for one in found if one.encrypt != how}


def without_tls(found: Iterable[MemberState]) -> tuple[str, ...]:
    known = [(one.name, one.runs.split(".")) for one in found if one.runs]
    return tuple(
        name
        for name, parts in known
        if all(map(str.isdigit, parts[:2])) and tuple(map(int, parts[:2])) < FIRST_WITH_TLS
    )


def in_order(found: Iterable[MemberState]) -> tuple[MemberState, ...]:
    return tuple(sorted(found, key=lambda one: _sort_key(one.role, one.name)))


def _sort_key(role: str, name: str) -> tuple[bool, int, str]:
    return role != NODE_ROLE, len(name), name


def blocking_problems(statuses: Statuses, moving: int, n: int = 0) -> list[Problem]:
    """Return the cluster's `problems`, without those that only a restart can cure."""
    full = {name for name, one in statuses.items() if _is_full_of_dead_keys(one)}

    def needs_restart(problem: Problem) -> bool:
        if full and problem.kind in ("behind", "unhealed"):  # a full node may refuse what it lacks
            status = statuses[problem.member]
            peers = status.get("behind_with", ()) if problem.kind == "behind" else ()
            is_stuck = status.get("progress", {}).get(problem.kind, {}).get("is_stuck", False)
            return bool(is_stuck) and (problem.member in full or full.issuperset(peers))
        if problem.kind == "skipped":
            return full.issuperset(statuses[problem.member]["skipped"])
        return problem.kind == "memory" and problem.member in full

    found = [one for one in problems(statuses, moving, n) if not needs_restart(one)]
    return found + [
        Problem(name, "busy", f"{name} is too busy to report which release it runs")
        for name, one in statuses.items()
        if one["state"] == "up" and not one.get("runs", True)
    ]


def outage_of(statuses: Statuses, lost: Collection[str]) -> list[str]:
    """Return the problems that would hold up a rolling restart until somebody mends them.

    A member whose restart was interrupted is none, unless it is `lost` with its machine.
    """
    resumed = {name for name, one in statuses.items() if one["state"] in INTERRUPTED} - {*lost}
    if len(resumed) > 1:  # a restart stops only one member at a time
        resumed.clear()
    return [
        one.text
        for one in problems(statuses)
        if one.kind in ("state", "link", "memory", "disk", *DECAY) and one.member not in resumed
    ]


def restart_blockers(statuses: Statuses, moving: int, n: int = 0) -> Iterator[str]:
    """Yield a message for each reason why a rolling restart must not stop a member now."""
    return (one.text for one in blocking_problems(statuses, moving, n))


class HealthWait:
    """A wait for health, which times out after `limit_s` seconds without progress."""

    def __init__(self, limit_s: float, now_s: float) -> None:
        self._limit_s, self._advanced_s = limit_s, now_s
        self._least: dict[tuple[str, str], int] = {}
        self._most: dict[tuple[str, str], int] = {}

    def is_over(self, found: Iterable[Problem], now_s: float) -> bool:
        # Only a new low is progress, or recurring work would prolong the wait for ever.
        for member, kind, _, left in found:
            # A new peak starts the count again. Only the number of hints has no bound.
            if kind != "hints" and left > self._most.get((member, kind), 0):
                self._most[member, kind] = self._least[member, kind] = left
            if left < self._least.setdefault((member, kind), left):
                self._least[member, kind], self._advanced_s = left, now_s
        return now_s > self._advanced_s + self._limit_s


def sole_blocker(statuses: Statuses, moving: int, waiting: Iterable[str]) -> str:
    """If one unhealthy member is the only obstacle to a rolling restart, return its name, else "".

    Only the members in `waiting`, which are still to be restarted, are considered. `statuses` maps
    names to status reports, and `moving` counts the transfers in progress.
    """
    for name in waiting:
        own = statuses.get(name, {"state": GONE})
        is_the_reason = own["state"] == "failed"
        # Stopping a member that holds hints could leave the hinted data with too few copies.
        if own["state"] == "up" and not any(own.get("hints", {}).values()):
            is_the_reason = any(name in one.get("suspected", {}) for one in statuses.values())
        if is_the_reason and not own.get("lost_files"):  # its memory may be the last copy
            others = {other: _without_hints(name, one) for other, one in statuses.items()}
            left = blocking_problems(others | {name: {"state": GONE}}, moving)
            # Exact keys cannot heal without that member.
            if all(one.member == name or one.kind == "unhealed" for one in left):
                return name
    return ""


def _without_hints(owner: str, status: Mapping[str, Any]) -> dict[str, Any]:
    return {**status, "hints": {**status.get("hints", {}), owner: 0}}


def _is_full_of_dead_keys(status: Mapping[str, Any]) -> bool:
    # The cure may be an upgrade, which needs a rolling restart.
    keys: int = status.get("keys", 0)
    dead: int = keys - status.get("live_keys", keys)
    return dead > DEAD_SHARE * keys and status.get("lacks") == "memory"


def failures(
    before: Mapping[str, Mapping[str, Any]], after: Mapping[str, Mapping[str, Any]]
) -> int | None:
    """Return how many client operations failed between two snapshots of the members' statuses.

    Coordinators that restarted in between are ignored. Return None if the count is not available.
    """
    # Releases before 0.4 do not report this metric.
    counted = []
    for name, status in after.items():
        earlier = before.get(name, {})
        if "metrics" in status and OPERATIONS in status["metrics"] and "metrics" in earlier:
            if status.get("pid") == earlier.get("pid"):
                counted.append(_failed(status) - _failed(earlier))
    return sum(counted) if counted else None


def _failed(status: Mapping[str, Any]) -> int:
    rows = status["metrics"].get(OPERATIONS, [])
    return sum(count for _, outcome, count in rows if outcome in ("failed", "unknown"))


def risks(nodes: int, n: int, r: int, w: int) -> Iterator[str]:
    if nodes - 1 < w:
        yield f"writes will fail while a node restarts: they need {w} of the {nodes} nodes"
    if n - 1 < r or nodes - 1 < r:
        yield f"reads will be degraded or fail while a node restarts: they need {r} of {n} owners"
