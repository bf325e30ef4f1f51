"""The unanswered mints of a client's puts without a context (rule no-late-mints).

A put that turns to another node leaves such a mint behind. Its node could still begin it, and would
replace later writes. So the mint expires with the client's window at the latest
(core/client/mint_windows.py), and the coordinator holds a successful answer until it has.
"""

from collections.abc import Sequence
from math import inf
from typing import NamedTuple

from dynamo_ray.core.lateness import ROUNDING_S


class _Mint(NamedTuple):
    rows: Sequence[int]
    expires_at: float


class OpenMints:
    """The mints of one request by their call numbers, and whether its answer `is_held` for them."""

    __slots__ = ("_mints", "is_held")

    def __init__(self) -> None:
        self._mints: dict[int, _Mint] = {}
        self.is_held = False

    def on_sent(self, call: int, rows: Sequence[int], expires_at: float) -> None:
        self._mints[call] = _Mint(rows, expires_at)

    def on_answered(self, call: int) -> float:
        """Forget a mint that its node will not begin any more. Return when it was to expire."""
        return self._mints.pop(call).expires_at if call in self._mints else -inf

    def hold_until(self, contexts: Sequence[bytes | None]) -> float:
        """Return when the mints of the successful puts, which have `contexts`, have expired."""
        mints = (one for one in self._mints.values() if any(contexts[row] for row in one.rows))
        return max((one.expires_at + ROUNDING_S for one in mints), default=-inf)
