"""The warnings that `status` prints below its table."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from dynamo_ray.profiles.restarts import problem_of

from .. import render

if TYPE_CHECKING:
    from dynamo_ray.admin.status import NodeStatus, Status

SILENT = "it lacks CPU time, or is paused; check the load of its machine"


def have_exact(nodes: Sequence[NodeStatus]) -> bool:
    return any(node.exact.get("keys") for node in nodes)


def lost_files(known: Status) -> list[str]:
    """Return a warning for each node whose memory may be the last copy of its data."""
    return [one.text for one in known.problems if one.kind == "lost files"]


def warnings_of(known: Status, copies: dict[int, int]) -> list[str]:
    from dynamo_ray.admin.status import UNREACHABLE
    from dynamo_ray.core.membership.rolling import TEMP_COORDINATOR
    from dynamo_ray.monitor.advice import (
        absence_advice,
        clock_advice,
        grace_advice,
        sync_advice,
    )

    remarks = lost_files(known)
    for node in known.nodes:
        if node.state != "up":
            why = SILENT if node.state == "silent" else why_down(known, node)
            remarks.append(f"{node.name} is {node.state}{why and f': {why}'}")
    for node in known.nodes:
        remarks += _resource_warnings(node)
    remarks += _room_advice(known)
    remarks += _unfinished_work(known)
    remarks += [
        f"{one['name']} {f'is {UNREACHABLE}' if one['state'] == UNREACHABLE else 'does not answer'}"
        for one in known.coordinators
        if one["state"] != "up"
    ]
    remarks += [one.text for one in known.slow_members]
    remarks += sync_advice(known)
    remarks += known.redis.problems + known.placement_problems + known.following.waiting
    unable = sum(node.state in ("read-only", "full") for node in known.nodes)
    if unable > len(known.nodes) - known.w and any(node.lost_files for node in known.nodes):
        remarks.append("writes are refused: fewer than W nodes can store them; reads go on")
    elif unable > len(known.nodes) - known.w:
        remarks.append("new data is refused: fewer than W nodes have room; reads and deletes go on")
    for up, partitions in copies.items():
        if up < known.n:
            is_refused = up < known.n // 2 + 1 and have_exact(known.nodes)
            remarks.append(
                f"{partitions} partitions have {up} of {known.n} owners up: "
                + _availability(up, known.r, known.w)
                + ", exact keys there are refused" * is_refused
            )
    waiting = sum(sum(node.hints.values()) for node in known.nodes)
    if waiting:
        remarks.append(f"{waiting:,} hints wait to be handed to their owners")
    remarks += absence_advice(known)
    remarks += [*clock_advice(known), *grace_advice(known), *_advice(known)]
    lanes = [(node.name, node.lane) for node in known.nodes]
    lanes += [(one["name"], one.get("lane", "")) for one in known.coordinators]
    if slow := [name for name, lane in lanes if lane == "Python"]:
        who = "all members" if len(slow) == len(lanes) else ", ".join(slow)
        remarks.append(f"without the fast path, slower: {who} (`dynamo-ray version` says why)")
    if any(one["name"] == TEMP_COORDINATOR for one in known.coordinators):
        remarks.append(
            f"{TEMP_COORDINATOR} stands in for a coordinator; if no upgrade is running, `dynamo-ray"
            " upgrade` ends it"
        )
    return remarks + _versions(known) + _encryption(known)


def _unfinished_work(known: Status) -> Iterator[str]:
    from dynamo_ray.monitor.advice import limit_advice, with_progress

    are_all_up = all(node.answers_reads for node in known.nodes)
    for problem in known.problems:
        text = with_progress(known, problem)
        if problem.kind == "votes" and not are_all_up:
            yield f"{text}: it copies the votes from their other owners; start those that are down"
        elif problem.kind not in ("state", "lost files") and (
            problem.kind != "hints" or are_all_up
        ):
            yield text
    yield from limit_advice(known)


def _advice(known: Status) -> Iterator[str]:
    from dynamo_ray.core.membership.health import grouped_advice

    pool = {one["name"]: one.get("advice", []) for one in known.coordinators}
    return grouped_advice({node.name: node.advice for node in known.nodes} | pool)


def _versions(known: Status) -> list[str]:
    runs: dict[str, list[str]] = {}
    for name, version in _of_answering(known, "version"):
        runs.setdefault(version, []).append(name)
    if len(runs) < 2:
        return []
    who = "; ".join(f"{version}: {', '.join(runs[version])}" for version in runs)
    return [f"members run different versions ({who}); `dynamo-ray upgrade` continues the upgrade"]


def _encryption(known: Status) -> list[str]:
    if not is_any_encrypted(known):
        return []
    names = ", ".join(name for name, tls in _of_answering(known, "tls") if not tls)
    again = "repeat `dynamo-ray upgrade --encrypt` with the same value to continue"
    return [f"not encrypted, unlike the others: {names}; {again}"] if names else []


def is_any_encrypted(known: Status) -> bool:
    return any(tls for _, tls in _of_answering(known, "tls"))


def _of_answering(known: Status, field: str) -> list[tuple[str, Any]]:
    nodes = [(node.name, getattr(node, field)) for node in known.nodes if node.pid]
    return nodes + [(one["name"], one.get(field)) for one in known.coordinators if one.get("epoch")]


def why_down(known: Status, node: NodeStatus) -> str:
    if node.state != "down":
        return ""
    return str(node.tls.get("problem", "")) or problem_of(known.name, node.name)


def _describe_disk(disk: dict[str, Any]) -> str:
    if not disk:
        return "its disk is full, or fails; free some space"
    free, reserve = disk["free"], disk["reserve"]
    what = (
        f"its disk is full, or fails ({render.size(free)} are left, {render.size(reserve)} needed)"
    )
    if missing := disk["missing"]:
        return f"{what}; free {render.size(missing)} of it, and the node goes on by itself"
    return f"{what}; its log cannot be written, though there is room: check the disk"


def _room_advice(known: Status) -> Iterator[str]:
    from dynamo_ray.monitor.advice import room_advice

    short: dict[str, list[str]] = {}
    for node in known.nodes:
        if node.memory.get("is_nearly_full"):
            short.setdefault(room_advice(known, node), []).append(node.name)
    return (f"to make room on {', '.join(names)}, {how}" for how, names in short.items())


def _resource_warnings(node: NodeStatus) -> Iterator[str]:
    if node.state == "read-only" and not node.lost_files:
        yield f"{node.name} takes no writes: {_describe_disk(node.disk)}"
    memory = node.memory
    if memory.get("is_nearly_full"):
        used, limit = render.size(memory["used"]), render.size(memory["bound"])
        text = f"{node.name} has {used} of {limit} of memory in use"
        advice = "and nothing is evicted"
        if node.state == "full":
            yield f"{text} and takes no new data"
        elif memory.get("lasts_s") is None:
            yield f"{text}; when it is full it takes no new data, {advice}"
        else:
            yield f"{text}; at this growth it lasts {render.duration(memory['lasts_s'])}, {advice}"


def _availability(up: int, r: int, w: int) -> str:
    reads = "reads go on" if up >= r else "reads may miss writes (degraded) or be unavailable"
    writes = "writes go on" if up >= w else "writes need stand-ins"
    return f"{reads}, {writes}"
