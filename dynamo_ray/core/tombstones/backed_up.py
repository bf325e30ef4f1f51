"""Records which keys a backup may contain, so that only their tombstones wait for `grace_s`.

The writer ids of a node rise with each key that it begins. So it is enough to know, for each node,
the highest writer id whose value was ever sent to a backup, and the time of the last backup. A key
with only higher writer ids is in no backup. Nodes merge these records, so they outlast any node.
See the rule backup-grace in docs/internals/invariants.md.
"""

from collections.abc import Collection, Iterable

from dynamo_ray.core.versions.clock import NODE_BYTES, WRITER_BYTES
from dynamo_ray.core.versions.pruning import writers_in

UNKNOWN, NO_BACKUP = 0, 1  # values of `last_ms`
ROUNDING_MS = 60_000  # so that the record does not change with each page of a backup
TIME_BYTES = 8


class BackedUp:
    """A node's record of the backups. While it is UNKNOWN, they may contain anything."""

    def __init__(self) -> None:
        self.last_ms = UNKNOWN
        self._highest: dict[bytes, bytes] = {}
        self._removed: Collection[bytes] = ()
        self._without_backup: bytes | None = None  # `bounds` asks for it at every tick
        self.has_lost_a_part = False
        """Whether a node has gone whose own record may not have reached the others."""

    def on_nodes(self, nodes: Iterable[bytes], removed: Collection[bytes]) -> None:
        """Set the cluster's present and former nodes."""
        known = {node: _lowest(node) for node in nodes} | self._highest
        self._highest = {node: one for node, one in known.items() if node not in removed}
        self._removed, self._without_backup = removed, None
        self.has_lost_a_part |= len(self._highest) < len(known)

    def on_page(self, writers: Iterable[bytes], wall_ms: int) -> None:
        """Record that values of these writer ids are being sent to a backup."""
        # Writers of other clusters stay out of the record, and so always count as backed up.
        self.add((one for one in writers if one[:NODE_BYTES] in self._highest), wall_ms)

    def add(self, writers: Iterable[bytes], wall_ms: int) -> None:
        """Record that a backup at `wall_ms` may hold values of these and all lower writer ids."""
        self._raise_to(writers, wall_ms - wall_ms % -ROUNDING_MS)

    def widen(self, writers: Iterable[bytes]) -> None:
        """Record that the last backup, if there was one, may hold these and lower writer ids."""
        self._raise_to(writers, self.last_ms)
        self.has_lost_a_part = False

    def encode(self) -> bytes:
        return self.last_ms.to_bytes(TIME_BYTES, "big") + b"".join(sorted(self._highest.values()))

    def merge(self, encoded: bytes) -> None:
        last_ms = int.from_bytes(encoded[:TIME_BYTES], "big")
        self._raise_to(writers_in(encoded[TIME_BYTES:]), last_ms)

    def bounds(self, since_ms: int) -> bytes:
        """Return one writer id per node, above which the backups after `since_ms` hold no value.

        The ids are sorted and concatenated. For a node that is not among them, there is no bound.
        """
        if self.last_ms == UNKNOWN:
            return b""
        if self.last_ms > max(since_ms, NO_BACKUP):
            return b"".join(sorted(self._highest.values()))
        if self._without_backup is None:
            self._without_backup = b"".join(map(_lowest, sorted({*self._highest, *self._removed})))
        return self._without_backup

    def _raise_to(self, writers: Iterable[bytes], last_ms: int) -> None:
        self.last_ms = max(self.last_ms, last_ms)
        for writer in writers:
            node = writer[:NODE_BYTES]
            if node in self._removed:
                self.has_lost_a_part = True  # the record is from before the removal
            elif writer > self._highest.get(node, b""):
                self._highest[node], self._without_backup = writer, None


def _lowest(node: bytes) -> bytes:
    return node.ljust(WRITER_BYTES, b"\0")
