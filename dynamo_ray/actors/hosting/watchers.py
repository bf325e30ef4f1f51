"""The threads that keep a running member up to date with what commands publish in Ray."""

import asyncio
import threading
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

from dynamo_ray.actors.calls.sealing import Key
from dynamo_ray.actors.ray_cluster import temporary_files
from dynamo_ray.actors.ray_state import copy_updates, current_secrets, live_settings, rate_limits
from dynamo_ray.core.membership.cluster_config import ClusterConfig


def in_background(function: Callable[..., None], *args: Any) -> None:
    """Run `function` in a new daemon thread."""
    threading.Thread(target=function, args=args, daemon=True).start()


class Watchers:
    """Starts one thread for each thing that a member watches.

    The threads end once `stopping` is set, except those of add-ons, which end with the process.
    Ray's calls block, so they cannot run in the server's event loop. But the methods here must be
    called from that loop, and each `apply` runs there, because only the loop may touch the server.
    """

    def __init__(self, cluster_id: bytes, stopping: threading.Event) -> None:
        self._cluster_id, self._stopping = cluster_id, stopping

    def watch_secrets(self, key: Key, apply: Callable[[list[bytes]], None]) -> None:
        in_background(
            current_secrets.follow, self._cluster_id, key, _in_loop(apply), self._stopping
        )

    def watch_settings(self, apply: Callable[[live_settings.LiveSettings], None]) -> None:
        in_background(live_settings.follow, self._cluster_id, _in_loop(apply), self._stopping)

    def watch_rate_limits(self, config: ClusterConfig, apply: Callable[..., object]) -> None:
        in_background(rate_limits.follow, config, _in_loop(apply), self._stopping)

    def watch_cluster_file(self, folder: Path, spec: copy_updates.GetSpec, machine: str) -> None:
        """Keep the copy of CLUSTER.json in `folder` up to date."""
        in_background(copy_updates.follow, folder, spec, machine, self._stopping)

    def watch_add_ons(self, services: Iterable[Any], call_in_loop: Callable[..., Any]) -> None:
        """Let each of a coordinator's add-ons watch its own settings, such as the Redis port."""
        for service in services:
            in_background(service.follow_settings, self._cluster_id, call_in_loop)

    def protect_files(self, data_dir: str) -> None:
        """Keep the system from deleting the member's files, if they are in a temporary folder."""
        in_background(temporary_files.protect, data_dir, self._stopping)


def _in_loop(function: Callable[..., object]) -> Callable[..., object]:
    """Return a function by which another thread schedules `function` in the running event loop."""
    schedule: Callable[..., object] = asyncio.get_running_loop().call_soon_threadsafe
    return partial(schedule, function)
