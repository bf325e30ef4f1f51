"""Tests that damage at any byte of a data directory never causes undetected loss or wrong data.

At each offset of each file, the tests truncate the file, flip one bit, and flip the whole byte.
Either startup is refused, or every recovered state was really written and every wrong or missing
key is in a doubted partition. Each case is an overlay on one shared disk, which keeps the tests
fast.
"""

from collections.abc import Iterator
from functools import lru_cache

import pytest

from dynamo_ray.core.versions.version import Kind
from dynamo_ray.storage import checksummed, snapshot
from dynamo_ray.storage.codec import Record
from dynamo_ray.storage.damage import NODE, PARTITIONS
from dynamo_ray.storage.dry_run import DryRunDisk
from dynamo_ray.storage.errors import DamagedIdentityError
from dynamo_ray.storage.examine import examine
from dynamo_ray.storage.log import segment_path
from dynamo_ray.storage.markers import REACHED
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.snapshot import MANIFEST, directory
from dynamo_ray.storage.store import Store
from tests.storage.disks import MemoryDisk
from tests.storage.stores import (
    held,
    looked_at,
    opening,
    replayed,
    silently_wrong,
    started,
    written_by_a_node,
)

BEFORE = [written_by_a_node(n) for n in (3, 4, 5)]  # in partitions 1, 1 and 2
AFTER = [
    [written_by_a_node(3, b"newer")],
    [written_by_a_node(8), written_by_a_node(4, kind=Kind.TOMBSTONE)],
    [written_by_a_node(5)._replace(state=None), written_by_a_node(9)._replace(hints=b"node-abc")],
]
EVER = {*BEFORE, *(one for group in AFTER for one in group)}
TRUTH = replayed([*BEFORE, *(one for group in AFTER for one in group)])


def closed_disk(after: list[list[Record]]) -> MemoryDisk:
    """Return the disk of a cleanly stopped node, with a snapshot and then `after` in its log."""
    disk = MemoryDisk()
    store = started(disk, segment_bytes=800)
    store.append(BEFORE)
    writer = store.begin_snapshot()
    for partition in {one.partition for one in BEFORE}:
        writer.write(partition, [one for one in BEFORE if one.partition == partition])
    writer.finish()
    for group in after:
        store.append(group)
    store.cut_log()
    store.close()
    return disk.killed()


@pytest.fixture(autouse=True)
def cache_parsed_files(monkeypatch: pytest.MonkeyPatch) -> None:
    """Cache the parsing of files, because only one file differs from case to case."""
    monkeypatch.setattr(
        checksummed, "decode_checksummed", lru_cache(maxsize=64)(checksummed.decode_checksummed)
    )
    monkeypatch.setattr(snapshot, "read_arrow", lru_cache(maxsize=64)(snapshot.read_arrow))


DISK = closed_disk(AFTER)
SHORT = closed_disk(AFTER[:1])
FILES = sorted(path for path in DISK.contents() if path not in ("LOCK",))


def damaged(content: bytes) -> Iterator[tuple[str, int, bytes]]:
    """Yield (kind of damage, offset, damaged content) for truncations and flips at each offset."""
    for at, byte in enumerate(content):
        yield "cut", at, content[:at]
        for how, mask in (("bit", 1 << at % 8), ("byte", 0xFF)):
            yield how, at, content[:at] + bytes([byte ^ mask]) + content[at + 1 :]


def started_with(path: str, content: bytes | None, disk: MemoryDisk = DISK) -> Recovery:
    """Return the recovery result with the file `path` set to `content`, or removed if None."""
    changed = DryRunDisk(disk)
    changed.remove(path) if content is None else changed.write(path, [content])
    return looked_at(changed)


def test_sample_directory_contains_every_kind_of_file() -> None:
    assert held(looked_at(DryRunDisk(DISK))) == TRUTH
    assert {"IDENTITY", REACHED, f"{directory(1)}/{MANIFEST}"} < set(FILES)
    assert sum(path.startswith("log-") for path in FILES) == 2
    assert sum(path.endswith(".arrow") for path in FILES) == 2
    assert examine(DISK, opening()).damages == []


@pytest.mark.extended
@pytest.mark.parametrize("path", [path for path in FILES if path != "IDENTITY"])
def test_recovery_reports_every_truncation_or_bit_flip_in_a_data_file(path: str) -> None:
    # A shorter log is enough to test partition files, and is faster.
    disk, after = (SHORT, AFTER[:1]) if path.endswith(".arrow") else (DISK, AFTER)
    truth = replayed([*BEFORE, *(one for group in after for one in group)])
    for how, at, content in damaged(disk.read(path)):
        found = started_with(path, content, disk)
        assert not silently_wrong(found, truth, EVER), (how, at)
        assert found.damages or found.torn_bytes, (how, at, "the damage was not reported")
        costs = {one.cost for one in found.damages}
        assert found.suspect == (NODE in costs)
        assert bool(found.quarantined) == (PARTITIONS in costs)
    gone = started_with(path, None)
    assert not silently_wrong(gone, TRUTH, EVER) and gone.doubted, "a missing file went unnoticed"


def test_node_refuses_to_start_with_a_damaged_or_missing_identity_file() -> None:
    for _, _, content in damaged(DISK.read("IDENTITY")):
        with pytest.raises(DamagedIdentityError):
            started_with("IDENTITY", content)
    with pytest.raises(DamagedIdentityError):
        started_with("IDENTITY", None)


def test_damaged_partition_file_makes_only_its_partition_flagged_incomplete() -> None:
    for path in FILES:
        if path.endswith(".arrow"):
            partition = int(path[-11:-6])
            for _, _, content in damaged(SHORT.read(path)[:50]):
                found = started_with(path, content, SHORT)
                assert found.doubted == found.quarantined == {partition}


@pytest.mark.extended
def test_truncated_log_of_a_killed_node_recovers_to_an_earlier_state() -> None:
    # Only a closed log records its length. In an open log, truncation looks like a write torn by a
    # crash, so recovery can only be expected to return some earlier state.
    disk = MemoryDisk()
    store = started(disk)
    groups = [BEFORE, *AFTER[1:]]
    log, frame_ends = segment_path(1), []
    for group in groups:
        store.append(group)
        frame_ends.append(disk.size(log))
    disk = disk.killed()
    once = [replayed(one for group in groups[:n] for one in group) for n in range(4)]
    for at in range(disk.size(log)):
        changed = DryRunDisk(disk)
        changed.truncate(log, at)
        found = looked_at(changed)
        assert held(found) == once[sum(end <= at for end in frame_ends)]
        assert found.torn_bytes or at in frame_ends or at < frame_ends[0]


def test_two_damaged_files_are_both_reported() -> None:
    changed = DryRunDisk(DISK)
    partition_file = next(path for path in FILES if path.endswith(".arrow"))
    last = max(path for path in FILES if path.startswith("log-"))
    for path in (partition_file, last):
        content = bytearray(DISK.read(path))
        content[90] ^= 4
        changed.write(path, [bytes(content)])
    found = Store.open(changed, opening()).recover()
    assert {one.path for one in found.damages} >= {partition_file, last}
    assert not silently_wrong(found, TRUTH, EVER)
