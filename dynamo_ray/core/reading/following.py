"""Decides when a client retries a read of a partition after nodes refused its epoch.

Either the client's view or the nodes' view is out of date. The client first fetches the view of
those nodes and retries at once. If they refuse the same epoch again, it is their view that is out
of date. A client may not change a node's view, so it retries at intervals until gossip has updated
the nodes, and gives up after about five seconds (rule same-ring).
"""

from __future__ import annotations

PAUSE_S = 0.1
TRIES = 50


class StaleRingRetries:
    def __init__(self) -> None:
        self._epoch = b""
        self._refused = 0

    def pause_s(self, epoch: bytes) -> float | None:
        """Count a refusal of `epoch`. Return the seconds until a retry, or None to give up."""
        if epoch != self._epoch:
            self._epoch, self._refused = epoch, 0
        self._refused += 1
        if self._refused > TRIES:
            return None
        return PAUSE_S if self._refused > 1 else 0.0
