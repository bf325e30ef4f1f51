"""Reads and writes the file IDENTITY, which records which node a data directory belongs to.

Besides the cluster id and node id, the file holds what the node must remember across restarts:

    incarnation  the node's latest incarnation. It is saved before use, because using one twice
                 could give two writes the same version id
    doubted      the partitions that may lack acknowledged writes
    granted      the partition replicas that the node received and promised to keep
    level        the protocol that a release needs to read the directory, or 0 if none is saved

See the rules fresh-ids, proven-copies and synced-transfer in docs/internals/invariants.md.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from dynamo_ray.core.membership.ring import NODE_ID_BYTES
from dynamo_ray.core.release import PROTOCOL
from dynamo_ray.core.settings import Durability
from dynamo_ray.storage.checksummed import read_checksummed, write_checksummed
from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.errors import (
    DamagedFileError,
    DamagedIdentityError,
    MissingFileError,
    NewerFormatError,
)

PATH = "IDENTITY"
FORMAT = 2  # format 2 adds `level`; a file without a level is still written as format 1
WRITTEN_LEVEL = 9
"""The level of what this release logs. Deltas and votes need level 3, and cutoffs need level 9."""
RANDOM_BYTES = 8
INCARNATION_BYTES = 14
PARTITIONS_MAX = 65_536
TIME_MS_MAX = (1 << 48) - 1


@dataclass(frozen=True, slots=True)
class Identity:
    """The content of the IDENTITY file, which says which node a data directory belongs to."""

    cluster_id: bytes
    node_id: bytes
    name: str
    partitions: int
    created_ms: int
    incarnation: bytes = b""
    boot_id: str = ""
    durability: str = ""
    doubted: frozenset[int] = frozenset()
    granted: Mapping[int, tuple[int, int]] = field(default_factory=dict)
    level: int = 0

    @property
    def format(self) -> int:
        return FORMAT if self.level else 1


def next_incarnation(last: bytes, now_ms: int, random8: bytes) -> bytes:
    """Return a new incarnation id that sorts after the previous one, `last`.

    The id is a 48-bit time in ms, followed by the 8 random bytes `random8`.
    """
    assert len(random8) == RANDOM_BYTES
    last_ms = int.from_bytes(last[:6], "big") if last else -1
    return min(max(last_ms + 1, now_ms), TIME_MS_MAX).to_bytes(6, "big") + random8


def save(disk: Disk, identity: Identity) -> None:
    """Write the identity durably to the data directory's IDENTITY file."""
    write_checksummed(disk, PATH, _to_json(identity))


def load(disk: Disk) -> Identity | None:
    """Read the data directory's IDENTITY file, or return None if it does not exist.

    Raises DirectoryRefusedError if the file is corrupt or needs a newer release.
    """
    try:
        content = read_checksummed(disk, PATH)
        stored = content["format"]
        if isinstance(stored, int) and stored > FORMAT:
            raise NewerFormatError(
                f"{disk.name} was written in format {stored}, but this release reads only up to"
                f" format {FORMAT}; start the node with a newer release of dynamo_ray"
            )
        identity = _from_json(content, f"{disk.name}/{PATH}")
        if identity.level > PROTOCOL:
            raise NewerFormatError(
                f"{disk.name} needs protocol {identity.level}, but this release supports only"
                f" up to {PROTOCOL}; start the node with a newer release of dynamo_ray"
            )
        return identity
    except MissingFileError:
        return None
    except (DamagedFileError, ValueError, TypeError, KeyError) as error:
        reason = f"the field {error} is missing" if isinstance(error, KeyError) else error
        raise DamagedIdentityError(
            f"{disk.name}/{PATH} is damaged ({reason});"
            " move the directory aside and replace the node with `dynamo-ray node replace`"
        ) from error


def _to_json(identity: Identity) -> dict[str, Any]:
    level = {"level": identity.level} if identity.level else {}
    return {
        "format": identity.format,
        "cluster_id": identity.cluster_id.hex(),
        "node_id": identity.node_id.hex(),
        "name": identity.name,
        "partitions": identity.partitions,
        "created_ms": identity.created_ms,
        "incarnation": identity.incarnation.hex(),
        "boot_id": identity.boot_id,
        "durability": identity.durability,
        "doubted": sorted(identity.doubted),
        "granted": [[partition, *what] for partition, what in sorted(identity.granted.items())],
        **level,
    }


def _from_json(content: dict[str, Any], where: str) -> Identity:
    identity = Identity(
        cluster_id=bytes.fromhex(content["cluster_id"]),
        node_id=bytes.fromhex(content["node_id"]),
        name=str(content["name"]),
        partitions=int(content["partitions"]),
        created_ms=int(content["created_ms"]),
        incarnation=bytes.fromhex(content["incarnation"]),
        boot_id=str(content["boot_id"]),
        durability=str(content["durability"]),
        doubted=frozenset(map(int, content["doubted"])),
        granted={int(p): (int(slot), int(number)) for p, slot, number in content["granted"]},
        level=int(content.get("level", 0)),
    )
    if (expected := _to_json(identity)) != content:
        wrong = [name for name in content if (name, content[name]) not in expected.items()]
        raise DamagedIdentityError(
            f"{where} is damaged: it has the unknown or invalid fields {wrong}; move the data"
            " directory aside and replace the node with `dynamo-ray node replace`"
        )
    for name, is_valid, allowed in _range_checks(identity):
        if not is_valid:
            raise DamagedIdentityError(
                f"{where} is damaged: its field {name!r} is {content[name]!r:.80}, but must be"
                f" {allowed}; move the data directory aside and replace the node with"
                " `dynamo-ray node replace`"
            )
    return identity


def _range_checks(identity: Identity) -> Iterator[tuple[str, bool, str]]:
    count, incarnation = identity.partitions, identity.incarnation
    yield "cluster_id", 1 <= len(identity.cluster_id) <= 32, "1 to 32 bytes"
    yield "node_id", len(identity.node_id) == NODE_ID_BYTES, f"{NODE_ID_BYTES} bytes"
    yield "partitions", 1 <= count <= PARTITIONS_MAX, f"1 to {PARTITIONS_MAX}"
    yield "created_ms", 0 <= identity.created_ms <= TIME_MS_MAX, f"0 to {TIME_MS_MAX}"
    yield "incarnation", len(incarnation) in (0, INCARNATION_BYTES), f"{INCARNATION_BYTES} bytes"
    yield "durability", identity.durability in ("", *Durability.__members__), "a durability level"
    yield "doubted", all(0 <= p < count for p in identity.doubted), f"partitions below {count}"
    yield "granted", all(0 <= p < count for p in identity.granted), f"partitions below {count}"
