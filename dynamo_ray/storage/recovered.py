"""The result of recovering a node's data directory at startup."""

from dataclasses import dataclass, field

from dynamo_ray.storage.damage import Damage
from dynamo_ray.storage.snapshot import SnapshotInfo


@dataclass
class Recovery:
    """The data that recovery loaded from a node's directory, and the problems that it found.

    maps         one {key: state} dict per partition
    hints        for each key awaiting hinted handoff, the ids of the nodes to deliver it to
    quarantined  the partitions that are known to have lost data
    suspect      True if data was lost, but the affected partitions are unknown
    intact       for each partition that lost log records, or ANY_PARTITION if that is unknown, the
                 last position before the loss
    ends_unclear True if the log ends with bytes that may be a torn write or damage
    damages      the corrupt or missing data, excluding writes torn by an ordinary crash
    notes        a message for each problem, including torn writes
    """

    maps: list[dict[bytes, bytes]]
    hints: dict[bytes, bytes] = field(default_factory=dict)
    position: int = 0
    frames: int = 0
    records: int = 0
    bytes: int = 0
    torn_bytes: int = 0
    quarantined: frozenset[int] = frozenset()
    suspect: bool = False
    doubted: frozenset[int] = frozenset()
    notes: list[str] = field(default_factory=list)
    damages: list[Damage] = field(default_factory=list)
    generation: SnapshotInfo | None = None
    intact: dict[int, int] = field(default_factory=dict)
    ends_unclear: bool = False

    @property
    def complete(self) -> bool:
        """Whether the node is sure to hold all writes that it acknowledged, in every partition."""
        return not self.doubted
