"""A timer that times out operations while they wait in a client's queue."""

from collections.abc import Callable

from dynamo_ray.client.transport.shared_timer import SharedTimer
from dynamo_ray.core.client.timeouts import Deadline


class ExpiryTimer:
    """A one-shot timer that calls `expire` at a deadline. `ends_at()` gives the current deadline.

    After a stall of the event loop, `expire` is delayed so that received replies are handled first.
    """

    def __init__(
        self, timer: SharedTimer, ends_at: Callable[[], float], expire: Callable[[], None]
    ) -> None:
        self._timer, self._ends_at, self._expire = timer, ends_at, expire
        self._deadline = Deadline(max(ends_at(), timer.now()))
        timer.set(self, self._deadline.at)

    def cancel(self) -> None:
        self._timer.discard(self)

    def on_wake(self, now: float) -> None:
        if self._deadline.has_passed(now):
            self._deadline = Deadline(self._ends_at())
        if self._deadline.at > now:
            self._timer.set(self, self._deadline.at)
        else:
            self._expire()
