"""Polls a setting that is kept outside this process, and applies its changes."""

import threading
from collections.abc import Callable

POLL_S = 5.0  # for a change whose announcement was missed
_sleepers: list[threading.Event] = []


def pauses(stopping: threading.Event) -> Callable[[], bool]:
    """Return a `pause` for `follow_changes` that lasts POLL_S, or until `announce_change`."""
    _sleepers.append(woken := threading.Event())

    def pause() -> bool:
        woken.wait(0 if stopping.is_set() else POLL_S)
        woken.clear()
        return stopping.is_set()

    return pause


def announce_change() -> None:
    """Make this process read its settings now."""
    for one in _sleepers:
        one.set()


def follow_changes[T](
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
