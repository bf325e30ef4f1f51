"""Collects the results of several Ray calls, skipping those that fail or time out."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, TypeVar

import ray

Name = TypeVar("Name")


def replies(calls: Mapping[Name, Any], timeout_s: float) -> dict[Name, Any]:
    if calls:
        ray.wait(list(calls.values()), num_returns=len(calls), timeout=timeout_s)
    found = {}
    for name, call in calls.items():
        with suppress(ray.exceptions.RayError, TimeoutError):
            found[name] = ray.get(call, timeout=0)
    return found
