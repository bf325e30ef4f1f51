"""Chooses the node that mints a put (assigns its version), and the next ones if that fails."""

from itertools import islice

from dynamo_ray.core.coordination.routing import Route, minters


class MintAttempts:
    """The nodes that a put asks to mint, in the order of `minters`.

    `next` adds a node to `in_progress`, and `on_end` removes it. A late node stays there, so a
    hedged put has several. A node may *drop* a mint that it cannot begin before it is late, so that
    the hedge makes no duplicate.
    """

    __slots__ = ("_dropped", "_late", "_minters", "_route", "_upcoming", "in_progress")

    def __init__(self, route: Route, strict: bool, slow: frozenset[bytes]) -> None:
        self._route = route
        self._minters = minters(route, strict, slow)
        self._upcoming: list[bytes] = []  # nodes that come before the rest of `_minters`
        self._late: frozenset[bytes] = frozenset()
        self._dropped: frozenset[bytes] = frozenset()
        self.in_progress: tuple[bytes, ...] = ()

    @property
    def is_stuck(self) -> bool:
        """Whether no timely reply can come: all mints in progress are late, or there is none."""
        return all(node in self._late for node in self.in_progress)

    @property
    def has_next_owner(self) -> bool:
        node = self._peek()
        return node in self._route.owners and node not in self._route.suspected

    def may_drop(self, node: bytes) -> bool:
        return node not in self._dropped and self.has_next_owner

    def may_drop_if_overdue(self, node: bytes) -> bool:
        """Return whether another healthy node, owner or stand-in, would mint in place of `node`."""
        following = self._peek()
        has_next = following is not None and following not in self._route.suspected
        return has_next and node not in self._dropped

    def on_dropped(self, node: bytes) -> bool:
        """Record that `node` has dropped the put as late. Return whether to ask it once more.

        The node is answering again, and a version from another one would enlarge the key's clock.
        """
        is_repeated = self.may_drop_if_overdue(node) and self.in_progress == (node,)
        self._dropped |= {node}
        return is_repeated

    def next(self) -> bytes | None:
        if self._peek() is None:
            return None
        self.in_progress += (self._upcoming.pop(0),)
        return self.in_progress[-1]

    def _peek(self) -> bytes | None:
        if not self._upcoming:
            self._upcoming += islice(self._minters, 1)
        return self._upcoming[0] if self._upcoming else None

    def on_end(self, node: bytes) -> bool:
        """Stop waiting for `node`. Return whether its mint was in progress."""
        was = node in self.in_progress
        self.in_progress = tuple(other for other in self.in_progress if other != node)
        return was

    def requeue(self, node: bytes) -> None:
        """Make `node` the next to be asked to assign a put's version, as no request reached it."""
        if self.on_end(node):
            self._upcoming.insert(0, node)

    def on_late(self, node: bytes) -> bool:
        """Record that `node` is slow to answer the put. Return whether to try another owner."""
        if node not in self.in_progress:
            return False
        self._late |= {node}
        return self.is_stuck and self.has_next_owner
