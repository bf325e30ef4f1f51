"""Prints a message at the Ray driver on behalf of a child process of a Ray task.

Such a process has no connection to Ray that it may use, and the driver may not see its output. So
it runs `main` in a subprocess (first_seen/ray_task.py).
"""

from __future__ import annotations

import os
import signal

import ray  # noqa: F401 (ray_internals does not load it)

from dynamo_ray.ray_compat.ray_internals import tell_ancestors_driver

LIMIT_S = 20


def main(text: str) -> None:
    """From a subprocess of a Ray task, print `text` in the driver's output, and then exit."""
    signal.alarm(LIMIT_S)
    tell_ancestors_driver(text, LIMIT_S)
    os._exit(0)  # disconnecting from Ray would take time
