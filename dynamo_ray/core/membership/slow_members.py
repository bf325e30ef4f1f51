"""Finds the members that are much slower than the others, and the cause, in their statuses.

A slow member is a warning, and not a problem in the sense of health.py: restarting it may be the
remedy. A member that does not report a figure is left out of that comparison.
"""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from dynamo_ray.core.membership.health import Statuses

RATIO = 3  # to the median of the others
MIN_STALL_MS = 20.0
MIN_FSYNC_MS = 60.0
STUCK_FSYNC_MS = 5000.0  # too long for any disk, so it needs no comparison
MIN_AVOIDED_S = 5.0


class SlowMember(NamedTuple):
    """A member that is much slower than the others. `cause` is "disk", "stalls" or "late"."""

    member: str
    cause: str
    text: str


def slow_members(nodes: Statuses, coordinators: Statuses) -> list[SlowMember]:
    """Return each slow member once, given the statuses of the members that answer, by name."""
    found: dict[str, SlowMember] = {}
    # A slow disk can also stall its node, and both make the node's answers late.
    for one in (*_disks(nodes), *_stalls(nodes, coordinators), *_late(nodes, coordinators)):
        found.setdefault(one.member, one)
    return [found[name] for name in (*nodes, *coordinators) if name in found]


def _disks(nodes: Statuses) -> Iterator[SlowMember]:
    fsyncs, stalls = _figures(nodes, "fsync_ms"), _figures(nodes, "stall_ms")
    for name, own in fsyncs.items():
        # On an overloaded machine, the time of an fsync includes the wait for a processor.
        if own < MIN_FSYNC_MS or own < (_median_without(name, stalls) or 0.0):
            continue
        usual = _median_without(name, fsyncs)
        if own >= (STUCK_FSYNC_MS if usual is None else RATIO * usual):
            yield SlowMember(
                name,
                "disk",
                f"{name} is slow because of its disk: an fsync takes {_beside(own, usual)}; check"
                " that disk and what else writes to it, or add a node and remove this one",
            )


def _stalls(nodes: Statuses, coordinators: Statuses) -> Iterator[SlowMember]:
    of_nodes, of_coordinators = _figures(nodes, "stall_ms"), _figures(coordinators, "stall_ms")
    of_all = of_nodes | of_coordinators
    for of_role in of_nodes, of_coordinators:
        for name, own in of_role.items():
            if own < MIN_STALL_MS or (usual := _median_without(name, of_all)) is None:
                continue
            # A load can saturate all coordinators and no node, or the reverse.
            usual = max(usual, _median_without(name, of_role) or 0.0)
            if own >= RATIO * usual:
                disk = ", not because of its disk" if name in nodes else ""
                yield SlowMember(
                    name,
                    "stalls",
                    f"{name} is slow because its process stalls{disk}: it keeps pausing for"
                    f" {_beside(own, usual)}; check its machine for a CPU limit, a noisy neighbour"
                    " or swapping, and its load in `dynamo-ray top`",
                )


def _late(nodes: Statuses, coordinators: Statuses) -> Iterator[SlowMember]:
    reports = [one["slow_s"] for one in coordinators.values() if "slow_s" in one]
    avoiding = Counter(name for one in reports for name in one if one[name] >= MIN_AVOIDED_S)
    late = [name for name in nodes if 2 * avoiding[name] > len(reports)]
    if 2 * len(late) > len(nodes):  # then the cluster is overloaded
        return
    for name in late:
        yield SlowMember(
            name,
            "late",
            f"{name} answers late, although neither its disk nor its process stands out, so"
            " coordinators avoid it; check its network, and its load in `dynamo-ray top`",
        )


def _figures(statuses: Statuses, field: str) -> dict[str, float]:
    return {name: one[field] for name, one in statuses.items() if one.get(field) is not None}


def _median_without(name: str, figures: Mapping[str, float]) -> float | None:
    others = sorted(figure for other, figure in figures.items() if other != name)
    middle = len(others) // 2
    return (others[middle] + others[~middle]) / 2 if others else None


def _beside(own_ms: float, usual_ms: float | None) -> str:
    others = "" if usual_ms is None else f" (others: {usual_ms:,.{int(usual_ms < 10)}f} ms)"
    return f"{own_ms:,.0f} ms{others}"
