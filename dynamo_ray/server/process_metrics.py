"""Metrics of a member's process: CPU, memory, file descriptors and event loop utilisation.

The event loop counts as busy while its thread runs or waits for a CPU, as reported by the kernel.
"""

import os
import platform
import sys
import time
from contextlib import suppress

from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.release import VERSION
from dynamo_ray.native import module
from dynamo_ray.process import runtime
from dynamo_ray.process.memory import PAGE


class ProcessMetrics:
    def __init__(self) -> None:
        self._started_at = _started_at()

    def metrics(self) -> dict[str, Rows]:
        """Return this process's metrics by name. Must be called from the event loop's thread."""
        ran_s, waited_s = runtime.thread_times_s()
        ray = getattr(sys.modules.get("ray"), "__version__", "")
        lane = "Python" if module() is None else "native"
        rows: dict[str, Rows] = {
            "dynamo_build_info": [[VERSION, platform.python_version(), ray, lane, 1]],
            "dynamo_loop_busy_seconds_total": [[round(ran_s + waited_s, 6)]],
            "dynamo_loop_starved_seconds_total": [[round(waited_s, 6)]],
            "process_cpu_seconds_total": [[round(time.process_time(), 6)]],
            "process_start_time_seconds": [[self._started_at]],
        }
        with suppress(OSError):  # not Linux
            rows["process_open_fds"] = [[len(os.listdir("/proc/self/fd")) - 1]]
            pages = _read("/proc/self/statm").split()
            rows["process_resident_memory_bytes"] = [[int(pages[1]) * PAGE]]
        return rows


def _started_at() -> float:
    with suppress(OSError, AttributeError):
        ticks = int(_read("/proc/self/stat").rpartition(b")")[2].split()[19])
        since_boot_s = time.clock_gettime(time.CLOCK_BOOTTIME)
        return round(time.time() - since_boot_s + ticks / os.sysconf("SC_CLK_TCK"), 2)
    return time.time()


def _read(path: str) -> bytes:
    with open(path, "rb", buffering=0) as rows:
        return rows.read()
