"""Looks up a cluster's addresses in Ray from a short-lived subprocess.

If Ray's head node is lost, Ray kills every connected process a minute later. Clients should survive
that, so they leave the lookup to a subprocess and never connect to Ray themselves.
"""

from __future__ import annotations

import os
import signal
from typing import TYPE_CHECKING, Any

import msgpack

from dynamo_ray.actors.ray_cluster.ray_selection import attach_to_ray_of
from dynamo_ray.errors import AuthenticationError, ClusterNotFoundError, DynamoError
from dynamo_ray.process import subprocesses
from dynamo_ray.profiles.lookup import similar
from dynamo_ray.ray_compat import ray_options

if TYPE_CHECKING:
    from dynamo_ray.actors.fleet import ClusterInfo

ANSWER_S = 60.0


def ask(cluster: str, ray_address: str) -> dict[str, Any]:
    """Look up a cluster in the Ray cluster at `ray_address`, using a subprocess with a timeout.

    Returns a dict with the config (`charter`), `secrets`, `view`, member `addresses` and client
    `token`. Failures raise ClusterNotFoundError, or AuthenticationError if Ray refuses access.
    """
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
    result = dict(msgpack.unpackb(output, raw=False))
    if "problem" in result:
        kind = AuthenticationError if result["refused"] else ClusterNotFoundError
        raise kind(result["problem"])
    return result


def answer(cluster: str, ray_address: str) -> None:
    """Look up a cluster, write the result to stdout and exit. This is the subprocess's main."""
    signal.alarm(int(2 * ANSWER_S))  # exit even if the parent process has died
    output = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # send all other output to stderr
    try:
        from dynamo_ray.actors.ray_cluster import attaching

        attaching.attach_ray(ray_address, ray_options.QUIET)
        result = as_values(locate(cluster))
    except DynamoError as error:
        result = {"problem": str(error), "refused": isinstance(error, AuthenticationError)}
    with output:
        output.write(msgpack.packb(result))
    os._exit(0)  # disconnecting from Ray would take time


def as_values(place: ClusterInfo) -> dict[str, Any]:
    return place.founding() | {"addresses": place.addresses, "token": place.token}


def locate(cluster: str) -> ClusterInfo:
    """Return the config, view and secrets of a cluster, after joining its Ray cluster if needed.

    Raises ClusterNotFoundError, whose message suggests similar cluster names if there are any.
    """
    attach_to_ray_of(cluster, None)
    from dynamo_ray.actors import fleet
    from dynamo_ray.actors.ray_cluster import attaching

    try:
        return fleet.locate(cluster)
    except ClusterNotFoundError as error:
        known = fleet.clusters() if attaching.is_attached() else []
        hint = similar(cluster, known)
        if not hint or cluster in known:
            raise
        raise ClusterNotFoundError(
            f"there is no cluster {cluster!r} in the Ray cluster at {attaching.ray_address()};"
            f" {hint}"
        ) from error
