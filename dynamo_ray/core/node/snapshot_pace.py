"""Keeps the snapshots of a key's owners apart, and sets the pace of one.

A request needs two of three owners, so one that is busy delays it little. But owners log alike, and
would take their snapshots together. Each node derives its turn from its place in the ring.
"""

from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.pace import SLICE_KEYS, IdleTime, pause_after
from dynamo_ray.core.replica.blocks import BLOCK_KEYS
from dynamo_ray.core.settings import MIB
from dynamo_ray.core.values import value

DRIFT = 1 / 8  # the share of its interval by which the last node's snapshots come earlier
# A log takes no appends for a few fsyncs when its snapshot begins.
GAP_S, MAX_WAIT_S = 0.25, 2.0
SLICE_BYTES = 128 * 1024
HEAD_START = MIB  # of the log


@value
class Turn:
    """A node's `place` among all `nodes`, from 0."""

    place: int = 0
    nodes: int = 1

    @classmethod
    def of(cls, node: bytes, ring: Ring) -> Turn:
        return cls(sum(one.node < node for one in ring.members), max(1, len(ring.members)))

    @property
    def interval_share(self) -> float:
        """The share of the usual time, or growth of the log, after which a snapshot is due."""
        return 1 - DRIFT * self.place / self.nodes

    @property
    def wait_s(self) -> float:
        """How long the node waits before it begins a snapshot, if it has clients."""
        return self.place * min(GAP_S, MAX_WAIT_S / self.nodes)


class SnapshotPace:
    """The size of a snapshot's slices, and the pauses between them.

    With clients, slices are short and rare. But the log grows until the snapshot ends, so the
    snapshot hurries whenever it has not written twice as much as was logged since its start.
    """

    def __init__(self, idle_time: IdleTime) -> None:
        self.written_bytes = 0
        self._idle_time = idle_time
        self._is_outrun = False
        self._key_bytes = 1  # with its state, on average in the last slice

    def on_slice(self, keys: int, size: int, logged_bytes: int) -> None:
        """Note a slice of `size` bytes, and how much was logged since the snapshot began."""
        self.written_bytes += size
        self._is_outrun = 2 * (logged_bytes - HEAD_START) > self.written_bytes
        self._key_bytes = size // keys if keys else self._key_bytes

    @property
    def slice_keys(self) -> int:
        if self._is_outrun or self._idle_time.share >= 1:
            return BLOCK_KEYS
        return max(1, min(SLICE_KEYS, SLICE_BYTES // self._key_bytes))

    def pause_s(self, took_s: float) -> float:
        idle = self._idle_time
        return pause_after(took_s, idle.lesser_share if self._is_outrun else idle.snapshot_share)
