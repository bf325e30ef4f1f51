"""Keeps the settings that were changed without a restart in Ray's key-value store.

A member restarts with its original arguments, so one that was down finds the change here.
Unlike the rate limits, such a change is a new revision of the config, which clients get too.
"""

import json
import logging
import threading
from collections.abc import Callable
from typing import NamedTuple

from dynamo_ray.core.membership.cluster_config import ClusterConfig, config_from
from dynamo_ray.process.polling import follow_changes, pauses
from dynamo_ray.ray_adapter import ray_internals

NAMESPACE = b"dynamo_ray/live_settings"
_log = logging.getLogger("dynamo_ray.server")


class LiveSettings(NamedTuple):
    """The config and the nodes' memory limit, if they have changed since the cluster's start."""

    config: ClusterConfig | None = None
    node_memory: str = ""


def write(cluster_id: bytes, live: LiveSettings) -> None:
    """Publish `live`. The caller must hold the cluster's upgrade lock."""
    content = {"config": live.config and live.config.to_dict(), "node_memory": live.node_memory}
    ray_internals.kv_put(cluster_id.hex(), json.dumps(content), namespace=NAMESPACE)


def read(cluster_id: bytes) -> LiveSettings:
    if not (text := ray_internals.kv_get(cluster_id.hex(), namespace=NAMESPACE)):
        return LiveSettings()
    content = json.loads(text)
    config = config_from(content["config"]) if content["config"] else None
    return LiveSettings(config, content["node_memory"])


def clear(cluster_id: bytes) -> None:
    ray_internals.kv_del(cluster_id.hex(), namespace=NAMESPACE)


def follow(
    cluster_id: bytes, apply: Callable[[LiveSettings], object], stopping: threading.Event
) -> None:
    """Poll until `stopping`, and call `apply` after each change."""
    follow_changes(
        LiveSettings(),
        lambda: read(cluster_id),
        apply,
        lambda error: _log.warning("could not update the settings, will retry: %r", error),
        pauses(stopping),
    )
