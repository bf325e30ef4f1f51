"""Collects the results of several Ray calls, skipping those that fail or time out."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import ray

from dynamo_ray.ray_adapter import ray_internals


def replies[Name](calls: Mapping[Name, Any], timeout_s: float) -> dict[Name, Any]:
    if calls:
        ray.wait(list(calls.values()), num_returns=len(calls), timeout=timeout_s)
    found = {}
    for name, call in calls.items():
        with suppress(ray.exceptions.RayError, TimeoutError):
            found[name] = result_of(call, 0)
    return found


def result_of(call: Any, timeout_s: float | None = None) -> Any:
    """Return the result of a call as `ray.get` does, but without its warning in an async actor.

    Ray warns that the actor's event loop is blocked, even if the caller is another thread.
    """
    if not ray_internals.in_async_actor():
        return ray.get(call, timeout=timeout_s)
    if not ray.wait([call], timeout=timeout_s)[0]:
        raise TimeoutError
    return call.future().result()
