"""Decides when a client retries a read after nodes refused its epoch (version of the ring).

The client fetches those nodes' view and retries at once. A second refusal of the same epoch means
that the nodes are out of date. The client then retries for about 5 s, while gossip updates them.
"""

PAUSE_S = 0.1
TRIES = 50


class StaleRingRetries:
    def __init__(self) -> None:
        self._epoch = b""
        self._refused = 0

    def pause_s(self, epoch: bytes) -> float | None:
        """Return the seconds to wait before retrying a read, or None to give up.

        Call this once each time that nodes reject the read because their ring version differs from
        the client's (`epoch`).
        """
        if epoch != self._epoch:
            self._epoch, self._refused = epoch, 0
        self._refused += 1
        if self._refused > TRIES:
            return None
        return PAUSE_S if self._refused > 1 else 0.0
