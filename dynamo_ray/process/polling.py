"""Polls a setting that is kept outside this process, and applies its changes."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def follow_changes(
    applied: T,
    read: Callable[[], T],
    apply: Callable[[T], object],
    warn: Callable[[Exception], object],
    pause: Callable[[], bool | None],
) -> None:
    """Call `apply` whenever `read` returns a new value, until `pause` returns True.

    A failure is retried after the next pause. `warn` gets the first error of each series.
    """
    is_failing = False
    while True:
        try:
            if (value := read()) != applied:
                apply(value)
                applied = value
            is_failing = False
        except Exception as error:  # such as while Ray's head node is down
            if not is_failing:
                warn(error)
            is_failing = True
        if pause():
            return
