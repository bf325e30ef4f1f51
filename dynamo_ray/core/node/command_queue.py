"""The queue in which bulk work gives way to small requests.

A node takes one step at a time: it serves a slice of the work, or sorts some keys for it. Requests
wait before they are validated, so their epochs and deadlines are checked when they take effect.

A node has two of these queues. That of backups, restores, scans and `verify` pauses after a step,
so that they get only the time that clients leave (core/pace.py). That of the members' batches,
pages and blocks does not: a client waits for them, or their sender has paced them.
"""

from collections import deque

from dynamo_ray.core.node.node import Node
from dynamo_ray.core.pace import IdleTime, pause_after
from dynamo_ray.core.replica.key_index import KeyIndex

MAX_WAITING = 64
MAX_DELAY_S = 0.5  # far below the time after which a command takes a node for dead
MAX_SORTING_S = 2.0  # likewise; sorting the rest at once is several times as fast as in steps


class CommandQueue[T]:
    def __init__(self, index: KeyIndex, idle_time: IdleTime) -> None:
        self._index, self._idle_time = index, idle_time
        self._waiting: deque[tuple[T, int | None, float]] = deque()

    @classmethod
    def of(cls, node: Node) -> CommandQueue[T]:
        return cls(node.replica.key_index, node.background.idle_time)

    @classmethod
    def without_pauses(cls, node: Node) -> CommandQueue[T]:
        return cls(node.replica.key_index, IdleTime())

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, request: T, to_sort: int | None, now_s: float) -> T | None:
        """Queue a request. If the queue is full, return its oldest one, to be served at once."""
        self._waiting.append((request, to_sort, now_s))
        return self._waiting.popleft()[0] if len(self) > MAX_WAITING else None

    def step(self, now_s: float) -> T | None:
        """Return the next request to serve, or None if this step has sorted keys for it."""
        _, to_sort, added_s = self._waiting[0]
        has_time = now_s - added_s < MAX_SORTING_S
        if to_sort is not None and has_time and self._index.sort_step(to_sort):
            return None
        return self._waiting.popleft()[0]

    def pause_s(self, began_s: float, now_s: float) -> float:
        """Return how long to pause after a step that began at `began_s`."""
        waited_s = now_s - self._waiting[0][2] if self._waiting else 0.0
        wanted_s = pause_after(now_s - began_s, self._idle_time.lesser_share)
        return max(0.0, min(wanted_s, MAX_DELAY_S - waited_s))
