"""The result of recovering a node's data directory at startup."""

from __future__ import annotations

from dataclasses import dataclass, field

from dynamo_ray.storage.damage import Damage
from dynamo_ray.storage.snapshot import Generation


@dataclass
class Recovery:
    """The data that recovery loaded from a node's directory, and the problems that it found.

    `maps` has one {key: state} map per partition, and `hints` maps keys to node ids. `quarantined`
    lists the partitions with known damage. `suspect` is True if data was lost from unknown
    partitions. `notes` lists all anomalies, and `damages` those that a crash cannot explain.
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
    generation: Generation | None = None

    @property
    def complete(self) -> bool:
        """Whether no partition is doubted, so that all of the node's copies count towards R."""
        return not self.doubted
