"""Decides when a client whose token is refused tells its callers so."""

from math import inf

LOOKUP_S = 20.0  # longer than the pause between two lookups in Ray (cluster/connecting.py)


def is_refused(refusing: int, failed: int) -> bool:
    """Return whether a token is invalid, if so many of the addresses that failed refuse it."""
    # One refusal in an outage proves nothing: that address may now belong to another cluster.
    return refusing >= 2 or 0 < refusing == failed


class TokenRefusal:
    """Since when a client's token is refused, and when its last finished lookups began."""

    def __init__(self) -> None:
        self._since_s = inf
        self._looked_s: dict[str, float] = {}

    def on_check(self, is_refused: bool, now_s: float) -> None:
        self._since_s = min(self._since_s, now_s) if is_refused else inf

    def on_looked_up(self, what: str, began_s: float) -> None:
        self._looked_s[what] = began_s

    def is_final(self, lookups: list[str]) -> bool:
        """Return whether each of the `lookups` that could bring a new token has had its chance."""
        return all(self._looked_s.get(one, -inf) > self._since_s + LOOKUP_S for one in lookups)
