"""Looks up a cluster's addresses in Ray from a short-lived subprocess.

If Ray's head node is lost, Ray kills every connected process a minute later. Clients should survive
that, so they leave the lookup to a subprocess and never connect to Ray themselves.

The addresses in a cluster's profile are a cache of what Ray knows, so each lookup updates them.
"""

from __future__ import annotations

import os
import signal
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import msgpack

from dynamo_ray.actors.ray_cluster.ray_selection import attach_to_ray_of, is_chosen
from dynamo_ray.core.cluster_state import InRay
from dynamo_ray.errors import (
    AuthenticationError,
    ClusterNotFoundError,
    DynamoError,
    OtherReleaseError,
)
from dynamo_ray.process import subprocesses
from dynamo_ray.profiles.files import Profile, existing_ray, load_profile, update_profile
from dynamo_ray.profiles.lookup import SilentClusterError, similar
from dynamo_ray.ray_adapter import ray_options

if TYPE_CHECKING:
    from dynamo_ray.actors.fleet import ClusterInfo

ANSWER_S = 60.0
PROBE_S = 2.0


class Search(NamedTuple):
    """The result of looking for a profile's cluster in Ray."""

    profile: Profile | None  # up to date, or None if the cluster was not found
    ray_address: str  # where it was found, or else the first Ray cluster that lacks it, or ""
    in_ray: InRay = InRay.NO_RAY
    problem: DynamoError | None = None  # why a cluster that was found cannot be used


def search(profile: Profile, ray_address: str | None = None) -> Search:
    """Look for a cluster at `ray_address` or RAY_ADDRESS, in its last Ray, and on this machine."""
    if not profile.can_move:
        return Search(None, "")
    wanted, answered, otherwise = existing_ray(ray_address), "", InRay.NO_RAY
    may_be_here = not wanted and "127.0.0.1" not in profile.ray_address  # loopback never moves
    may_be_here &= bool(profile.addresses)  # nor does a cluster that has stopped
    for address in dict.fromkeys([wanted, profile.ray_address, "auto" if may_be_here else ""]):
        if not address or _is_closed(address):
            continue
        otherwise = otherwise if address == "auto" else InRay.SILENT
        with suppress(ClusterNotFoundError):
            result = _call(profile.name, address)
            remains = InRay.REMAINS if result.get("has_remains") else None
            if result.get("charter", {}).get("cluster_id") == profile.cluster_id:
                return Search(profile.moved_to(_save(result)), address, remains or InRay.SERVING)
            # They may be waiting for their machines.
            if result.get("has_actors") and {*result.get("ids", ())} <= {profile.cluster_id}:
                is_refused = result.get("has_other_release")
                kind = OtherReleaseError if is_refused else ClusterNotFoundError
                problem = kind(result["problem"]) if "problem" in result else None
                return Search(None, result["ray_address"], remains or InRay.WAITING, problem)
            answered = answered or result["ray_address"]
    return Search(None, answered, InRay.NOTHING if answered else otherwise)


def with_current_head(profile: Profile) -> Profile:
    """Return `profile`, brought up to date if Ray's head is no longer at the saved address."""
    has_moved = profile.can_move and _is_closed(profile.ray_address)
    return (search(profile).profile if has_moved else None) or profile


def follow_head(cluster: str, ray_address: str | None = None) -> None:
    """Update the Ray address in a cluster's profile, if no other Ray cluster is chosen."""
    if not is_chosen(ray_address) and (profile := load_profile(cluster)):
        with_current_head(profile)


def _is_closed(address: str) -> bool:
    host, _, port = address.rpartition(":")
    if "/" in host or not port.isdecimal():  # only Ray understands it
        return False
    with suppress(OSError, OverflowError, UnicodeError):
        endpoint = host.strip("[]").removeprefix("::ffff:"), int(port)
        socket.create_connection(endpoint, PROBE_S).close()
        return False
    return True


