"""Waits for a condition, or for a call to succeed."""

import time
from collections.abc import Callable
from typing import Any

import dynamo_ray

PATIENCE_S, RETRY_S = 600.0, 0.5


def patiently[T](call: Callable[[], T]) -> T:
    """Repeat a call while it fails for a reason that may pass, as on a busy machine."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        try:
            return call()
        except dynamo_ray.DynamoError as error:
            may_pass = error.retryable or isinstance(error, dynamo_ray.ClusterNotFoundError)
            if not may_pass or time.monotonic() > deadline:
                raise
        time.sleep(RETRY_S)


def until(condition: Any, what: str, seconds: float = 10) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out after {seconds} s waiting for {what}")
        time.sleep(0.02)
