"""The `clusters` command, which lists this user's running and stopped clusters."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dynamo_ray.core.cluster_state import InRay, Record, State
from dynamo_ray.errors import BadRequestError
from dynamo_ray.profiles.locks import under_way
from dynamo_ray.profiles.lookup import data_dir_of, is_kept, known_clusters, mount_missing
from dynamo_ray.profiles.other_machines import other_machine

from .. import render
from ..options import JSON

if TYPE_CHECKING:
    from dynamo_ray.cluster.finding.signs import Seen

RUNNING, SILENT, STOPPED = "running", "silent", "stopped"
STARTING, STOPPING, UNMOUNTED = "starting", "stopping", "unmounted"


async def clusters(as_json: bool = JSON) -> None:
    """List your running and stopped clusters, with the command to inspect or start each one."""
    changing = {name: STOPPING if one.is_stop else STARTING for name, one in under_way().items()}
    names = sorted({*known_clusters(), *changing})
    rows = await asyncio.gather(*(_row(name, changing.get(name)) for name in names))
    if as_json:
        return render.show_result("clusters/1", clusters=rows)
    if not rows:
        return render.log("no cluster is known here; `dynamo-ray start` creates one")
    cells = [(one["name"], one["state"], _size(one["bytes"]), one["next"]) for one in rows]
    for line in render.table(("NAME", "STATE", "ON DISK", "NEXT"), cells, right=[2]):
        render.show(line)


def _size(count: int | None) -> str:
    return "-" if count is None else render.size(count)


async def _row(name: str, changing: str | None) -> dict[str, Any]:
    seen = await asyncio.to_thread(_look, name)
    profile, is_up = seen.record, seen.signs.answers
    folder = Path(profile.data_dir) if is_up and profile and profile.data_dir else data_dir_of(name)
    is_stopped = seen.is_stopped and is_kept(name)
    state = changing or (RUNNING if is_up else STOPPED if is_stopped else SILENT)
    if seen.state is State.ELSEWHERE:
        host = await asyncio.to_thread(other_machine, name)
        state, advice = changing or RUNNING, f"on machine {host}: dynamo-ray status -c {name}"
    elif state == SILENT and (mount := await asyncio.to_thread(mount_missing, name)):
        state = UNMOUNTED
        advice = f"mount the disk with its data at {mount}"
    else:
        has_profile = seen.signs.record is Record.RUNNING and seen.state is not State.ABANDONED
        advice = f"dynamo-ray {_next_command(state, not has_profile)} {name}"
    is_here = state != UNMOUNTED and folder.is_dir()
    return {
        "name": name,
        "state": state,
        "bytes": await asyncio.to_thread(size_of, folder) if is_here else None,
        "data_dir": str(folder) if is_here else "",
        "addresses": profile.addresses if is_up and profile else [],
        "next": advice,
    }


def _next_command(state: str, is_unfinished: bool) -> str:
    if state in (STOPPED, STOPPING):
        return "start"
    return "stop" if state == SILENT and is_unfinished else "status -c"


def _look(name: str) -> Seen:
    """Return the signs of a cluster. Ray is asked only about one that fails to answer."""
    from dynamo_ray.cluster.finding.in_ray import with_members
    from dynamo_ray.cluster.finding.signs import Seen, look, members_signs

    try:
        seen = look(name, sees_commands=False)
    except BadRequestError:  # commands that need the profile report what is wrong with it
        return Seen(name, members_signs(name, Record.STOPPED, None, data_dir_of(name)))
    if seen.signs.record is not Record.RUNNING or (seen := with_members(seen)).signs.answers:
        return seen
    found = seen.with_ray()
    return with_members(found) if found.signs.in_ray is InRay.SERVING else found


def size_of(folder: Path) -> int:
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with suppress(OSError):
                total += os.stat(os.path.join(parent, name)).st_blocks * 512
    return total
