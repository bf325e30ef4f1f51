"""Planning of rolling restarts: the order of the members, and when it is safe to restart one.

Storage nodes restart before coordinators, because an upgraded node can serve a coordinator of the
old release, but an old node may not understand an upgraded coordinator.

A member is restarted only while the cluster is healthy, unless that member is itself the only
problem. A member whose earlier restart was interrupted goes first. A large cluster restarts a
group of members at a time, which costs no key a second owner and no client its last coordinator.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

from dynamo_ray.core.membership.health import DECAY, Problem, Statuses, problems
from dynamo_ray.core.membership.membership import NODE_ROLE, View
from dynamo_ray.core.membership.pool import CONNECTIONS, serving
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.values import value

GONE = "gone"
"""The state of a member that has no actor, and that no keeper restarts."""
INTERRUPTED = ("ending", "leaving", GONE)
OPERATIONS = "dynamo_operations_total"
TEMP_COORDINATOR = "c0"
"""The name of the temporary coordinator that serves while a cluster's only coordinator restarts."""
DEAD_SHARE = 0.05  # of its keys, from which a full node does not block restarts
GROUPS = 10  # at most one in so many nodes or coordinators restarts at a time
GROUPS_FROM = 20  # machines
FROZEN_S = 10.0  # of silence; a node that is only overloaded answers some pings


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
    level: int = 0  # the running release's protocol (core/release.py), or 0 if unknown
    installed_level: int = 0  # the installed release's protocol, or 0 if unknown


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


def group_limit(ring: Ring) -> int:
    """Return the most members that may restart together."""
    machines = [one.machine for one in ring.members if one.node not in ring.drained]
    return len(machines) // GROUPS if len({*machines}) >= GROUPS_FROM else 1


def restart_group(
    waiting: Sequence[MemberState], ring: Ring, view: View, proven: Collection[str]
) -> tuple[str, ...]:
    """Return the first of `waiting`, and those of the others that may restart together with it.

    There must be no `blocking_problems`, such as hints or transfers, unless the first one's restart
    was interrupted. `proven` has the roles of which a member has come back in this rolling restart.
    """
    first = waiting[0]
    alike = [one for one in waiting if one.role == first.role]
    names = [one.name for one in alike]
    if first.state in INTERRUPTED:  # these serve nobody, but no other member may stop
        group = [one.name for one in alike if one.state in INTERRUPTED]
    elif first.role not in proven:  # a release or setting that cannot start must cost only one
        group = []
    elif first.role == NODE_ROLE:
        group = _unrelated_nodes(names, ring)
    else:
        group = _dispensable_coordinators(names, view)
    return tuple(group[: group_limit(ring)]) if first.name in group else (first.name,)


def may_be_a_group(nodes: Collection[bytes], ring: Ring) -> bool:
    """Return whether these nodes may be down only because they restart together."""
    if not 1 < len(nodes) <= group_limit(ring):
        return False
    names = [one.name for one in ring.members if one.node in nodes]
    return _unrelated_nodes(names, ring) == names


def _unrelated_nodes(names: Iterable[str], ring: Ring) -> list[str]:
    """Return nodes of which no two own the same partition, preferring the earlier `names`."""
    ids = {one.name: one.node for one in ring.members}
    group, related = [], set[bytes]()
    for name in names:
        if name in ids and ids[name] not in related:
            group.append(name)
            related.update(*(owners for owners in ring.route_owners if ids[name] in owners))
    return group


