"""The `data` commands (inspect, verify, repair), which work on the directories of stopped nodes."""

from __future__ import annotations

import shlex
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .. import render
from ..confirm import confirmed
from ..exits import Exit
from ..options import JSON, Change, required

if TYPE_CHECKING:
    from dynamo_ray.cluster.maintenance.offline import (
        DirectoryCheck,
        DirectorySummary,
        FileChange,
        NodeDir,
    )

PARTITIONS_SHOWN = 12
NAMES_SHOWN = 4
DIR_HELP = "The data directory of a node or a cluster."
DIR, DIR_OR_EMPTY = required("DIR", DIR_HELP), required("DIR", DIR_HELP, empty=True)


def inspect(folder: Path = DIR_OR_EMPTY, as_json: bool = JSON) -> None:
    """Summarise the data directory DIR: node identity, log, snapshot and amount of data."""
    from dynamo_ray.cluster.maintenance import offline

    summaries = [offline.inspect(place) for place in offline.node_dirs(folder) if place.is_there]
    if as_json:
        nodes = [_summary_as_json(summary) for summary in summaries]
        render.show_result("data_inspect/1", nodes=nodes)
        return
    for summary in summaries:
        _show_summary(summary)


def _summary_as_json(summary: DirectorySummary) -> dict[str, Any]:
    identity, found = summary.examined.identity, summary.examined.found
    return {
        "directory": str(summary.place.folder),
        "used_by": summary.used_by or None,
        "cluster_id": identity.cluster_id.hex(),
        "node_id": identity.node_id.hex(),
        "name": identity.name,
        "format": summary.format,
        "partitions": identity.partitions,
        "durability": identity.durability,
        "created_ms": identity.created_ms,
        "incarnation": identity.incarnation.hex(),
        "incarnation_ms": _incarnation_ms(identity.incarnation),
        "doubted": sorted(found.doubted),
        "log": [asdict(one) for one in summary.segments],
        "snapshot": _snapshot_as_json(summary),
        "counts": {**_counts(summary), "hints": _hints(summary)},
        "exact": {"keys": summary.exact_keys, "doubted": sorted(summary.exact.doubted)},
        "quarantine": [{"name": name, "bytes": size} for name, size in summary.quarantined],
        "damages": len(summary.damages),
        "notes": found.notes,
    }


def _counts(summary: DirectorySummary) -> dict[str, int]:
    counts = summary.counts
    shared, uncompacted = _count_shared(summary)
    return {
        "keys": counts.keys,
        "values": counts.values,
        "tombstones": counts.tombstones,
        "siblings": counts.siblings - uncompacted,
        "shared": shared,
        "expired": counts.expired,
        "bytes": counts.size,
    }


def _count_shared(summary: DirectorySummary) -> tuple[int, int]:
    """Count the keys whose values are all CRDT states, and those of them with several values."""
    from dynamo_ray.codecs.add_ons import SHARED
    from dynamo_ray.core.versions.duplicate_puts import has_siblings
    from dynamo_ray.core.versions.version import Kind, decode

    shared = uncompacted = 0
    for states in summary.examined.found.maps:
        for _, state in states.items():
            if SHARED.magic in state:
                values = [one.payload for one in decode(state).versions if one.kind == Kind.VALUE]
                if values and all(map(SHARED.matches, values)):
                    shared += 1
                    uncompacted += has_siblings(state)
    return shared, uncompacted


def _hints(summary: DirectorySummary) -> dict[str, int]:
    names = summary.place.names()
    return {names.get(owner, owner.hex()): n for owner, n in sorted(summary.counts.hints.items())}


def _snapshot_as_json(summary: DirectorySummary) -> dict[str, Any] | None:
    generation = summary.examined.found.generation
    if generation is None:
        return None
    return {
        "number": generation.number,
        "position": generation.position,
        "files": len(generation.files),
        "records": sum(file.records for file in generation.files.values()),
        "bytes": summary.snapshot_bytes,
        "age_ms": summary.snapshot_age_ms,
    }


def _show_summary(summary: DirectorySummary) -> None:
    identity, found = summary.examined.identity, summary.examined.found
    render.show(f"{summary.place.folder}   node {identity.name}   {_state(summary)}", "bold")
    ids = f"{identity.node_id.hex()} of cluster {identity.cluster_id.hex()}"
    since = _time(_incarnation_ms(identity.incarnation))
    exact_doubted = _listed(summary.exact.doubted, identity.partitions)
    rows = [
        ("node", f"{ids}, format {summary.format}, {identity.partitions} partitions"),
        ("last start", f"{since}, {identity.durability or '-'}"),
        ("doubted", _listed(found.doubted, identity.partitions)),
        ("holds", ", ".join(f"{n:,} {what}" for what, n in _counts(summary).items())),
        ("hints", ", ".join(f"{n:,} for {who}" for who, n in _hints(summary).items()) or "none"),
        ("exact keys", f"{summary.exact_keys:,} keys, doubted: {exact_doubted}"),
        ("snapshot", _describe_snapshot(summary)),
    ]
    for one in summary.segments:
        span = f"positions {one.first:,} to {one.last:,}" if one.frames else "empty"
        rows.append(
            ("log", f"{one.number:>6}  {render.size(one.size):>8}  {one.frames:,} frames, {span}")
        )
    rows.append(("quarantine", _describe_quarantine(summary.quarantined)))
    for what, text in rows:
        render.show(f"  {what:<10} {text}")


def _describe_quarantine(files: list[tuple[str, int]]) -> str:
    if not files:
        return "empty"
    names = ", ".join(name for name, _ in files[:NAMES_SHOWN])
    more = f" and {len(files) - NAMES_SHOWN} more" if len(files) > NAMES_SHOWN else ""
    return f"{names}{more}; {render.size(sum(size for _, size in files))}"


