"""Sums amounts by name in bounded memory, by forgetting the lightest names."""

from collections.abc import Hashable, Sequence
from operator import add

MOST_NAMES = 1000


class Heaviest[K: Hashable]:
    """Rows of sums, of which the first is a name's weight. At most 2 × `most` rows are kept.

    `error` is the most weight that a name can have lost by being forgotten; 0 if all are exact.
    """

    def __init__(self, most: int = MOST_NAMES) -> None:
        self.error = 0
        self._most = most
        self._rows: dict[K, Sequence[int]] = {}

    def add(self, name: K, amounts: Sequence[int]) -> None:
        before = self._rows.get(name)
        self._rows[name] = amounts if before is None else [*map(add, before, amounts, strict=False)]
        if len(self._rows) > 2 * self._most:
            self.rows()

    def rows(self) -> list[tuple[K, Sequence[int]]]:
        """Return up to `most` names with their sums, the heaviest first, and forget the others."""
        rows = sorted(self._rows.items(), key=lambda row: -row[1][0])
        if len(rows) > self._most:
            self.error += rows[self._most][1][0]
            del rows[self._most :]
            self._rows = dict(rows)
        return rows
