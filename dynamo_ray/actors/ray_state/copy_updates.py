"""Keeps a node's copy of CLUSTER.json up to date, through Ray's key-value store.

A command saves its change on the machines that answer. Nodes that were away, or are added later,
get it from here. The key-value store holds neither secrets nor shares.
"""

import json
import logging
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from dynamo_ray.profiles.copies import Content, editing, without_secrets
from dynamo_ray.ray_adapter import ray_internals

NAMESPACE = b"dynamo_ray/cluster_file"
POLL_S = 10.0
GetSpec = Callable[[], Mapping[str, Any]]  # returns a node's member spec, with its current secrets
_log = logging.getLogger("dynamo_ray.server")


def publish(content: Content, version: int) -> None:
    ray_internals.kv_put(content["cluster_id"], json.dumps([content, version]), NAMESPACE)


def save(folder: Path, current: GetSpec, machine: str, latest: bytes | None) -> None:
    """Save a node's shares, and the published content `latest`. Raises OSError.

    Until something is published, a new copy has the settings that the node was created with.
    """
    spec = current()
    known = {key: spec.get(key, "") for key in ("node_memory", "encrypt", "ports")}
    known |= {**spec["charter"], "spread": bool(spec.get("spread_dir"))}
    with editing(folder, without_secrets(known, spec["secrets"])) as copy:
        if latest:
            copy.learn(*json.loads(latest))
        copy.add_shares(spec["secrets"], machine)


def follow(folder: Path, current: GetSpec, machine: str, stopping: threading.Event) -> None:
    """Save what is published, until `stopping`. This also mends a lost or damaged copy."""
    has_failed = False
    while not stopping.is_set():
        try:
            latest = ray_internals.kv_get(current()["charter"]["cluster_id"], NAMESPACE)
            save(folder, current, machine, latest)
            has_failed = False
        except Exception as error:  # Ray's head may be down, or the disk full
            if not has_failed:
                _log.warning("could not update the copy of CLUSTER.json, will retry: %r", error)
            has_failed = True
        stopping.wait(POLL_S)
