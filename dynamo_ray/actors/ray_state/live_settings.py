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
MEMORY = "/node_memory"
_log = logging.getLogger("dynamo_ray.server")


class LiveSettings(NamedTuple):
    """The config and the nodes' memory limit, if they have changed since the cluster's start."""

    config: ClusterConfig | None = None
    node_memory: str = ""


def write_config(config: ClusterConfig) -> None:
    """Publish `config`. The caller must hold the cluster's upgrade lock."""
    ray_internals.kv_put(config.cluster_id.hex(), json.dumps(config.to_dict()), namespace=NAMESPACE)


def write_memory(cluster_id: bytes, node_memory: str) -> None:
    """Publish the limit. It needs no lock, which an upgrade may hold while it waits for room."""
    ray_internals.kv_put(cluster_id.hex() + MEMORY, node_memory, namespace=NAMESPACE)


def read(cluster_id: bytes) -> LiveSettings:
    config, memory = (
        ray_internals.kv_get(cluster_id.hex() + part, namespace=NAMESPACE) for part in ("", MEMORY)
    )
    return LiveSettings(
        config_from(json.loads(config)) if config else None, memory.decode() if memory else ""
    )


def clear(cluster_id: bytes) -> None:
    for part in ("", MEMORY):
        ray_internals.kv_del(cluster_id.hex() + part, namespace=NAMESPACE)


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
