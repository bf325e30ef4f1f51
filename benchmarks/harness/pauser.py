"""A program that stops and continues another process on a schedule.

    python pauser.py PID FROM_S UNTIL_S STOP_S PERIOD_S

Times are those of `perf_counter`, which all processes share. The program is separate from the
benchmark, so that it is punctual while that is busy. It continues the process and exits as soon as
its input is closed, which also happens if the benchmark is killed.
"""

import os
import select
import signal
import sys
from time import perf_counter


def pause(pid: int, from_s: float, until_s: float, stop_s: float, period_s: float) -> None:
    while from_s < until_s and _sleep_until(from_s):
        try:
            os.kill(pid, signal.SIGSTOP)
            _sleep_until(min(from_s + stop_s, until_s))
        finally:
            os.kill(pid, signal.SIGCONT)
        from_s += period_s


def _sleep_until(due: float) -> bool:
    """Return True at `due`, or False as soon as the input is closed."""
    return not select.select([sys.stdin], [], [], max(0.0, due - perf_counter()))[0]


if __name__ == "__main__":
    for ending in signal.SIGTERM, signal.SIGHUP:
        signal.signal(ending, lambda *_: sys.exit(1))
    pause(int(sys.argv[1]), *map(float, sys.argv[2:]))
