"""The sums behind `usage`: keys and bytes by prefix, and the keys that stand out.

One owner counts each partition (core/node/usage.py), and the client adds up their tallies.
"""

import re
from collections.abc import Callable, Container, Sequence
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
        self.live, self.dead = (
            [*map(add, self.live, live, strict=False)],
            [*map(add, self.dead, dead, strict=False)],
        )
        self.largest = nlargest(TOP_KEYS, [*self.largest, *map(tuple, largest)])
        self.siblings = nlargest(TOP_KEYS, [*self.siblings, *map(tuple, siblings)])


class ClusterCount:
    """A client's count of all partitions: which owner to ask for each, and the sums so far.

    An owner that may have missed writes counts a partition only if no other one can.
    `counted_behind` is the number of such partitions.
    """

    def __init__(self, owners: Sequence[Sequence[str]]) -> None:
        """`owners` has the names of each partition's owners."""
        self.partitions = len(owners)
        self.tallies = Tally(), Tally()  # of ordinary and of exact keys
        self.counted_behind = 0
        # The owners that may still count each partition that is left.
        self._owners = {at: list(names) for at, names in enumerate(owners)}
        self._behind = {name: set[int]() for names in owners for name in names}

    @property
    def counted(self) -> int:
        return self.partitions - len(self._owners)

    def behind_at(self, name: str) -> list[int]:
        """Return the partitions that are left, and in which this node has said it is behind."""
        return sorted(self._behind[name] & self._owners.keys())

    def shares(self, failed: Container[str]) -> dict[str, list[int]]:
        """Give each partition that is left to the best of its owners that has the fewest so far."""
        shares: dict[str, list[int]] = {}
        for at, names in self._owners.items():
            if able := [name for name in names if name not in failed]:
                best = [name for name in able if at not in self._behind[name]] or able
                name = min(best, key=lambda one: len(shares.get(one, ())))
                shares.setdefault(name, []).append(at)
        return shares

    def add(self, name: str, fields: Sequence[Any]) -> None:
        """Add the `fields` of the count that the node `name` has sent."""
        counted, lacking, ordinary, exact, behind = fields
        for tally, found in zip(self.tallies, (ordinary, exact), strict=True):
            tally.add(found)
        self._behind[name].update(behind)
        self.counted_behind += len(set(behind).intersection(counted))
        for partition in counted:
            del self._owners[partition]
        for partition in lacking:
            self._owners[partition].remove(name)
