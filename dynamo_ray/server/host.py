"""Determines how much memory and how many cores this process may use, respecting cgroups."""

import os
import re
from contextlib import suppress

from dynamo_ray.core.node.memory import HARD_LIMIT
from dynamo_ray.core.settings import MIB, UNITS
from dynamo_ray.process.memory import PAGE, cgroup_files, memory

ENVIRONMENT = "DYNAMO_RAY_NODE_MEMORY"
# By default, all storage nodes on a machine together may use this share of its memory. The rest is
# left for Ray, its object store, applications, and a node that is starting.
SHARE = "50%"
OTHERS_BYTES = 2**30  # The memory that is reserved for Ray's own processes and the coordinators.
SIZE_PATTERN = re.compile(r"\s*([0-9]+(?:\.[0-9]+)?)\s*(%|[kmgt]i?|)b?\s*", re.IGNORECASE)
# A node's share of the machine leaves at least this much for data, on top of its empty process.
MIN_DATA_BYTES = 64 * 2**20
# `cores` counts a core only if the machine has this much memory for it. That is enough for one
# storage node and half a coordinator, which use a third of it while they hold no data.
BYTES_PER_CORE = 512 * 2**20


class MemoryBudget:
    """A storage node's memory limit, parsed from a text such as "2GB" or "50%".

    A size is the limit of each node. A percentage refers to the machine's memory, and is divided
    equally among the nodes on the machine.

    If the sizes of a machine's nodes add up to more than its memory, the nodes divide `_safe_bytes`
    among them instead. That is `max(memory / 2, (memory - OTHERS_BYTES) / HARD_LIMIT)`.

    own              the bytes that this process used before it loaded any data
    _per_node_bytes  the size that was given, or 0 if a percentage was given
    _machine_bytes   the memory of the machine or container, or 0 if it is unknown
    _shared_bytes    what the nodes divide among them: the percentage, or else `_safe_bytes`
    """

    def __init__(self, given: str = "") -> None:
        self.set(given or os.environ.get(ENVIRONMENT, "") or SHARE)
        self.own = resident()

    def set(self, text: str) -> None:
        """Change the limit to `text`. Raises ValueError if that is no valid size or percentage."""
        match = SIZE_PATTERN.fullmatch(text)
        if match is None or not float(match[1]) or (match[2] == "%" and float(match[1]) > 100):
            raise ValueError(
                f"the memory limit {text!r} is not valid for a node; use a positive size or a"
                " percentage up to 100, like 2GB or 50%"
            )
        number, unit = float(match[1]), match[2].lower()
        self._per_node_bytes = 0 if unit == "%" else int(number * UNITS[unit])
        self._text, self._machine_bytes = text.strip(), memory()
        # Restores and repairs may fill a node to HARD_LIMIT times its limit, so the safe total
        # leaves space for that. The peak during a restart is lower, and so is covered too.
        safe_mib = int((self._machine_bytes - OTHERS_BYTES) / HARD_LIMIT / MIB)
        self._safe_bytes = max(self._machine_bytes // 2, safe_mib * MIB)
        self._shared_bytes = (
            int(self._machine_bytes * number / 100) if unit == "%" else self._safe_bytes
        )

    def bound(self, nodes: int) -> int:
        """Return the per-node limit in bytes if this machine runs `nodes` nodes; 0 if unknown."""
        if not self._machine_bytes or (self._per_node_bytes and not self._exceeds_machine(nodes)):
            return self._per_node_bytes
        share = max(self._shared_bytes // max(1, nodes), self.own + MIN_DATA_BYTES)
        return min(share, self._per_node_bytes or share)

    def advice(self, nodes: int) -> list[str]:
        """Return a warning if the limits of `nodes` nodes add up to more than is safe here.

        The nodes then either get a lower limit, or may run out of memory in a restart or repair.
        """
        wanted = self._per_node_bytes * max(1, nodes) or self._shared_bytes
        if not 0 < self._safe_bytes < wanted:
            return []
        each = f" for each of {nodes} nodes" if nodes > 1 and self._per_node_bytes else ""
        consequence = "a full node may run out of memory in a restart or repair"
        if self._exceeds_machine(nodes):
            consequence = "a lower limit applies"
        return [
            f"node_memory is {self._text}{each}, but the machine or container has only"
            f" {self._machine_bytes // MIB:,} MiB, so {consequence}; choose at most"
            f" {self._safe_bytes // max(1, nodes) // MIB}MiB with"
            " `dynamo-ray settings node_memory=SIZE`"
        ]

    def _exceeds_machine(self, nodes: int) -> bool:
        """Return whether `nodes` nodes of the given size need more memory than the machine has."""
        return 0 < self._machine_bytes < self._per_node_bytes * max(1, nodes)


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
