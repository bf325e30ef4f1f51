"""A helper program that lets a subprocess of a Ray task print a message at the Ray driver.

The subprocess cannot use the task's connection to Ray, and its output may not reach the driver.
This program therefore opens its own connection. It is launched by add_ons/first_seen/ray_task.py.
"""

import os
import signal

import ray  # noqa: F401 (ray_internals does not load it)

from dynamo_ray.ray_adapter.ray_internals import tell_ancestors_driver

LIMIT_S = 20


def main(text: str) -> None:
    """Print `text` in the Ray driver's output, then exit. Runs in a subprocess of a Ray task."""
    signal.alarm(LIMIT_S)
    tell_ancestors_driver(text, LIMIT_S)
    os._exit(0)  # disconnecting from Ray would take time
