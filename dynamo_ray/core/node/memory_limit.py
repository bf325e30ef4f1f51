"""Turns the setting `node_memory` into a node's limit in bytes, and proposes a higher setting."""

import re
from collections.abc import Iterable, Mapping
from math import ceil
from typing import Any

from dynamo_ray.core.node.memory import HARD_LIMIT, WARN_RATIO
from dynamo_ray.core.settings import MIB, UNITS

# By default, all storage nodes on a machine together may use this share of its memory. The rest is
# left for Ray, its object store, applications, and a node that is starting.
SHARE = "50%"
OTHERS_BYTES = 2**30  # The memory that is reserved for Ray's own processes and the coordinators.
SIZE_PATTERN = re.compile(r"\s*([0-9]+(?:\.[0-9]+)?)\s*(%|[kmgt]i?|)b?\s*", re.IGNORECASE)
# A node's share of the machine leaves at least this much for data, on top of its empty process.
MIN_DATA_BYTES = 64 * 2**20
ROOM_RATIO = 0.95  # a remedy must bring a node below this share of its limit, or it hardly helps


class MemoryLimit:
    """A storage node's memory limit, parsed from a text such as "2GB" or "50%".

    A size is the limit of each node. A percentage refers to the machine's memory, and is divided
    equally among the nodes on the machine. Any other text raises ValueError.

    If the sizes of a machine's nodes add up to more than its memory, the nodes divide `_safe_bytes`
    among them instead. That is `max(memory / 2, (memory - OTHERS_BYTES) / HARD_LIMIT)`.

    own              the bytes that the node's process used before it loaded any data
    _per_node_bytes  the size that was given, or 0 if a percentage was given
    _machine_bytes   the memory of the machine or container, or 0 if it is unknown
    _shared_bytes    what the nodes divide among them: the percentage, or else `_safe_bytes`
    """

    def __init__(self, text: str, machine_bytes: int, own: int) -> None:
        match = SIZE_PATTERN.fullmatch(text)
        if match is None or not float(match[1]) or (match[2] == "%" and float(match[1]) > 100):
            raise ValueError(
                f"the memory limit {text!r} is not valid for a node; use a positive size or a"
                " percentage up to 100, like 2GB or 50%"
            )
        number, unit = float(match[1]), match[2].lower()
        self._per_node_bytes = 0 if unit == "%" else int(number * UNITS[unit])
        self._text, self._machine_bytes, self.own = text.strip(), machine_bytes, own
        # Restores and repairs may fill a node to HARD_LIMIT times its limit, so the safe total
        # leaves space for that. The peak during a restart is lower, and so is covered too.
        safe_mib = int((self._machine_bytes - OTHERS_BYTES) / HARD_LIMIT / MIB)
        self._safe_bytes = max(self._machine_bytes // 2, safe_mib * MIB)
        self._shared_bytes = (
            int(self._machine_bytes * number / 100) if unit == "%" else self._safe_bytes
        )

    def status(self) -> dict[str, Any]:
        """Return the fields of a node's `memory` status from which `limit_in` rebuilds this."""
        return {"setting": self._text, "machine": self._machine_bytes, "own": self.own}

    def bound(self, nodes: int) -> int:
        """Return the per-node limit in bytes if this machine runs `nodes` nodes; 0 if unknown."""
        if not self._machine_bytes or (self._per_node_bytes and not self.exceeds_machine(nodes)):
            return self._per_node_bytes
        share = max(self._shared_bytes // max(1, nodes), self.own + MIN_DATA_BYTES)
        return min(share, self._per_node_bytes or share)

    def has_place_for(self, more: int, nodes: int) -> bool:
        """Return whether `more` nodes beside the machine's `nodes` would bring further memory."""
        return self.bound(nodes + more) == self.bound(nodes) and not self.advice(nodes + more)

    def is_safe(self, nodes: int) -> bool:
        """Return whether the limits that `nodes` nodes get add up to at most the safe total."""
        return self.bound(nodes) * nodes <= self._safe_bytes

    def higher(self, nodes: int, used: int, others: Iterable[tuple[MemoryLimit, int]] = ()) -> str:
        """Return a higher setting that leaves room beyond `used`, or "" if none is safe here.

        It is also safe on the machines of `others`, each given as its limit and number of nodes.
        """
        if not (bound := self.bound(nodes)):
            return ""
        wanted = 2 * bound
        while used >= WARN_RATIO * wanted:
            wanted *= 2
        wanted = ceil(wanted / MIB) * MIB
        wanted = min(wanted, self._safe_bytes // nodes or wanted)
        for other, beside in others:
            share = other._safe_bytes * self._machine_bytes // other._machine_bytes // nodes
            wanted = min(wanted, other._safe_bytes // beside if self._per_node_bytes else share)
        text = f"{max(1, wanted // MIB)}MiB"
        if not self._per_node_bytes:  # a share also suits the machines of other sizes
            text = f"{max(1, 100 * wanted * nodes // self._machine_bytes)}%"
        raised = MemoryLimit(text, self._machine_bytes, self.own).bound(nodes)
        return text if max(used, bound) < ROOM_RATIO * raised else ""

    def advice(self, nodes: int) -> list[str]:
        """Return a warning if the limits of `nodes` nodes add up to more than is safe here.

        The nodes then either get a lower limit, or may run out of memory in a restart or repair.
        """
        wanted = self._per_node_bytes * max(1, nodes) or self._shared_bytes
        if not 0 < self._safe_bytes < wanted:
            return []
        each = f" for each of {nodes} nodes" if nodes > 1 and self._per_node_bytes else ""
        consequence = "a full node may run out of memory in a restart or repair"
        if self.exceeds_machine(nodes):
            consequence = "a lower limit applies"
        return [
            f"node_memory is {self._text}{each}, but the machine or container has only"
            f" {self._machine_bytes // MIB:,} MiB, so {consequence}; choose at most"
            f" {self._safe_bytes // max(1, nodes) // MIB}MiB with"
            " `dynamo-ray settings node_memory=SIZE`"
        ]

    def exceeds_machine(self, nodes: int) -> bool:
        """Return whether `nodes` nodes of the given size need more memory than the machine has."""
        return 0 < self._machine_bytes < self._per_node_bytes * max(1, nodes)


def limit_in(memory: Mapping[str, Any], text: str = "") -> MemoryLimit:
    """Return the limit of the node with this `memory` status, or the one that `text` would set."""
    setting = text or memory.get("setting") or str(memory.get("bound") or SHARE)
    return MemoryLimit(setting, memory.get("machine", 0), memory.get("own", 0))
