"""Decides when a client retries a read after nodes refused its epoch (version of the ring).

The client fetches those nodes' view and retries at once. If they refuse the same epoch again, their
own view is outdated, so it keeps retrying for about five seconds while gossip updates them.
"""

from __future__ import annotations

PAUSE_S = 0.1
TRIES = 50


class StaleRingRetries:
    def __init__(self) -> None:
        self._epoch = b""
        self._refused = 0

    def pause_s(self, epoch: bytes) -> float | None:
        """Return the retry delay in seconds after nodes refused a ring version; None to give up."""
        if epoch != self._epoch:
            self._epoch, self._refused = epoch, 0
        self._refused += 1
        if self._refused > TRIES:
            return None
        return PAUSE_S if self._refused > 1 else 0.0
