"""Keeps a node's record of the backups (core/tombstones/backed_up.py) complete.

Where a backup may have gone unrecorded, the node assumes one that holds all keys so far. That only
keeps some tombstones for longer, while a missing backup could revive deleted keys.
"""

from collections.abc import Iterable, Mapping
from math import inf

from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.protocols import published_protocol
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.tombstones.backed_up import NO_BACKUP, ROUNDING_MS, UNKNOWN
from dynamo_ray.core.versions.clock import KEY_EPOCH_BYTES, NODE_BYTES, writer_id

LAST_KEY_EPOCH = 256**KEY_EPOCH_BYTES - 1
RECORDING_PROTOCOL = 11  # a node whose stored record has a lower protocol recorded no backups


class BackupRecord:
    """A node's record, which begins as the one `saved` on its disk.

    `has_gap` says whether an earlier release may have served a backup that is not in it.
    """

    def __init__(
        self, node: Node, saved: bytes, has_gap: bool, is_new: bool, is_old_disk: bool
    ) -> None:
        self._me = node.replica.node
        self._dots = node.replica.dots
        self._record = node.background.reaper.backed_up
        self._record.merge(saved)
        self.has_gap = has_gap
        if is_new:  # a node of a new cluster
            self._record.last_ms = max(self._record.last_ms, NO_BACKUP)
        # On an empty or old disk, the node may have forgotten what it sent to a later backup.
        is_current = self._record.last_ms != UNKNOWN and not is_old_disk
        self._remembers_until_ms = inf if is_current else self._record.last_ms
        self._forgetful: dict[bytes, str] = {}  # the nodes that report that, and their runs
        self._unaware: set[bytes] = set()  # the nodes that have no record either

    @property
    def last_backup_s(self) -> float:
        """The earliest wall time at which the last backup can have been made."""
        return (self._record.last_ms - ROUNDING_MS) / 1000

    @property
    def can_be_saved(self) -> bool:
        return self._dots.begun

    def encode(self) -> bytes:
        return self._record.encode()

    def report(self, incarnation: bytes) -> dict[str, str]:
        """Return what other nodes pass to `on_report`."""
        has_forgotten = self._record.last_ms > self._remembers_until_ms
        run = incarnation.hex() if has_forgotten else ""
        return {"backups": self.encode().hex(), "forgot_backups": run}

    def on_report(self, node: bytes, report: Mapping[str, str]) -> None:
        self._record.merge(bytes.fromhex(report["backups"]))
        if self._record.last_ms == UNKNOWN:
            self._unaware.add(node)
        if (run := report["forgot_backups"]) and self._forgetful.get(node) != run:
            self._forgetful[node] = run
            self._record.has_lost_a_part = True

    def on_tick(self, placement: Placement, wall_ms: int, is_dated: bool) -> None:
        """Make up for what the record may lack.

        `is_dated` says that `wall_ms` has been compared with other clocks.
        """
        nodes = (member.node for member in placement.ring.members)
        others = (node for node in nodes if node != self._me and node not in placement.empty)
        is_lost = self._record.last_ms == UNKNOWN and self._unaware.issuperset(others)
        if is_lost or self.has_gap:
            self._record.add(self._writers_so_far(placement.view), wall_ms)
            self.has_gap = not self._dots.begun or not is_dated
        if self._record.has_lost_a_part:
            self._record.widen(self._writers_so_far(placement.view))

    def on_page(self, view: View, writers: Iterable[bytes], wall_ms: int) -> None:
        """Record that values of these writer ids are about to be sent to a backup."""
        if self._record.last_ms == UNKNOWN:
            self._record.add(self._writers_so_far(view), wall_ms)
        self._record.on_page(writers, wall_ms)

    def _writers_so_far(self, view: View) -> list[bytes]:
        """Return writer ids that cover all that this node or an earlier process has written."""
        writers = []
        for node, record in view.nodes().items():
            is_old = published_protocol(record) < RECORDING_PROTOCOL
            writers.append(writer_id(node, record.incarnation, LAST_KEY_EPOCH if is_old else 0))
        if prefix := self._dots.prefix:
            writers.append(writer_id(prefix[:NODE_BYTES], prefix[NODE_BYTES:], self._dots.last[0]))
        return writers
