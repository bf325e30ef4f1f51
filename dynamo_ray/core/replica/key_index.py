"""A sorted index of a node's keys, for range requests and partition scans.

The index has one sorted list per partition, and a range request merges these lists. They are built
on first use, a few at a time to avoid blocking the event loop. Later writes keep them up to date.
"""

# Keys are inserted even while a query is being paged. Otherwise the query could miss a key that a
# stand-in hands to its owner between two pages. With the C extension, each partition's table keeps
# its own index (native/table/order.h), and inserts new keys only at the next range request.

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from heapq import merge
from itertools import islice, takewhile
from typing import Any, cast

from dynamo_ray.core.messages.ranges import has_value, strip_values
from dynamo_ray.core.pace import SLICE_KEYS
from dynamo_ray.core.versions.version import PAYLOAD_AT

MAX_IDLE_MS = 600_000
KEYS_PER_SLICE = 10 * SLICE_KEYS  # sorting a key takes a tenth of the time of writing it
SKIPPED_KEYS, MIN_SKIPPED = 100 * SLICE_KEYS, 8  # dead keys in a slice; at least, in each table


class KeyIndex:
    def __init__(self, maps: Sequence[Mapping[bytes, bytes]]) -> None:
        self._maps = maps
        self._tables: Any = [] if isinstance(maps[0], dict) else maps
        self._sorted_keys: dict[int, list[bytes]] = {}
        self._was_used = self._is_built = False
        self._used_ms = 0

    def on_changed(self, partitions: Sequence[int], keys: Sequence[bytes]) -> None:
        of = self._sorted_keys
        if not of or of.keys().isdisjoint(partitions):
            return  # the usual case: no reader needs these partitions
        for partition, key in zip(partitions, keys, strict=True):
            in_order = of.get(partition)
            if in_order is not None:
                at = bisect_left(in_order, key)
                is_there = at < len(in_order) and in_order[at] == key
                is_held = key in self._maps[partition]
                if is_held and not is_there:
                    in_order.insert(at, key)
                elif is_there and not is_held:
                    del in_order[at]

    def build_step(self) -> bool:
        """Build the sorted key index of a few more partitions. Return True once it is complete."""
        self._was_used = True
        left = KEYS_PER_SLICE
        if not self._tables:
            for partition, of in enumerate(self._maps):
                if partition not in self._sorted_keys:
                    if left <= 0:
                        return False
                    self._sorted_keys[partition] = sorted(of)
                    left -= len(of)
        for table in self._tables:
            missing = table.arrange(0)
            if missing and (left <= 0 or table.arrange(left)):
                return False
            left -= missing
        return True

    def sort_step(self, partition: int) -> bool:
        """Sort some of a partition's keys. Return False if too few were left to need a step."""
        self._was_used = True
        if not self._tables or self._tables[partition].arrange(0) <= KEYS_PER_SLICE // 4:
            return False
        self._tables[partition].arrange(KEYS_PER_SLICE)
        return True

    def ranged(self, prefix: bytes, after: bytes, most: int) -> tuple[list[bytes], list[bytes]]:
        self._was_used = True
        if self._tables:
            keys, states = self._tables[0].ranged(self._tables, prefix, after, most, True)
            return keys, states
        parts = [self._keys_in_order(p, prefix, after) for p in range(len(self._maps))]
        rows = list(islice(merge(*parts), most))
        return [key for key, _ in rows], [self._maps[partition][key] for key, partition in rows]

    def ranged_without_values(
        self, prefix: bytes, after: bytes, most: int
    ) -> tuple[list[bytes], list[bytes]]:
        """Return the same as `ranged` for ordinary keys, but with `strip_values` applied."""
        self._was_used = True
        if self._tables:
            keys, states = self._tables[0].ranged(self._tables, prefix, after, most, True, True)
        else:
            keys, states = self.ranged(prefix, after, most)
        return keys, [one if len(one) <= PAYLOAD_AT else strip_values(one) for one in states]

    def first_not_dead(self, prefix: bytes, after: bytes, wall_ms: int) -> bytes | None:
        """Return a key before which all keys in the range are dead, or None if all of them are.

        It is the first key that may have a value, or the one at which a slice of work has ended.
        """
        self._was_used = True
        if self._tables:
            most = max(MIN_SKIPPED, SKIPPED_KEYS // len(self._tables))
            found = self._tables[0].first_not_dead(self._tables, prefix, after, most, wall_ms)
            return cast("bytes | None", found)
        keys, states = self.ranged(prefix, after, KEYS_PER_SLICE + 1)
        rows = zip(keys, states, strict=True)
        live = (key for key, state in rows if has_value(state, wall_ms))
        return next(live, keys[-1] if len(keys) > KEYS_PER_SLICE else None)

    def keys_after(
        self, partition: int, after: bytes, most: int, prefix: bytes = b""
    ) -> list[bytes]:
        self._was_used = True
        if self._tables:
            table = self._tables[partition]
            return list(table.ranged([table], prefix, after, most, False)[0])
        return [key for key, _ in islice(self._keys_in_order(partition, prefix, after), most)]

    def on_tick(self, now_ms: int) -> None:
        if self._was_used:
            self._was_used, self._is_built, self._used_ms = False, True, now_ms
        elif self._is_built and now_ms - self._used_ms >= MAX_IDLE_MS:
            self._is_built = False
            self._sorted_keys.clear()
            for table in self._tables:
                table.unarranged()

    def _keys_in_order(
        self, partition: int, prefix: bytes, after: bytes
    ) -> Iterator[tuple[bytes, int]]:
        in_order = self._sorted_keys.get(partition)
        if in_order is None:
            in_order = self._sorted_keys[partition] = sorted(self._maps[partition])
        is_behind = after >= prefix
        at = bisect_right(in_order, after) if is_behind else bisect_left(in_order, prefix)
        keys = (in_order[place] for place in range(at, len(in_order)))
        return ((key, partition) for key in takewhile(lambda key: key.startswith(prefix), keys))
