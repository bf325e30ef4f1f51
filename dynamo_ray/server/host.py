"""Determines how much memory and how many cores this process may use, respecting cgroups."""

from __future__ import annotations

import os
import re
from contextlib import suppress

from dynamo_ray.core.node.memory import HARD_LIMIT
from dynamo_ray.core.settings import MIB, UNITS
from dynamo_ray.process.memory import PAGE, cgroup_files, memory

ENVIRONMENT = "DYNAMO_RAY_NODE_MEMORY"
# Default share of the machine's memory for all its storage nodes together. The rest is left for
# Ray, its object store, applications, and a node that is starting.
SHARE = "50%"
OTHERS_BYTES = 2**30  # Ray's own processes and the coordinators
SIZE_PATTERN = re.compile(r"\s*([0-9]+(?:\.[0-9]+)?)\s*(%|[kmgt]i?|)b?\s*", re.IGNORECASE)
# The minimum memory for a node's data, on top of the memory of an empty process.
MIN_DATA_BYTES = 64 * 2**20
# Memory needed per core: enough for one storage node and half a coordinator, which use a third of
# it when they are empty.
BYTES_PER_CORE = 512 * 2**20


class MemoryBudget:
    """A storage node's memory limit, parsed from a text such as "2GB" or "50%".

    A percentage refers to the machine's memory, and is shared by all nodes on the machine. A
    size that those nodes cannot all have gives way to the most that is safe.
    """

    def __init__(self, given: str = "") -> None:
        self.set(given or os.environ.get(ENVIRONMENT, "") or SHARE)
        self.own = resident()
        """The memory that this process used before it loaded any data, in bytes."""

    def set(self, text: str) -> None:
        found = SIZE_PATTERN.fullmatch(text)
        if found is None or not float(found[1]) or (found[2] == "%" and float(found[1]) > 100):
            raise ValueError(
                f"the memory limit {text!r} is not valid for a node; use a positive size or a"
                " percentage up to 100, like 2GB or 50%"
            )
        number, unit = float(found[1]), found[2].lower()
        self._bytes = 0 if unit == "%" else int(number * UNITS[unit])
        self._text, self._total = text.strip(), memory()
        # Restores and repairs fill a node up to its hard limit. A restart needs less than that.
        safe_mib = int((self._total - OTHERS_BYTES) / HARD_LIMIT / MIB)
        self._safe = max(self._total // 2, safe_mib * MIB)
        self._share = int(self._total * number / 100) if unit == "%" else self._safe

    def bound(self, nodes: int) -> int:
        """Return the per-node limit in bytes if this machine runs `nodes` nodes; 0 if unknown."""
        if not self._total or (self._bytes and not self._is_beyond(nodes)):
            return self._bytes
        share = max(self._share // max(1, nodes), self.own + MIN_DATA_BYTES)
        return min(share, self._bytes or share)

    def advice(self, nodes: int) -> list[str]:
        """Warn if `nodes` nodes could not all reach the limit, or then not be repaired."""
        wanted = self._bytes * max(1, nodes) or self._share
        if not 0 < self._safe < wanted:
            return []
        each = f" for each of {nodes} nodes" if nodes > 1 and self._bytes else ""
        result = "a full node may run out of memory in a restart or repair"
        if self._is_beyond(nodes):
            result = "a lower limit applies"
        return [
            f"node_memory is {self._text}{each}, but the machine or container has only"
            f" {self._total // MIB:,} MiB, so {result}; choose at most"
            f" {self._safe // max(1, nodes) // MIB}MiB with `dynamo-ray settings node_memory=SIZE`"
        ]

    def _is_beyond(self, nodes: int) -> bool:
        return 0 < self._total < self._bytes * max(1, nodes)


def cores() -> int:
    """Return the number of CPU cores to plan for on this machine or container, at least one."""
    try:
        found = len(os.sched_getaffinity(0))
    except AttributeError:  # not on macOS
        found = os.cpu_count() or 1
    for limit in cgroup_files("cpu", "cpu.max", "cpu.cfs_quota_us"):
        with suppress(ValueError, OSError):  # "max", or no such file
            quota, *period = limit.read_text().split()
            period = period or [limit.with_name("cpu.cfs_period_us").read_text()]
            if int(quota) > 0:
                found = min(found, int(quota) // int(period[0]))
    return max(1, min(found, (memory() or found * BYTES_PER_CORE) // BYTES_PER_CORE))


def resident() -> int:
    """Return the private memory of this process in bytes; 0 if the system does not report it."""
    try:
        # Called every second, so avoid the overhead of pathlib.
        with open("/proc/self/statm", "rb", buffering=0) as file:
            pages = file.read().split()
    except OSError:
        return 0
    return (int(pages[1]) - int(pages[2])) * PAGE
