"""Generates the ids by which owners recognise retried operations on linearizable keys.

An id has 16 bytes: a timestamp (u64, ms since 1970), the client id (5 bytes) and a counter (u24).

Owners refuse an id whose timestamp is too old to be checked for duplicates, or more than a day in
the future. Each reply therefore contains a timestamp, which a client with a wrong system clock uses
to correct the timestamps of its next ids.
"""

from __future__ import annotations

from collections.abc import Iterable

ID_BYTES = 16
CLIENT_BYTES = 5
COUNTER_RANGE = 1 << 24
SET_BACK_MS = 1000


class IdGenerator:
    """Generates one client's operation ids, and tracks which operations are unfinished."""

    def __init__(self, client: bytes) -> None:
        assert len(client) == CLIENT_BYTES
        self.client = client
        self._number = 0
        self._ahead_ms = 0
        self._latest_ms = 0
        self._open: dict[int, int] = {}  # start time -> number of unfinished operations

    def begin(self, wall_ms: int, count: int) -> list[bytes]:
        """Return `count` new operation ids. Call `self.end(ids)` when the operations finish."""
        self._latest_ms = latest_ms = max(self._latest_ms, wall_ms + self._ahead_ms)
        if count:
            self._open[latest_ms] = self._open.get(latest_ms, 0) + count
        first, self._number = self._number, self._number + count
        head = latest_ms.to_bytes(8, "big") + self.client
        return [head + (n % COUNTER_RANGE).to_bytes(3, "big") for n in range(first, first + count)]

    def has_made(self, id_: bytes) -> bool:
        return id_.startswith(self.client, 8)

    def end(self, ids: Iterable[bytes]) -> None:
        for id_ in ids:
            began_ms = int.from_bytes(id_[:8], "big")
            self._open[began_ms] -= 1
            if not self._open[began_ms]:
                del self._open[began_ms]

    @property
    def settled_ms(self) -> int:
        """The timestamp in ms of the oldest unfinished operation, or else the latest timestamp."""
        return min(self._open, default=self._latest_ms)

    def learn(self, cluster_ms: int, wall_ms: int, is_refused: bool = False) -> None:
        """Adjust the timestamps of future operation ids to the cluster's time, `cluster_ms`.

        `wall_ms` is the client's own wall time. Timestamps only move forward, unless the cluster
        has refused an id because of its timestamp (`is_refused`).
        """
        if cluster_ms > self._latest_ms:
            self._ahead_ms = max(self._ahead_ms, cluster_ms + 1 - wall_ms)
        elif is_refused and 0 < cluster_ms < self._latest_ms - SET_BACK_MS:
            self._ahead_ms, self._latest_ms = cluster_ms - wall_ms, cluster_ms
