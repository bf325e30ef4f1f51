"""Decides when a client retries a page request that nodes refused because their ring differs.

Members resolve such a conflict by exchanging views, but a client may not change a node's view. So
the client first fetches the refusing nodes' view and retries at once. If the epoch is still the
same, those nodes are out of date. The client then waits for gossip to update them, which takes
about a second, and eventually gives up (rule same-ring).
"""

from __future__ import annotations

PAUSE_S = 0.1
TRIES = 50


class StaleRingRetries:
    """Limits how often a request is retried with the same epoch. A new epoch resets the count."""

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
