"""Adapters for the C code that compares and merges blocks of keys (core/replica/blocks.py)."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, cast

from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.replica.fingerprints import STEP_BYTES, STEP_KEYS, Fingerprints, Selection
from dynamo_ray.core.replica.importer import Importer
from dynamo_ray.core.replica.recent_put_ids import RecentPuts
from dynamo_ray.core.replica.unpersisted import Changes

if TYPE_CHECKING:
    from dynamo_ray.native._compiled import Library, Node, Table


class CompiledFingerprints(Fingerprints):
    """The fingerprints that C tables keep beside their keys."""

    def changed(self, partition: int) -> int:
        return len(self._table(partition)) - self._table(partition).hashed

    def refresh(self, partition: int) -> bool:
        return self._table(partition).refresh(5 * STEP_KEYS, STEP_BYTES)

    def digests(self, partition: int, width: int) -> bytes:
        return self._table(partition).digests(width)

    def listed(self, partition: int, leaves: bytes) -> bytes:
        return self._table(partition).fingerprints(leaves)

    def select(self, partition: int, wanted: Selection, most: int, expired_ms: int) -> list[bytes]:
        return self._table(partition).select(*wanted, most, expired_ms)

    def _table(self, partition: int) -> Table:
        return cast("Table", self._maps[partition])


class CompiledImporter(Importer):
    """Merges blocks with the C code of the fast path. `begin` opens a batch of `node`."""

    def __init__(
        self, library: Library, node: Node, begin: Callable[[], None], puts: RecentPuts
    ) -> None:
        self._library, self._node, self._begin, self._puts = library, node, begin, puts

    def are_canonical(self, states: Sequence[bytes]) -> bool:
        return self._library.are_canonical(states) or super().are_canonical(states)

    def merge(self, block: Merge, changes: Changes) -> Iterator[int]:
        # Python adds hints, and combines the changes of a key that occurs several times.
        if block.hint_for or len(set(block.keys)) < len(block.keys):
            yield from super().merge(block, changes)
            return
        keys, partitions, states = list(block.keys), list(block.partitions), list(block.states)
        row = 0
        while row < len(keys):
            self._begin()
            row = self._node.merge_block(keys, partitions, states, row)
            if (changed := self._node.end().changes) is not None:
                changes.extend(changed)
                self._puts.enforce_limit()
            if row < len(keys):
                yield row
                row += 1
