"""Counts a node's keys for `usage`, a slice at a time (core/usage.py)."""

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from typing import Any

from dynamo_ray.core.exact.ballots import content_in
from dynamo_ray.core.exact.content import lifetime_of
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.node.census import is_live_content
from dynamo_ray.core.node.exact_pages import has_all_votes
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.pace import SLICE_KEYS
from dynamo_ray.core.usage import TOP_KEYS, Tally, prefix_finder
from dynamo_ray.core.versions.duplicate_puts import visible_state
from dynamo_ray.core.versions.version import (
    KIND_AT,
    NEVER,
    SIMPLE_EXPIRY,
    SIMPLE_HEAD,
    Kind,
    decode,
)

Contents = tuple[int, bool]  # the number of a key's values, and whether one has no lifetime


class UsageCount:
    """The count of the ordinary keys with `prefix`, and the exact keys with one of `starts`.

    `counted` lists the finished partitions, and `lacking` those of which this node has no whole
    copy. `behind` lists those, counted or not, in which it may have `missed` writes.
    """

    def __init__(
        self,
        node: Node,
        prefix: bytes,
        starts: Sequence[bytes],
        wall_ms: int,
        missed: Container[int],
    ) -> None:
        self.counted: list[int] = []
        self.lacking: list[int] = []
        self.behind: list[int] = []
        self._node, self._wall_ms, self._missed = node, wall_ms, missed
        self._now = wall_ms.to_bytes(8, "big")
        self._finders = prefix_finder([prefix]), prefix_finder(starts)
        self._tallies = Tally(), Tally()

    def fields(self) -> list[Any]:
        return [self.counted, self.lacking, *(one.fields() for one in self._tallies), self.behind]

    def slices(self, partition: int, even_if_behind: bool) -> Iterator[None]:
        """Count a partition, and yield after each slice. Keys may change in between."""
        node = self._node
        if not self._has_whole_copy(partition):
            self.lacking.append(partition)
            return
        if partition in self._missed:
            self.behind.append(partition)
            if not even_if_behind:
                return
        yield from self._count(node.replica.maps[partition], False, self._of_state)
        if node.exact is not None:
            yield from self._count(node.exact.registers.maps[partition], True, self._of_exact)
        self.counted.append(partition)

    def _has_whole_copy(self, partition: int) -> bool:
        replica, exact = self._node.replica, self._node.exact
        if partition not in replica.owned or partition in replica.in_doubt:
            return False
        return exact is None or has_all_votes(exact, partition)

    def _count(
        self, held: Mapping[bytes, bytes], is_exact: bool, contents: Callable[[bytes], Contents]
    ) -> Iterator[None]:
        keys, tally = list(held), self._tallies[is_exact]
        for at in range(0, len(keys), SLICE_KEYS):
            sums: dict[bytes, list[int]] = {}
            dead, largest, siblings = [0, 0], [], []
            least = tally.largest[-1][0] if len(tally.largest) == TOP_KEYS else 0
            for found in filter(None, map(self._finders[is_exact], keys[at : at + SLICE_KEYS])):
                key = found.string
                if (state := held.get(key)) is None or (is_exact and key == META_KEY):
                    continue
                size, (values, lasts) = len(key) + len(state), contents(state)
                row = (sums.get(found[0]) or sums.setdefault(found[0], [0] * 3)) if values else dead
                row[0] += size
                row[1] += 1
                if lasts:
                    row[2] += size
                if values and size > least:
                    largest.append((size, key))
                if values > 1:
                    siblings.append((values, key))
            live = [*map(sum, zip([0] * 3, *sums.values(), strict=True))]
            tally.add((sums.items(), 0, live, dead, largest, siblings))
            if len(keys) > 1:  # a partition without exact keys still has its META_KEY
                yield

    def _of_state(self, state: bytes) -> Contents:
        if state.startswith(SIMPLE_HEAD):
            if state[KIND_AT]:
                return 0, False
            expiry = state[SIMPLE_EXPIRY]
            return (1, True) if expiry == NEVER else (expiry > self._now, False)
        versions = decode(visible_state(state, self._wall_ms)).versions
        values = [one for one in versions if one.kind == Kind.VALUE]
        return len({one.put_id for one in values}), any(not one.expiry_ms for one in values)

    def _of_exact(self, register: bytes) -> Contents:
        content = content_in(register)
        is_live = is_live_content(content, self._wall_ms)
        return is_live, is_live and not lifetime_of(content)[0]
