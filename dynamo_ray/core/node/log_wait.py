"""Measures how long a node's writes have been waiting for one of its logs."""

from dynamo_ray.core.settings import Times

STALLED_S = 1.0


class LogWait:
    """The wait for the record at `_position`, which was the newest one `_ticks` ticks ago.

    Ticks are counted, so that a pause of the whole process is not blamed on the disk.
    """

    def __init__(self, times: Times) -> None:
        self._times = times
        self._position = 0
        self._ticks = 0

    def is_idle(self, done: int, last: int) -> bool:
        return done >= last and not self._ticks

    def on_tick(self, done: int, last: int) -> None:
        """Take the positions of the last record that holds up no reply, and of the newest."""
        if done >= min(self._position, last):  # a failed append lowers `last`
            self._position, self._ticks = last, 0
        else:
            self._ticks += 1

    @property
    def is_stalled(self) -> bool:
        return self._ticks * self._times.tick_s >= STALLED_S

    @property
    def is_stuck(self) -> bool:
        """Whether the wait has outlasted every time-out, so that more writes would only pile up."""
        return self.is_stalled and self._ticks * self._times.tick_s > self._times.timeout_max_s
