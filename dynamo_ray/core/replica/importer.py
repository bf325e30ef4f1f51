"""The interface by which the C extension validates and merges blocks (native/blocks.py)."""

from collections.abc import Iterator, Sequence

from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.replica.unpersisted import Changes
from dynamo_ray.core.versions.version import is_canonical


class Importer:
    """The parts of `Replica.on_merge` that the C extension can take over."""

    def are_canonical(self, states: Sequence[bytes]) -> bool:
        return all(map(is_canonical, states))

    def merge(self, block: Merge, changes: Changes) -> Iterator[int]:
        """Merge some rows into the node's data and `changes`, and yield the others in between."""
        return iter(range(len(block.keys)))
