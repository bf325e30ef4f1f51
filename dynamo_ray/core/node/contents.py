"""Gives a server a node's data, to write snapshots and to return freed memory."""

from typing import Any

from dynamo_ray.core.node.node import Node
from dynamo_ray.core.node.space import snapshot_bytes


class Contents:
    """The live data of a node. A reader changes no key, and pauses according to `idle_time`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.maps = node.replica.maps
        self.hints = node.replica.hints
        self.idle_time = node.background.idle_time

    def snapshot_bytes(self) -> int:
        """Estimate the size of a snapshot of the ordinary keys."""
        return snapshot_bytes(self.maps, self._node.replica.queue.held)

    def tables(self) -> list[Any]:
        """Return all tables that may hold memory of the C code."""
        exact = self._node.exact
        of_exact = [] if exact is None else [*exact.registers.maps, exact.acceptor.timers]
        return [*self.maps, *self._node.replica.puts.generations, *of_exact]
