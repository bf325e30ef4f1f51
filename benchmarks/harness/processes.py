"""Measures the CPU time of this process and all its descendants."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path


def family() -> list[int]:
    """Return the pids of this process and its descendants (only its own if /proc is missing)."""
    children: dict[int, list[int]] = {}
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # the process has exited
            pid, parent = int(stat.parent.name), stat.read_text().rpartition(")")[2].split()[1]
            children.setdefault(int(parent), []).append(pid)
    found = [os.getpid()]
    for pid in found:
        found += children.get(pid, ())
    return found


def taken_s(pids: Sequence[int]) -> float:
    """Return the total CPU seconds used by the given processes, ignoring any that have exited."""
    total = 0.0
    for pid in pids:
        with suppress(OSError):
            total += time.clock_gettime(~pid << 3 | 2)  # Linux's CPU clock id for this pid
    return total
