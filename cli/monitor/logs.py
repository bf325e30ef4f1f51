"""The `logs` command, which prints what a member's processes have logged."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from dynamo_ray.profiles.files import load_profile

from .. import render
from ..attach import check_known, check_ray, connect_ray, managed
from ..exits import CommandError, Exit
from ..options import JSON, Target, required

if TYPE_CHECKING:
    from dynamo_ray.cluster.maintenance.logs import Logs


def logs(
    target: Target,
    member: str = required("MEMBER", "A node or coordinator, for example n2."),
    as_json: bool = JSON,
) -> None:
    """Print the log of a node or coordinator, including that of its earlier processes.

    The member may be dead, or on another machine. Members log only warnings and errors.
    """
    name = managed(target, changes=False).name
    found = _collect(name, member)
    if found.processes and as_json:
        processes = [one._asdict() for one in found.processes]
        render.show_result("logs/1", member=member, processes=processes)
    else:
        _show(member, found)
    if found.unanswered:
        raise CommandError(
            Exit.DEGRADED,
            f"{found.unanswered} of Ray's nodes could not be searched for logs of {member}; check"
            " that they answer, and have this release of dynamo_ray",
        )
    if not found.processes:
        others = f"; there are logs of {', '.join(found.members)}"
        raise CommandError(
            Exit.NOT_FOUND,
            f"no running machine has a log of {member!r} of cluster {name}"
            + (others if found.members else ""),
        )


def _collect(name: str, member: str) -> Logs:
    from dynamo_ray.cluster.maintenance.logs import local_logs, logs_through_ray

    profile = load_profile(name)
    if profile and profile.ray.get("started_here"):
        check_ray(profile)
        return local_logs(name, member, profile.ray["temp_dir"])
    check_known(name, profile)
    cluster_id = profile.cluster_id if profile else ""
    return logs_through_ray(name, member, connect_ray(profile) or "", cluster_id)


def _show(member: str, found: Logs) -> None:
    for one in found.processes:
        at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(one.started_ms / 1000))
        render.show(f"{at} {member} started on {one.host} as process {one.pid}", "bold")
        if one.omitted_bytes:
            render.show(f"… the first {render.size(one.omitted_bytes)} are in {one.path}", "dim")
        for line in one.text.splitlines():
            render.show(line)
