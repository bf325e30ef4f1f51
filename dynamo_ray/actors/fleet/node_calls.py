"""The operator's calls to storage nodes: adding one, setting its weight, taking snapshots."""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import ray

from dynamo_ray.actors.fleet import creating, lookup, polling, registry, stopping, timeouts
from dynamo_ray.actors.fleet.registry import NODE
from dynamo_ray.actors.ray_cluster import placement
from dynamo_ray.actors.upgrading.release_check import installed
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.protocols import all_speak
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.release import OWN, Release
from dynamo_ray.errors import (
    BadRequestError,
    ClusterExistsError,
    DynamoError,
    StepFailedError,
    steps,
)


def join(
    cluster: str, member: Member, data_dir: str, view: View, is_repeated: bool = False
) -> None:
    """Start a new node in a running cluster and wait until it is up.

    If that fails or is interrupted, the node is stopped. If it had already joined the ring, it is
    then started again.

    Set `is_repeated` to continue an interrupted call, which may have created the actor already.
    """
    info, _ = lookup.survey(cluster)
    hosts = [record.host for record in info.view.nodes().values()]
    info = replace(info, view=placed(info.config, info.view).learn(view).view)
    host = "" if member.machine else max(sorted(set(hosts)), key=hosts.count)
    # Not `is_new`: the node cannot yet prove that it holds the data of its slots.
    try:
        handle = creating.create_node(info, member, data_dir, host)
    except ClusterExistsError:
        if not is_repeated:
            raise
        handle = registry.find(cluster, NODE, member.name)
    try:
        polling.wait_until_up({member.name: handle})
    except BaseException:
        stopping.end(cluster, member.name)  # first, so that it cannot join after the check
        with contextlib.suppress(DynamoError):  # the first error says more
            if member.node in lookup.survey(cluster)[0].view.nodes():
                stopping.remove(cluster, NODE, [member.name])
                creating.create_node(info, member, data_dir, host)
                steps.note("added node", member.name)
        raise


def dir_for_new_node(
    cluster: str, machine: str, view: View, statuses: Mapping[str, Mapping[str, Any]]
) -> Path:
    """Return the data directory for a new node. Raises if `machine` has the wrong release."""
    if not (folders := polling.data_dirs(statuses)):
        raise StepFailedError(
            "cannot choose a directory for the new node, because no storage node of cluster"
            f" {cluster!r} answers; check the nodes with `dynamo-ray status`",
        )
    if machine:
        check_release(machine, view)
    return folders[0]


def check_release(machine: str, view: View) -> None:
    """Raise BadRequestError if the dynamo-ray installed on `machine` cannot join the cluster."""
    found = placement.do_on(machine, installed, None, is_slow=True)  # it starts a second process
    theirs = Release(found["installed"], found.get("installed_level", 0))
    # Once all members speak a protocol, they may use its new messages.
    if theirs.version and (not OWN.works_with(theirs) or all_speak(theirs.protocol + 1, view)):
        raise BadRequestError(
            f"machine {machine!r} has dynamo-ray {theirs.version}, which cannot join the cluster's"
            f" members; install their release there first, as `dynamo-ray upgrade --dry-run` shows"
        )


def set_weight(cluster: str, node: str, weight: float, if_record: bytes = b"") -> None:
    """Set a node's weight in the ring. Raises UnavailableError unless the node has saved it."""
    try:
        is_saved = ray.get(
            registry.find(cluster, NODE, node).weigh.remote(weight, if_record),
            timeout=timeouts.CALL_S,
        )
    except (ray.exceptions.RayError, TimeoutError) as error:
        raise StepFailedError(
            f"cannot set the weight of node {node!r} in cluster {cluster!r}, because the node does"
            " not answer; check its state with `dynamo-ray status`",
        ) from error
    if not is_saved:
        raise StepFailedError(
            f"node {node!r} of cluster {cluster!r} uses its new weight but could not save it, so a"
            " restart would undo it; check its disk with `dynamo-ray status`, and try again",
        )
    steps.note(f"gave the weight {weight:g} to", node)


def snapshot(
    cluster: str, names: Sequence[str], timeout_s: float, step: int | None = None
) -> dict[str, dict[str, Any]]:
    """Make the named nodes take a snapshot. Return each node's statistics, or its `problem`.

    With `step`, they do that step of an erasure instead (core/node/erasure_steps.py).
    """
    handles = registry.members(cluster, NODE)
    results = {name: {"problem": "it is not running"} for name in names if name not in handles}
    calls = {n: handles[n].snapshot.remote(timeout_s, step) for n in names if n in handles}
    if calls:
        ray.wait(list(calls.values()), num_returns=len(calls), timeout=timeout_s + timeouts.POLL_S)
    for name, call in calls.items():
        try:
            results[name] = ray.get(call, timeout=0)
        except TimeoutError:
            results[name] = {"problem": f"it did not answer within {timeout_s:g} s"}
        except ray.exceptions.RayError as error:
            results[name] = {"problem": f"it does not answer ({type(error).__name__})"}
    return results