def _dispensable_coordinators(names: Sequence[str], view: View) -> list[str]:
    """Return coordinators without which every client still has a connection (locality.py)."""
    pool = {*names, *(one.name for one in serving(view))}
    zones = {one.name: one.zone for one in view.coordinators() if one.name in pool}
    sizes, zone = Counter(zones.values()), zones.get(names[0], "")
    # A client is connected to two zones or more, if there are several. Half of a zone stays, so
    # that its clients need not turn to another for long.
    most = sizes[zone] // 2 if len(sizes) > 1 else CONNECTIONS - 1
    return [name for name in names if zones.get(name) == zone][: min(most, len(zones) // GROUPS)]


def must_await_clients(restarted: int, ring: Ring, view: View) -> bool:
    """Return whether clients must learn that `restarted` coordinators are back before more stop."""
    # A client replaces a lost connection at once, as long as it knows other coordinators there.
    pool = serving(view)
    most = min(group_limit(ring), len(pool) // GROUPS)
    return len({one.zone for one in pool}) > 1 or restarted + CONNECTIONS - 1 > most


def with_other_level(found: Iterable[MemberState], level: int) -> set[str]:
    return {one.name for one in found if one.level != level}


def release_name(version: str, level: int, beside: tuple[str, int]) -> str:
    """Return `version` for display, with its protocol, `level`, if needed to tell releases apart.

    `beside` is the (version, level) of the other release that is displayed.
    """
    is_ambiguous = version == beside[0] and level != beside[1]
    return f"{version} (protocol {level})" if is_ambiguous else version


def with_other_tls(found: Iterable[MemberState], how: str) -> set[str]:
    return {one.name for one in found if one.encrypt != how}


def in_order(found: Iterable[MemberState]) -> tuple[MemberState, ...]:
    return tuple(sorted(found, key=lambda one: _sort_key(one.role, one.name)))


def _sort_key(role: str, name: str) -> tuple[bool, int, str]:
    return role != NODE_ROLE, len(name), name


def blocking_problems(statuses: Statuses, moving: int, n: int = 0) -> list[Problem]:
    """Return the cluster's `problems`, without those that only a restart can cure."""
    full = {name for name, one in statuses.items() if _is_full_of_dead_keys(one)}
    found = [one for one in problems(statuses, moving, n) if not awaits_room(one, statuses, full)]
    return found + [
        Problem(name, "busy", f"{name} is too busy to report which release it runs")
        for name, one in statuses.items()
        if one["state"] == "up" and not one.get("runs", True)
    ]


def awaits_room(problem: Problem, statuses: Statuses, full: set[str]) -> bool:
    """Return whether `problem` lasts only because the nodes `full` have no memory left."""
    if full and problem.kind in ("behind", "unhealed"):  # a full node may refuse what it lacks
        status = statuses[problem.member]
        peers = status.get("behind_with", ()) if problem.kind == "behind" else ()
        is_stuck = status.get("progress", {}).get(problem.kind, {}).get("is_stuck", False)
        return bool(is_stuck) and (problem.member in full or full.issuperset(peers))
    if problem.kind == "skipped":
        return full.issuperset(statuses[problem.member]["skipped"])
    return problem.kind == "memory" and problem.member in full


def outage_of(statuses: Statuses, lost: Collection[str], at_once: int = 1) -> list[str]:
    """Return the problems that would hold up a rolling restart until somebody mends them.

    A member whose restart was interrupted is none, unless it is `lost` with its machine. A restart
    stops at most `at_once` members.
    """
    resumed = {name for name, one in statuses.items() if one["state"] in INTERRUPTED} - {*lost}
    if len(resumed) > at_once:
        resumed.clear()
    return [
        one.text
        for one in problems(statuses)
        if one.kind in ("state", "link", "memory", "disk", *DECAY) and one.member not in resumed
    ]


def lasting_problems(found: Iterable[Problem], waiting: Collection[str]) -> set[tuple[str, str]]:
    """Return the member and kind of each outage in `found` that restarting `waiting` cannot end."""
    return {
        (one.member, one.kind)
        for one in found
        if one.kind in ("memory", "disk") or (one.kind == "state" and one.member not in waiting)
    }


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


def sole_blockers(
    statuses: Statuses,
    moving: int,
    waiting: Sequence[str],
    is_group: Callable[[tuple[str, ...]], bool] = lambda _: False,
) -> tuple[str, ...]:
    """Return the unhealthy member or group that is the only obstacle to a rolling restart, if any.

    Only the members in `waiting`, which are still to be restarted, are considered. `statuses` maps
    names to status reports, `moving` counts the transfers in progress, and `is_group` says whether
    members may restart together.
    """
    suspicions = Counter(name for one in statuses.values() for name in one.get("suspected", ()))

    def is_broken(name: str, witnesses: int) -> bool:
        own = statuses.get(name, {"state": GONE})
        if own.get("lost_files"):  # its memory may be the last copy
            return False
        # Stopping a member that holds hints could leave the hinted data with too few copies.
        if own["state"] == "up" and not any(own.get("hints", {}).values()):
            return suspicions[name] >= witnesses
        return bool(own["state"] == "failed")

    choices: list[tuple[str, ...]] = [(name,) for name in waiting if is_broken(name, 1)]
    # Members that are cut off suspect all the others, so it takes a majority to name them.
    group = tuple(name for name in waiting if is_broken(name, len(statuses) // 2 + 1))
    if len(group) > 1 and is_group(group):
        choices.insert(0, group)
    for names in choices:
        others = {other: _without_hints(names, one) for other, one in statuses.items()}
        left = blocking_problems(others | {name: {"state": GONE} for name in names}, moving)
        # Exact keys cannot heal without those members.
        if all(one.member in names or one.kind == "unhealed" for one in left):
            return names
    return ()


def frozen_among(members: Iterable[MemberState], statuses: Statuses) -> list[str]:
    """Return those of `members` that do not answer Ray, except nodes that were heard lately."""
    reports = (one.get("suspected") for one in statuses.values())
    silences = (item for one in reports if isinstance(one, Mapping) for item in one.items())
    unheard = {name for name, silent_s in silences if silent_s >= FROZEN_S}
    silent = (one for one in members if one.state == "down")
    return [one.name for one in silent if one.role != NODE_ROLE or one.name in unheard]


def _without_hints(owners: Iterable[str], status: Mapping[str, Any]) -> dict[str, Any]:
    return {**status, "hints": {**status.get("hints", {}), **dict.fromkeys(owners, 0)}}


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
