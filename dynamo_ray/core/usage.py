"""The sums behind `usage`: keys and bytes by prefix, and the keys that stand out.

One owner counts each partition (core/node/usage.py), and the client adds up their tallies.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from heapq import nlargest
from operator import add
from typing import Any

from dynamo_ray.core.heaviest import Heaviest

TOP_KEYS = 10
# The next part of a key ends with a usual separator, or else with a rarer one, or before a number.
_NEXT_PART = rb"(?:[^:/]{0,64}[:/]|[^|#._ -]{0,64}[|#._ -]|\D{1,64}(?=\d)|)"


def prefix_finder(starts: Sequence[bytes]) -> Callable[[bytes], re.Match[bytes] | None]:
    """Return a function that matches the longest of `starts` in a key, and the key's next part."""
    choices = b"|".join(map(re.escape, sorted(starts, key=len, reverse=True)))
    return re.compile(b"(?:%b)%b" % (choices, _NEXT_PART), re.DOTALL).match


class Tally:
    """The sums of one kind of keys in some partitions. Bytes are those of one copy.

    - `prefixes`, and their sum `live`: (bytes, keys, bytes without a lifetime) of keys with a value
    - `dead`: (bytes, keys) of those that are deleted or expired
    - `largest`, `siblings`: (bytes or number of values, key) of the TOP_KEYS highest
    """

    def __init__(self) -> None:
        self.prefixes = Heaviest[bytes]()
        self.live, self.dead = [0, 0, 0], [0, 0]
        self.largest: list[tuple[int, bytes]] = []
        self.siblings: list[tuple[int, bytes]] = []

    def fields(self) -> list[Any]:
        rows = self.prefixes.rows()
        return [rows, self.prefixes.error, self.live, self.dead, self.largest, self.siblings]

    def add(self, fields: Sequence[Any]) -> None:
        """Add the `fields` of a tally of other keys."""
        rows, error, live, dead, largest, siblings = fields
        for prefix, amounts in rows:
            self.prefixes.add(prefix, amounts)
        self.prefixes.error += error
        self.live, self.dead = [*map(add, self.live, live)], [*map(add, self.dead, dead)]
        self.largest = nlargest(TOP_KEYS, [*self.largest, *map(tuple, largest)])
        self.siblings = nlargest(TOP_KEYS, [*self.siblings, *map(tuple, siblings)])
