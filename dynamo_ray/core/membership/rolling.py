"""Planning of rolling restarts: the order of the members, and when it is safe to restart one.

Storage nodes restart before coordinators, because an upgraded node can serve a coordinator of the
old release, but an old node may not understand an upgraded coordinator.

A member is restarted only while the cluster is healthy, unless that member is itself the only
problem. A member whose earlier restart was interrupted goes first.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

from dynamo_ray.core.membership.membership import NODE_ROLE
from dynamo_ray.core.values import value

GONE = "gone"
"""The state of a member that Ray no longer restarts."""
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


def restart_blockers(statuses: Mapping[str, Mapping[str, Any]], moving: int) -> Iterator[str]:
    """Yield a message for each reason why it is unsafe to stop a member now.

    `statuses` maps member names to status reports. `moving` counts the transfers in progress.
    """
    down = {name for name, status in statuses.items() if status["state"] != "up"}
    for name, status in statuses.items():
        yield from _reasons(name, status, down)
    if moving:
        yield f"{moving} partition copies are still being moved to other nodes"


def sole_blocker(
    statuses: Mapping[str, Mapping[str, Any]], moving: int, waiting: Iterable[str]
) -> str:
    """If one unhealthy member is the only obstacle to a rolling restart, return its name, else "".

    Only the members in `waiting`, which are still to be restarted, are considered. `statuses` maps
    names to status reports, and `moving` counts the transfers in progress.
    """
    for name in waiting:
        own = statuses.get(name, {"state": GONE})
        others = {other: _without(name, one) for other, one in statuses.items() if other != name}
        is_the_reason = own["state"] == "failed"
        # Stopping a member that holds hints could leave the hinted data with too few copies.
        if own["state"] == "up" and not any(own.get("hints", {}).values()):
            is_the_reason = any(name in one.get("suspected", {}) for one in statuses.values())
        if is_the_reason and not any(restart_blockers(others, moving)):
            return name
    return ""


def _without(name: str, status: Mapping[str, Any]) -> dict[str, Any]:
    parts = {part: dict(status.get(part, {})) for part in ("suspected", "hints")}
    for part in parts.values():
        part.pop(name, None)
    return {**status, **parts}


def _reasons(name: str, status: Mapping[str, Any], down: Collection[str]) -> Iterator[str]:
    if status["state"] != "up":
        reason = f" ({status['problem']})" if status.get("problem") else ""
        yield f"{name} is {status['state']}{reason}"
        return
    if not status.get("runs", True):
        yield f"{name} is too busy to report which release it runs"
    if unreachable := sorted(status.get("suspected", {}).keys() - down):
        yield f"{name} cannot reach {', '.join(unreachable)}"
    if status.get("lacks") and not _is_full_of_dead_keys(status):
        yield f"{name} does not have enough free {status['lacks']} for new data"
    if status.get("checks_disk"):
        yield f"{name} is still checking whether its disk is an old copy"
    if status.get("doubted"):
        yield f"{name} has {status['doubted']} doubted partitions that are not rebuilt yet"
    if partitions := status.get("exact", {}).get("without_votes"):
        yield f"{name} does not vote on exact keys of {partitions} partitions yet"
    if hints := sum(status.get("hints", {}).values()):
        yield f"{name} has not yet delivered {hints} hints to other nodes"


def _is_full_of_dead_keys(status: Mapping[str, Any]) -> bool:
    # The cure is an upgrade or a lower `times.grace_s`, and both need a rolling restart.
    keys: int = status.get("keys", 0)
    dead: int = keys - status.get("live_keys", keys)
    return dead > DEAD_SHARE * keys and status["lacks"] == "memory"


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
