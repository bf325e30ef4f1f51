"""Determines how much memory and how many cores this process may use, respecting cgroups."""

import os
from contextlib import suppress

from dynamo_ray.core.node.memory_limit import SHARE, MemoryLimit
from dynamo_ray.process.memory import PAGE, cgroup_files, memory

ENVIRONMENT = "DYNAMO_RAY_NODE_MEMORY"
# `cores` counts a core only if the machine has this much memory for it. That is enough for one
# storage node and half a coordinator, which use a third of it while they hold no data.
BYTES_PER_CORE = 512 * 2**20


class MemoryBudget(MemoryLimit):
    """The memory limit of this process on this machine: `given`, or else the default."""

    def __init__(self, given: str = "") -> None:
        super().__init__(given or os.environ.get(ENVIRONMENT, "") or SHARE, memory(), resident())

    def set(self, text: str) -> None:
        """Change the limit to `text`. Raises ValueError if that is no valid size or percentage."""
        super().__init__(text, memory(), self.own)


def cores() -> int:
    """Return the number of CPU cores to plan for on this machine or container, at least one."""
    count = os.process_cpu_count() or 1
    for quota_file in cgroup_files("cpu", "cpu.max", "cpu.cfs_quota_us"):
        # Skip this cgroup if its quota is "max", which means no limit, or if a file is missing.
        with suppress(ValueError, OSError):
            quota, *period = quota_file.read_text().split()
            period = period or [quota_file.with_name("cpu.cfs_period_us").read_text()]
            if int(quota) > 0:
                count = min(count, int(quota) // int(period[0]))
    return max(1, min(count, (memory() or count * BYTES_PER_CORE) // BYTES_PER_CORE))


def resident() -> int:
    """Return the private memory of this process in bytes; 0 if the system does not report it."""
    try:
        # This function is called every second, so it avoids the overhead of pathlib.
        with open("/proc/self/statm", "rb", buffering=0) as file:
            pages = file.read().split()
    except OSError:
        return 0
    return (int(pages[1]) - int(pages[2])) * PAGE
