"""Asks a cluster's members for its config and view, and finds out why none answers."""

import contextlib
import random
import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Any

import ray

from dynamo_ray.actors.calls import identity
from dynamo_ray.actors.calls.replies import result_of
from dynamo_ray.actors.fleet import cluster_info, polling, registry, timeouts
from dynamo_ray.actors.fleet.cluster_info import ClusterInfo
from dynamo_ray.actors.fleet.registry import COORDINATOR, NODE
from dynamo_ray.actors.keeper import roster
from dynamo_ray.actors.ray_cluster import attaching, scheduling
from dynamo_ray.actors.ray_state import current_secrets, ray_key
from dynamo_ray.core.cluster_state import InRay, State, refusal
from dynamo_ray.errors import ClusterNotFoundError
from dynamo_ray.profiles.lookup import SilentClusterError
from dynamo_ray.wire.keys import client_token

# For this long, the members of an interrupted `start` count as remains, which the next `start`
# ends. After that, clients may have come to depend on them, unless there is no coordinator.
RETRY_S = 300.0


def locate(cluster: str, first: Collection[str] = ()) -> ClusterInfo:
    """Return a cluster's config, view and secrets, as reported by the first member to answer.

    The members named in `first` are asked before the others. Raises OtherReleaseError if that
    member's release cannot work with this one.
    """
    members = [
        (role, name)
        for role in (COORDINATOR, NODE)
        for name in registry.member_names(cluster, role)
    ]
    random.shuffle(members)  # spreads the clients' lookups
    members.sort(key=lambda member: (member[1] not in first, member[0] == NODE))
    calls: list[Any] = []
    asked: dict[Any, Any] = {}  # the member of each call
    info = None
    deadline = time.monotonic() + timeouts.CALL_S
    while (members or calls) and (left_s := deadline - time.monotonic()) > 0:
        if members:
            role, name = members.pop(0)
            try:
                member = registry.find(cluster, role, name)
                calls.append(member.introduce.remote())
                asked[calls[-1]] = member
            except ClusterNotFoundError:  # it has just left, or is about to be restarted
                if name in registry.member_names(cluster, role) and registry.actor_names(cluster):
                    members.append((role, name))
                    time.sleep(timeouts.GONE_POLL_S)
        wait_s = min(left_s, timeouts.HEDGE_S) if members else left_s
        done, calls = ray.wait(calls, timeout=wait_s) if calls else ([], [])
        for call in done:
            with contextlib.suppress(ray.exceptions.RayError):
                spec = result_of(call)
                identity.check(cluster, [spec["charter"]["cluster_id"]])
                cluster_info.check_cluster_release(cluster_info.release_in(spec))
                info = cluster_info.info_from(spec | {"secrets": _secrets_in(spec, [asked[call]])})
                # While a cluster moves from one machine to several, only the members that have
                # restarted know `spread_dir`. So an answer without it is used only as a last
                # resort.
                if info.has_machines or not any(
                    node.machine for node in info.view.nodes().values()
                ):
                    return info
    if info:
        return info
    if (found := presence(cluster)) is not InRay.NOTHING:
        state = State.ABANDONED if found is InRay.REMAINS else State.RESTARTING
        why = next((f"{name}: {why}" for name, why in why_down(cluster).items()), "")
        raise SilentClusterError(refusal(cluster, state, why))
    raise ClusterNotFoundError(
        f"no cluster {cluster!r} answers in the Ray cluster at "
        f"{attaching.ray_address()}; start it, or check RAY_ADDRESS"
    )


def survey(cluster: str) -> tuple[ClusterInfo, dict[str, dict[str, Any]]]:
    """Ask all nodes for their short status.

    Returns the cluster's info with the merged view of the nodes, and the statuses by node name.
    """
    info = locate(cluster)
    described = polling.brief(registry.members(cluster, NODE), info.view, timeouts.POLL_S)
    return replace(info, view=polling.merged(info.view, described.values())), described


def presence(cluster: str) -> InRay:
    """Return whether Ray has nothing of a cluster, only remains, or members that should serve.

    Only `locate` shows whether those members answer.
    """
    pool = registry.member_names(cluster, COORDINATOR)
    if not (names := registry.member_names(cluster, NODE) + pool):
        return InRay.NOTHING
    age_s = roster.dead_start_age_s(cluster)
    if not registry.actor_names(cluster) or (age_s is not None and (age_s < RETRY_S or not pool)):
        return InRay.REMAINS
    has_stopped = _have_stopped(cluster, names[:2]) and _have_stopped(cluster, names[2:])
    return InRay.REMAINS if has_stopped else InRay.WAITING


def _have_stopped(cluster: str, names: Sequence[str]) -> bool:
    """Return whether these members have closed their servers, and only wait to be killed."""
    actors = registry.actor_names(cluster)
    with contextlib.suppress(KeyError, ValueError, ray.exceptions.RayError):  # a member has died
        calls = [scheduling.named_actor(actors[name]).describe.remote() for name in names]
        while calls:
            done, calls = ray.wait(calls, timeout=timeouts.POLL_S)
            if not done or ray.get(done[0])["state"] != "ending":
                return False
        return True
    return False


def why_down(cluster: str) -> dict[str, str]:
    """Return the reason why each member on the roster is down, for those where one is known."""
    found = {}
    for entry in roster.entries(cluster):
        ended = roster.ended(entry)
        if life := ended.life if ended else roster.last_life(entry):
            found[entry.member] = life.cause
    for name, status in polling.describe(registry.members(cluster), timeouts.HEDGE_S).items():
        found[name] = status.get("problem") or found.get(name, "")
    return {name: why for name, why in sorted(found.items()) if why}


def ids_on_roster(cluster: str) -> set[str]:
    """Return a set with the hex id of the cluster that has this name on the roster, if any."""
    return {spec["charter"]["cluster_id"]} if (spec := _spec_on_roster(cluster)) else set()


def tokens_on_roster(cluster: str) -> list[str]:
    """Return the client tokens of the cluster that has this name on the roster."""
    if not (spec := _spec_on_roster(cluster)):
        return []
    return [*map(client_token, _secrets_in(spec, registry.some_members(cluster)))]


def _secrets_in(spec: cluster_info.MemberSpec, members: Iterable[Any]) -> list[bytes]:
    """Return the current secrets of the cluster in `spec`. `members` are as for `ray_key.get`."""
    key = ray_key.get(members) if cluster_info.SEALED in spec else None
    first: list[bytes] = (cluster_info.opened(spec, key) if key else spec)["secrets"]
    return current_secrets.read(bytes.fromhex(spec["charter"]["cluster_id"]), key) or first


def _spec_on_roster(cluster: str) -> cluster_info.MemberSpec | None:
    """Return a member's spec undecoded, because `stop` must also read that of another release."""
    return next((args[0] for args in map(roster.arguments, roster.entries(cluster)) if args), None)


def check_identity(cluster: str) -> None:
    """Raise OtherClusterError if this name in Ray belongs to a cluster other than the expected one.

    The caller sets the expected id with `identity.only`.
    """
    if ids := ids_on_roster(cluster):
        identity.check(cluster, ids)
