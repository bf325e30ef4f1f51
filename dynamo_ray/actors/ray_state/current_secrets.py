"""Keeps the secrets that were changed since a cluster's start in Ray's key-value store.

A member restarts with its original secrets, so it reads the current ones from there. Both are
sealed with the key of ray_key.py.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

from dynamo_ray.process.polling import follow_changes, pauses
from dynamo_ray.ray_adapter import ray_internals
from dynamo_ray.wire.keys import SECRET_BYTES

if TYPE_CHECKING:
    from dynamo_ray.actors.calls.sealing import Key

NAMESPACE = b"dynamo_ray/secrets"
_log = logging.getLogger("dynamo_ray.server")


def sealed(secrets: list[bytes], key: Key) -> bytes:
    return key.seal(b"".join(secrets))


def opened(data: bytes, key: Key | None) -> list[bytes]:
    """Return the secrets in `data`. `key` is None for a cluster of 0.11, which `stop` must read."""
    joined = key.open(data) if key else data
    return [joined[at : at + SECRET_BYTES] for at in range(0, len(joined), SECRET_BYTES)]


def write(cluster_id: bytes, secrets: list[bytes], key: Key) -> None:
    ray_internals.kv_put(cluster_id.hex(), sealed(secrets, key), namespace=NAMESPACE)


def read(cluster_id: bytes, key: Key | None) -> list[bytes]:
    """Return the current secrets, or [] if they have not changed since the cluster's start."""
    data = ray_internals.kv_get(cluster_id.hex(), namespace=NAMESPACE)
    return opened(data, key) if data else []


def clear(cluster_id: bytes) -> None:
    ray_internals.kv_del(cluster_id.hex(), namespace=NAMESPACE)


def follow(
    cluster_id: bytes, key: Key, apply: Callable[[list[bytes]], object], stopping: threading.Event
) -> None:
    """Poll until `stopping`, and call `apply(secrets)` after each change."""
    follow_changes(
        list[bytes](),
        lambda: read(cluster_id, key),
        lambda secrets: secrets and apply(secrets),
        lambda error: _log.warning("could not check for a new secret, will retry: %r", error),
        pauses(stopping),
    )