def _state(summary: DirectorySummary) -> str:
    if summary.used_by:
        return "IN USE: the numbers may change"
    damages = len(summary.damages)
    return f"damaged in {damages} place(s); see `data verify`" if damages else "not in use"


def _describe_snapshot(summary: DirectorySummary) -> str:
    snapshot = _snapshot_as_json(summary)
    if snapshot is None:
        return "none"
    age = (snapshot["age_ms"] or 0) / 1000
    return (
        f"{snapshot['number']}, up to position {snapshot['position']:,}: "
        f"{snapshot['records']:,} records in {snapshot['files']} files, "
        f"{render.size(snapshot['bytes'])}, {age:,.0f} s old"
    )


def _incarnation_ms(incarnation: bytes) -> int | None:
    return int.from_bytes(incarnation[:6], "big") if incarnation else None


def _time(ms: int | None) -> str:
    if ms is None:
        return "never"
    try:
        return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    except OverflowError, ValueError:
        return f"{ms} ms after 1970"


def _listed(partitions: frozenset[int], total: int) -> str:
    if not partitions:
        return "nothing"
    if len(partitions) == total:
        return "everything"
    shown = ", ".join(map(str, sorted(partitions)[:PARTITIONS_SHOWN]))
    more = len(partitions) - PARTITIONS_SHOWN
    return f"partitions {shown}" + (f" and {more} more" if more > 0 else "")


def verify(folder: Path = DIR_OR_EMPTY, as_json: bool = JSON) -> None:
    """Check all checksums and key states in DIR. Exits with code 9 if anything is damaged."""
    from dynamo_ray.cluster.maintenance import offline

    checks = []
    for place in offline.node_dirs(folder):
        render.log(f"reading {place.folder} …", "dim")
        checks.append(offline.verify(place))
    if as_json:
        nodes = [_check_as_json(check) for check in checks]
        render.show_result("data_verify/1", nodes=nodes)
    else:
        for check in checks:
            _show_check(check)
    if not all(check.is_clean for check in checks):
        command = f"dynamo-ray data repair {shlex.quote(str(folder))}"
        render.log(f"found damage; `{command}` repairs it, or explains why it cannot", "yellow")
        raise SystemExit(Exit.DEGRADED)


def _check_as_json(check: DirectoryCheck) -> dict[str, Any]:
    return {
        "directory": str(check.place.folder),
        "clean": check.is_clean,
        "refused": check.refused or None,
        "damages": [{**one._asdict(), "at_a_start": one.consequence} for one in check.damages],
        "torn_bytes": check.torn_bytes,
        "doubted": check.doubted,
        "records": check.records,
        "notes": check.notes,
        "strangers": check.strangers,
    }


def _show_check(check: DirectoryCheck) -> None:
    state = "clean" if check.is_clean else f"damaged in {len(check.damages)} place(s)"
    style = "green" if check.is_clean else "red"
    render.show(f"{check.place.folder}: {state}, {check.records:,} records read", style)
    for one in check.damages:
        where = f"{one.path} at {one.start}..{one.end}" if one.end else one.path
        render.show(f"  {where}: {one.what}")
        render.show(f"    at a start {one.consequence}")
    reported = {one.what for one in check.damages}
    for note in check.notes:
        if note not in reported:
            render.show(f"  {note}", "dim")
    if check.doubted and check.is_clean:
        render.show(f"  {check.doubted} partitions wait to be compared with the other owners")
    for name in check.strangers:
        render.show(f"  {name} does not belong to a node, and is ignored", "dim")


def repair(change: Change, folder: Path = DIR, as_json: bool = JSON) -> None:
    """Repair the damaged files in DIR, as the node would do at startup.

    All readable records are kept. Damaged data is moved to `quarantine/`.
    """
    from dynamo_ray.cluster.maintenance import offline

    damaged = [v.place for v in map(offline.verify, offline.node_dirs(folder)) if v.wants_repair]
    if not damaged:
        render.log("nothing to repair")
    plans = {place: offline.plan(place) for place in damaged}
    lines = [line for place, acts in plans.items() for line in _lines(place, acts)]
    proceed = damaged and confirmed(change, "\n".join(lines))
    checks = [offline.repair(place) for place in damaged] if proceed else []
    if as_json:
        nodes = [
            {"directory": str(place.folder), "acts": [act._asdict() for act in acts]}
            for place, acts in plans.items()
        ]
        left = [_check_as_json(check) for check in checks]
        render.show_result("data_repair/1", nodes=nodes, verified=left)
    else:
        for check in checks:
            _show_check(check)
    if not all(check.is_clean for check in checks):
        raise SystemExit(Exit.DEGRADED)


def _lines(place: NodeDir, acts: list[FileChange]) -> list[str]:
    groups: dict[str, list[FileChange]] = {}
    for act in acts:
        folder = act.path.rpartition("/")[0]
        is_snapshot = "snap-" in folder
        label = f"{act.verb:<6} {folder}/" if is_snapshot else f"{act.verb:<6} {act.path}"
        if act.to:
            label += f" to {act.to.rpartition('/')[0]}/" if is_snapshot else f" to {act.to}"
        groups.setdefault(label, []).append(act)
    lines = [f"repair {place.folder}:"]
    for label, group in groups.items():
        files = f"  {len(group)} files" if len(group) > 1 else ""
        size = sum(act.size for act in group)
        lines.append(f"  {label}{files}{f'  {render.size(size)}' if size else ''}")
    return lines
