"""Advice on memory, clocks and recoveries, which `status` and the live page share."""

from collections.abc import Iterator, Mapping
from dataclasses import asdict
from typing import Any

from dynamo_ray.admin.status import NodeStatus, Status
from dynamo_ray.core.autoscaling.setting import REPLACE_AFTER_S
from dynamo_ray.core.membership.cluster_time import SLEW
from dynamo_ray.core.membership.health import Problem
from dynamo_ray.core.node.dead_data import Surroundings, how_to_make_room, how_to_shorten
from dynamo_ray.core.node.new_nodes import Seat
from dynamo_ray.core.node.unsynced import is_sync_late
from dynamo_ray.core.settings import MIB, Limits
from dynamo_ray.monitor.formatting import duration, join_names, size

MIN_KEPT_BYTES = 16_000_000  # less is not worth a weaker guarantee


def room_advice(status: Status, node: NodeStatus) -> str:
    """Say how to make room on a node that is short of memory."""
    seats = {one.name: Seat(one.zone, one.machine, one.weight) for one in status.nodes}
    down, memories = status.absent.nodes, [one.memory for one in status.nodes]
    around = Surroundings(status.name, status.n, status.grace_s, seats, down, memories)
    return how_to_make_room(node.name, node.memory, around)


def tombstones_wait(status: Status) -> bool:
    """Return whether dead keys exist while a node is down that must confirm their removal."""
    return bool(status.absent.nodes) and any(one.keys > one.live_keys for one in status.nodes)


def absence_advice(status: Status) -> Iterator[str]:
    """Say for how long the cluster can wait for its absent nodes, and how to give them up.

    Giving up can lose data, so that command is named only after a long outage.
    """
    absent = status.absent
    who = f"{join_names(absent.nodes)} {'is' if len(absent.nodes) == 1 else 'are'}"
    if tombstones_wait(status):
        times = ((one.memory.get("lasts_s"), one.name) for one in status.nodes)
        outlook = "no node's memory has been seen to grow yet"
        if first := min((one for one in times if one[0] is not None), default=None):
            outlook = f"at this growth, the memory of {first[1]} lasts {duration(first[0] or 0)}"
        yield f"deleted keys stay in memory until {who} back or replaced; {outlook}"
    if _may_be_lost(status):
        yield (
            f"bring {join_names(absent.nodes)} back if you can; if {who} lost for good, run"
            f" `{absent.command}`; that loses {absent.risk}"
        )


def _may_be_lost(status: Status) -> bool:
    """Return whether the absent nodes have no process, and no coordinator has heard them lately."""
    absent = [one for one in status.nodes if one.name in status.absent.nodes]
    reports = [one["suspected"] for one in status.coordinators if "suspected" in one]
    unheard_s = min((its.get(one.name, 0.0) for its in reports for one in absent), default=0.0)
    are_down = all(one.state == "down" for one in absent)
    return are_down and unheard_s >= REPLACE_AFTER_S and len(absent) < len(status.nodes)


def grace_advice(status: Status) -> Iterator[str]:
    """Recommend a shorter `times.grace_s` if the tombstones that wait for it outweigh live data."""
    if any(node.memory.get("is_nearly_full") for node in status.nodes):
        return  # `room_advice` says it
    if status.absent.nodes:
        return  # no tombstone would leave
    kept = sum(node.memory.get("kept_for_backups", 0) for node in status.nodes)
    live = sum(node.memory.get("live", 0) for node in status.nodes)
    if kept > max(live, MIN_KEPT_BYTES) and (how := how_to_shorten(status.name, status.grace_s)):
        yield (
            f"deleted keys take {size(kept)} and live ones {size(live)}, because keys that a backup"
            f" may contain are kept for {duration(status.grace_s)}; to remove them sooner, {how}"
        )


def with_progress(status: Status, problem: Problem) -> str:
    """Return a problem's text, with how far its node has got and the time left, if known."""
    node = next((one for one in status.nodes if one.name == problem.member), None)
    work = node.progress.get(problem.kind) if node else None
    if not work:
        return problem.text
    done = 100 * (work["total"] - work["left"]) // work["total"]
    parts = [f"{done} % done"] if done else []
    if work["left_s"] is not None:
        parts.append(f"about {duration(max(1.0, work['left_s']))} to go")
    elif work["is_stuck"]:
        parts.append("not advancing")
    return f"{problem.text} ({', '.join(parts)})" if parts else problem.text


def limit_advice(status: Status) -> Iterator[str]:
    """Name the rate limits that slow a recovery or a transfer, and say how to raise them."""
    slowed: dict[tuple[str, int], list[str]] = {}
    for node in status.nodes:
        for setting in node.limited_by:
            slowed.setdefault((setting, node.rate_limits[setting]), []).append(node.name)
    for (setting, limit), names in slowed.items():
        higher = max(2 * limit, getattr(Limits(), setting.removeprefix("limits."))) // MIB
        yield (
            f"the limit of {size(limit)}/s slows the copying at {join_names(names)}; raise it"
            f" without a restart: `dynamo-ray settings {setting}={higher}MiB`"
        )


def sync_advice(status: Status) -> Iterator[str]:
    """Name the nodes whose disks lag behind the writes that they acknowledge."""
    ages = {
        one.name: one.unsynced_s
        for one in status.nodes
        if one.unsynced_s and is_sync_late(one.unsynced_s, one.sync_s or 0)
    }
    if ages:
        yield (
            f"writes acknowledged {duration(max(ages.values()))} ago are not yet on the disk of"
            f" {join_names(list(ages))}, so a power loss there would lose them; write less, use"
            " faster disks, or choose durability `synced`"
        )


def machine_of(member: Mapping[str, Any]) -> str:
    """Return the machine's name in a member's status, or else its host."""
    return str(member.get("machine") or member["address"].rpartition(":")[0])


def wrong_clocks(status: Status) -> dict[str, dict[str, float]]:
    """Return {machine: {member: seconds ahead}} for the clocks that differ from the cluster's."""
    found: dict[str, dict[str, float]] = {}
    for one in (*(asdict(one) for one in status.nodes if one.clock_offset_s), *status.coordinators):
        if offset_s := one.get("clock_offset_s"):
            found.setdefault(machine_of(one), {})[one["name"]] = offset_s
    return found


def clock_advice(status: Status) -> Iterator[str]:
    behind_s = [-offset for one in status.nodes if (offset := one.clock_offset_s or 0) < 0]
    advice = "check its time service (NTP)"
    if 2 * len(behind_s) > len(status.nodes):
        left = duration(min(behind_s) / SLEW)
        advice = f"if most clocks were rightly set back, that time meets them by itself in {left}"
    for machine, members in wrong_clocks(status).items():
        offset_s = max(members.values(), key=abs)
        yield (
            f"the clock of machine {machine} ({join_names(list(members))}) is"
            f" {duration(max(1, abs(offset_s)))} {'ahead of' if offset_s > 0 else 'behind'} the"
            f" cluster's time; {advice}"
        )
