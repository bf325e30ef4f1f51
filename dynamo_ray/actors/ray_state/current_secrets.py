"""Keeps the secrets that were changed since a cluster's start in Ray's key-value store.

A member restarts with its original secrets, so it reads the current ones from there. Ray
keeps the actors' arguments in the same place, so nobody gains access by this.
"""

import logging
import threading
from collections.abc import Callable

from dynamo_ray.process.polling import follow_changes, pauses
from dynamo_ray.ray_adapter import ray_internals
from dynamo_ray.wire.keys import SECRET_BYTES

NAMESPACE = b"dynamo_ray/secrets"
_log = logging.getLogger("dynamo_ray.server")


def write(cluster_id: bytes, secrets: list[bytes]) -> None:
    ray_internals.kv_put(cluster_id.hex(), b"".join(secrets), namespace=NAMESPACE)


def read(cluster_id: bytes) -> list[bytes]:
    """Return the current secrets, or [] if they have not changed since the cluster's start."""
    joined = ray_internals.kv_get(cluster_id.hex(), namespace=NAMESPACE) or b""
    return [joined[at : at + SECRET_BYTES] for at in range(0, len(joined), SECRET_BYTES)]


def clear(cluster_id: bytes) -> None:
    ray_internals.kv_del(cluster_id.hex(), namespace=NAMESPACE)


def follow(
    cluster_id: bytes, apply: Callable[[list[bytes]], object], stopping: threading.Event
) -> None:
    """Poll until `stopping`, and call `apply(secrets)` after each change."""
    follow_changes(
        list[bytes](),
        lambda: read(cluster_id),
        lambda secrets: secrets and apply(secrets),
        lambda error: _log.warning("could not check for a new secret, will retry: %r", error),
        pauses(stopping),
    )
