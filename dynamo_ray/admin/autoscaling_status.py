"""Combines the coordinators' reports on automatic scaling into one status.

With `--follow-machines`, storage nodes are added and replaced as machines join or leave Ray.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

STALE_S = 120.0  # twice the time after which another coordinator takes over
STALE = "Ray's machines are not being checked, so no node is added or replaced; check Ray's head"


@dataclass(frozen=True, slots=True)
class FollowingStatus:
    """The status of `--follow-machines`, which adapts the nodes as machines join or leave Ray.

    `replace_after_s` is the wait before a lost machine is replaced (0: option off). `done` lists
    recent changes as (Unix time, text). `waiting` describes the ongoing or postponed changes.
    `max_machines` is the number of machines up to which new ones get nodes (0: no limit).
    """

    replace_after_s: float = 0.0
    leader: str = ""
    done: list[tuple[float, str]] = field(default_factory=list)
    waiting: list[str] = field(default_factory=list)
    max_machines: int = 0


def autoscaling_status(coordinators: Sequence[Mapping[str, Any]]) -> FollowingStatus:
    reports = [one["following"] for one in coordinators if one.get("following")]
    if not reports:
        shutdowns = (text for one in coordinators for text in one.get("shutdowns", ()))
        return FollowingStatus(waiting=list(dict.fromkeys(shutdowns)))
    latest = max(reports, key=lambda one: (one["version"], one["problem"], one["age_s"]))
    problem = latest["problem"] or (STALE if latest["age_s"] > STALE_S else "")
    return FollowingStatus(
        latest["replace_after_s"],
        latest["leader"],
        [(at, text) for at, text in latest["done"]],
        [problem] if problem else list(latest["waiting"]),
        latest.get("max_machines", 0),
    )
