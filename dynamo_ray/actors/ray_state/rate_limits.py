"""Keeps the rate limits that were changed since a cluster's start in Ray's key-value store.

A member restarts with its original settings, so a node reads the changes from there.
"""

import logging
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.setting_changes import RATE_LIMITS, with_values
from dynamo_ray.process.polling import follow_changes, pauses
from dynamo_ray.ray_adapter import ray_internals

NAMESPACE = b"dynamo_ray/rate_limits"
_log = logging.getLogger("dynamo_ray.server")


def write(cluster_id: bytes, values: Mapping[str, int]) -> None:
    for name, value in values.items():  # one key each, so that two changes cannot undo each other
        ray_internals.kv_put(_key(cluster_id, name), str(int(value)), namespace=NAMESPACE)


def clear(cluster_id: bytes) -> None:
    for name in RATE_LIMITS:
        ray_internals.kv_del(_key(cluster_id, name), namespace=NAMESPACE)


def applied_to(config: ClusterConfig) -> ClusterConfig:
    """Return `config` with the current rate limits. Its revision does not count their changes."""
    values = {
        name: int(value)
        for name in RATE_LIMITS
        if (value := ray_internals.kv_get(_key(config.cluster_id, name), namespace=NAMESPACE))
    }
    return replace(config, settings=with_values(config.settings, values)) if values else config


def follow(
    config: ClusterConfig, apply: Callable[[int, int], object], stopping: threading.Event
) -> None:
    """Poll until `stopping`, and call `apply(repair_bytes, transfer_bytes)` after each change."""
    follow_changes(
        config.settings.limits,
        lambda: applied_to(config).settings.limits,
        lambda limits: apply(limits.repair_bytes, limits.transfer_bytes),
        lambda error: _log.warning("could not update the rate limits, will retry: %r", error),
        pauses(stopping),
    )


def _key(cluster_id: bytes, name: str) -> str:
    return f"{cluster_id.hex()}/{name}"
