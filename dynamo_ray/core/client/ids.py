"""Generates the ids of operations on exact keys.

An id has 16 bytes: the time (u64, ms since 1970), the client id (5 bytes) and a counter (u24).

Owners remember only recent ids and refuse older ones, which could be duplicates. A client with a
slow system clock would always be refused, so replies contain the oldest acceptable time and the
client advances to it (a hybrid logical clock). Ids far in the future are refused, too, and that
client sets its time back. Otherwise all other clients would have to follow it.
"""

from __future__ import annotations

ID_BYTES = 16
CLIENT_BYTES = 5
NUMBERS = 1 << 24
SET_BACK_MS = 1000


class IdClock:
    """Generates one client's operation ids from a hybrid logical clock."""

    def __init__(self, client: bytes) -> None:
        assert len(client) == CLIENT_BYTES
        self._client = client
        self._number = 0
        self._ahead_ms = 0
        self._latest_ms = 0
        self._open: dict[int, int] = {}  # start time -> number of unfinished operations

    def begin(self, wall_ms: int, count: int) -> list[bytes]:
        """Return `count` new operation ids. Pass them to `end` when the operations finish."""
        self._latest_ms = latest_ms = max(self._latest_ms, wall_ms + self._ahead_ms)
        if count:
            self._open[latest_ms] = self._open.get(latest_ms, 0) + count
        first, self._number = self._number, self._number + count
        head = latest_ms.to_bytes(8, "big") + self._client
        return [head + (n % NUMBERS).to_bytes(3, "big") for n in range(first, first + count)]

    def end(self, ids: list[bytes]) -> None:
        for id_ in ids:
            began_ms = int.from_bytes(id_[:8], "big")
            self._open[began_ms] -= 1
            if not self._open[began_ms]:
                del self._open[began_ms]

    @property
    def settled_ms(self) -> int:
        return min(self._open, default=self._latest_ms)

    def learn(self, met_ms: int, wall_ms: int, is_refused: bool = False) -> None:
        """Advance the time in future ids beyond `met_ms`, a time from the cluster's reply.

        `is_refused` means that owners rejected ids because of their time. Then the time is set back
        to `met_ms` if it is far ahead.
        """
        if met_ms > self._latest_ms:
            self._ahead_ms = max(self._ahead_ms, met_ms + 1 - wall_ms)
        elif is_refused and 0 < met_ms < self._latest_ms - SET_BACK_MS:
            self._ahead_ms, self._latest_ms = met_ms - wall_ms, met_ms