def _save(result: dict[str, Any]) -> Profile:
    name, cluster_id = result["charter"]["name"], result["charter"]["cluster_id"]
    addresses, token = result["addresses"], result["token"]
    found = Profile(name, cluster_id, addresses, token, ray_address=result["ray_address"])
    update_profile(found)
    return found


def ask(cluster: str, ray_address: str) -> dict[str, Any]:
    """Look up a cluster in the Ray cluster at `ray_address`, using a subprocess with a timeout.

    Returns a dict with the config (`charter`), `secrets`, `view`, member `addresses` and client
    `token`. Failures raise ClusterNotFoundError, or AuthenticationError if Ray refuses access.
    """
    result = _call(cluster, ray_address)
    if "problem" in result:
        if result["has_other_release"]:
            raise OtherReleaseError(result["problem"])
        if result["refused"]:
            raise AuthenticationError(result["problem"])
        kind = SilentClusterError if result.get("has_actors") else ClusterNotFoundError
        raise kind(result["problem"])
    return result


def _call(cluster: str, ray_address: str) -> dict[str, Any]:
    output, problem = b"", f"it did not answer within {ANSWER_S:g} s"
    try:
        done = subprocesses.call(__name__, "answer", [cluster, ray_address], ANSWER_S)
        errors = done.stderr.decode(errors="replace").strip().splitlines()
        output, problem = done.stdout, errors[-1] if errors else f"exit code {done.returncode}"
    except TimeoutError:
        pass
    except OSError as error:
        problem = str(error)
    if not output:
        raise ClusterNotFoundError(
            f"could not look up cluster {cluster!r} in the Ray cluster at {ray_address}"
            f" ({problem}); connect by address and token instead"
        )
    return dict(msgpack.unpackb(output, raw=False))


def answer(cluster: str, ray_address: str) -> None:
    """Look up a cluster, write the result to stdout and exit. This is the subprocess's main."""
    signal.alarm(int(2 * ANSWER_S))  # exit even if the parent process has died
    output = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # send all other output to stderr
    reached, found, ids = "", InRay.NOTHING, set[str]()
    try:
        from dynamo_ray.actors import fleet
        from dynamo_ray.actors.ray_cluster import attaching

        attaching.attach_ray(ray_address, ray_options.QUIET)
        found, ids = fleet.lookup.presence(cluster), fleet.lookup.ids_on_roster(cluster)
        reached = attaching.ray_address()
        result = as_values(locate(cluster))
    except DynamoError as error:
        result = {"problem": str(error), "refused": isinstance(error, AuthenticationError)}
        result |= {"has_actors": found is not InRay.NOTHING, "ids": [*ids]}
        result["has_other_release"] = isinstance(error, OtherReleaseError)
    with output:
        output.write(
            msgpack.packb(result | {"ray_address": reached, "has_remains": found is InRay.REMAINS})
        )
    os._exit(0)  # disconnecting from Ray would take time


def as_values(place: ClusterInfo) -> dict[str, Any]:
    return place.member_spec() | {"addresses": place.addresses, "token": place.token}


def locate(cluster: str) -> ClusterInfo:
    """Return the config, view and secrets of a cluster, after joining its Ray cluster if needed.

    Raises ClusterNotFoundError, whose message suggests similar cluster names if there are any.
    """
    follow_head(cluster)
    attach_to_ray_of(cluster, None)
    from dynamo_ray.actors import fleet
    from dynamo_ray.actors.ray_cluster import attaching

    try:
        place = fleet.lookup.locate(cluster)
    except ClusterNotFoundError as error:
        known = fleet.registry.clusters() if attaching.is_attached() else []
        hint = similar(cluster, known)
        if not hint or cluster in known:
            raise
        raise ClusterNotFoundError(
            f"there is no cluster {cluster!r} in the Ray cluster at {attaching.ray_address()};"
            f" {hint}"
        ) from error
    if place.addresses:  # a cluster that is just starting has none
        cluster_id, ray = place.config.cluster_id.hex(), attaching.ray_address()
        update_profile(Profile(cluster, cluster_id, place.addresses, place.token, ray_address=ray))
    return place
