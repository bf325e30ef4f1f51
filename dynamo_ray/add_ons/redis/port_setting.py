"""The Redis port of a running cluster, kept in Ray's key-value store, which coordinators poll.

The port is not an argument of the actors, because a member restarts with its original
arguments, which would reopen a port that was switched off. Ray's store lasts as long as the actors
do, and polling also reaches a coordinator that was paused or cut off during a change.
"""

import logging
import threading
from collections.abc import Callable

from dynamo_ray.process.polling import follow_changes, pauses
from dynamo_ray.ray_adapter import ray_internals

NAMESPACE = b"dynamo_ray/redis_port"
OFF = b"off"
_log = logging.getLogger("dynamo_ray.pool")


def read(cluster_id: bytes, default: int | None = None) -> int | None:
    """Read a cluster's Redis port from Ray. Return None if it is off, or `default` if never set."""
    value = ray_internals.kv_get(cluster_id.hex(), namespace=NAMESPACE)
    if not value:
        return default
    return None if value == OFF else int(value)


def write(cluster_id: bytes, port: int | None) -> None:
    value = OFF if port is None else b"%d" % port
    ray_internals.kv_put(cluster_id.hex(), value, namespace=NAMESPACE)


def follow(cluster_id: bytes, serve: Callable[[int | None], object]) -> None:
    """Poll a cluster's Redis port setting forever, and call `serve(port)` after each change."""
    follow_changes(
        None,
        lambda: read(cluster_id),
        serve,
        lambda error: _log.warning("could not update the Redis port, will retry: %r", error),
        pauses(threading.Event()),
    )
