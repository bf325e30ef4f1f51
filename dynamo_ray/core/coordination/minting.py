"""Chooses the nodes that are to mint a put."""

from __future__ import annotations

from dynamo_ray.core.coordination.routing import Route, minters


class MintAttempts:
    __slots__ = ("_candidates", "_late", "_route", "_tried", "in_progress")

    def __init__(self, route: Route, strict: bool, slow: frozenset[bytes]) -> None:
        self._route = route
        self._candidates = minters(route, strict, slow)
        self._tried = 0
        self._late: frozenset[bytes] = frozenset()
        self.in_progress: tuple[bytes, ...] = ()

    @property
    def is_stuck(self) -> bool:
        return all(node in self._late for node in self.in_progress)

    @property
    def has_next_owner(self) -> bool:
        if self._tried == len(self._candidates):
            return False
        node = self._candidates[self._tried]
        return node in self._route.owners and node not in self._route.suspected

    def next(self) -> bytes | None:
        if self._tried == len(self._candidates):
            return None
        node = self._candidates[self._tried]
        self._tried += 1
        self.in_progress += (node,)
        return node

    def on_end(self, node: bytes) -> bool:
        was = node in self.in_progress
        self.in_progress = tuple(one for one in self.in_progress if one != node)
        return was

    def requeue(self, node: bytes) -> None:
        """Try `node` again for the next mint, because its mint request was never sent."""
        if self.on_end(node):
            self._candidates = (node, *self._candidates[self._tried :])
            self._tried = 0

    def on_late(self, node: bytes) -> bool:
        """Record that `node` is slow to mint. Return True if another owner should be tried."""
        if node not in self.in_progress:
            return False
        self._late |= {node}
        return self.is_stuck and self.has_next_owner
