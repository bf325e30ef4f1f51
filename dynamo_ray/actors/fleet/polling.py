"""Asks members for their status, and waits for them to start."""

import logging
import time
from collections.abc import Iterable, Mapping
from functools import reduce
from itertools import groupby
from pathlib import Path
from typing import Any

import ray

from dynamo_ray.actors.calls import briefing
from dynamo_ray.actors.calls.replies import replies
from dynamo_ray.actors.fleet import timeouts
from dynamo_ray.actors.fleet.cluster_info import release_in
from dynamo_ray.actors.ray_cluster import log_filter
from dynamo_ray.core.membership.health import grouped_advice
from dynamo_ray.core.membership.membership import View, merge_views, view_from
from dynamo_ray.core.release import OWN
from dynamo_ray.errors import StepFailedError
from dynamo_ray.server.node.recovery_progress import describe_recovery

STARTING_STATES = ("starting", "recovering")
READ_ONLY = "read-only"  # a node on a full disk, which still serves its data
SERVING = ("up", READ_ONLY)
# How long startup may go without progress. Reading data during recovery counts as progress.
START_S = 60.0
_log = logging.getLogger("dynamo_ray.start")
_advised: set[str] = set()  # the warnings that this process has logged already


def describe(actors: Mapping[str, Any], timeout_s: float) -> dict[str, dict[str, Any]]:
    """Return the full status of each actor. One that does not answer has the state "down"."""
    answers = gather({name: actor.describe.remote() for name, actor in actors.items()}, timeout_s)
    return {name: answers.get(name, {"state": "down"}) for name in actors}


def brief(
    actors: Mapping[str, Any], known: View, timeout_s: float, is_detailed: bool = False
) -> dict[str, dict[str, Any]]:
    """Fetch a short status from each actor, and return {actor name: status}.

    A status includes the actor's view of the cluster membership. To keep replies small, actors send
    only the parts of their view that differ from the caller's view, `known`.
    """
    digests = briefing.digests(known.to_rows())
    calls = {
        name: actor.__ray_call__.remote(briefing.brief, digests, is_detailed)
        for name, actor in actors.items()
    }
    answers = gather(calls, timeout_s)
    return {name: answers.get(name, {"state": "down"}) for name in actors}


def gather(calls: dict[str, Any], timeout_s: float) -> dict[str, Any]:
    """Return the results of the Ray calls that finish in time, and cancel the others."""
    answers = replies(calls, timeout_s)
    for name in calls.keys() - answers.keys():
        # Otherwise, calls to an actor that waits for its machine would pile up.
        ray.cancel(calls[name])
    return answers


def merged(view: View, described: Iterable[Mapping[str, Any]]) -> View:
    """Return `view` merged with the views in the members' statuses."""
    # Most members report the same view, and decoding takes much longer than comparing.
    distinct = (
        rows for rows, _ in groupby(status["view"] for status in described if "view" in status)
    )
    return reduce(merge_views, map(view_from, distinct), view)


def data_dirs(statuses: Mapping[str, Mapping[str, Any]]) -> list[Path]:
    """Return the parent of each node's data directory, skipping nodes that reported none."""
    return [Path(status["data_dir"]).parent for status in statuses.values() if "data_dir" in status]


def wait_until_up(handles: dict[str, Any], timeout_s: float = START_S) -> dict[str, dict[str, Any]]:
    """Wait until all these members have started, and return their statuses by name.

    The timeout starts over whenever any member makes progress. If a member fails to start, raises
    UnavailableError with the reason.
    """
    log_filter.expect_members()
    described: dict[str, dict[str, Any]] = {name: {"state": "no process yet"} for name in handles}
    calls = {handle.describe.remote(timeouts.POLL_S): name for name, handle in handles.items()}
    deadline = time.monotonic() + timeout_s + timeouts.CALL_S
    while calls and time.monotonic() < deadline:
        for call in ray.wait(list(calls), timeout=timeouts.POLL_S)[0]:
            name = calls.pop(call)
            before = described[name]
            try:
                now = described[name] = dict(ray.get(call))
            except ray.exceptions.RayError as error:
                why = f"the actors did not start ({error}); fix that, and try again"
                raise StepFailedError(why, len(handles)) from error
            if now["state"] != before["state"]:
                deadline = max(deadline, time.monotonic() + timeout_s)
            if now["state"] not in STARTING_STATES:
                continue
            calls[handles[name].describe.remote(timeouts.POLL_S)] = name
            read = now.get("recovery", {}).get("bytes")
            if read and read != before.get("recovery", {}).get("bytes"):
                deadline = time.monotonic() + timeout_s
                _log.info("%s", describe_recovery(name, now["recovery"]))
    failed = {
        name: status.get("problem", status["state"])
        for name, status in described.items()
        if status["state"] not in SERVING
    }
    for name, status in described.items():
        if name not in failed and not OWN.works_with(theirs := release_in(status)):
            failed[name] = (
                f"its machine has dynamo_ray {theirs.version}, which cannot work with this"
                f" program's {OWN.version}, so install {OWN.version} there"
            )
    if failed:
        reasons = "; ".join(f"{name}: {why}" for name, why in sorted(failed.items()))
        why = f"{reasons}; fix that, and try again"
        raise StepFailedError(why, len(handles), len(handles) - len(failed))
    if full := [name for name, status in sorted(described.items()) if status["state"] == READ_ONLY]:
        _log.warning("%s: the disk is full, so only reads are served", ", ".join(full))
    log_filter.expect_members(status["pid"] for status in described.values() if "pid" in status)
    warnings = {name: described[name].get("advice", ()) for name in sorted(described)}
    for advice in grouped_advice(warnings):
        if advice not in _advised:  # coordinators start after the nodes, and repeat the advice
            _advised.add(advice)
            _log.warning("%s", advice)
    return described
