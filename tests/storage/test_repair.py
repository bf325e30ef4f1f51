"""Tests that repairing a data directory keeps all readable records and quarantines damaged data."""

from collections.abc import Iterator

import pytest

from dynamo_ray.core.versions.version import Kind
from dynamo_ray.storage.codec import Record
from dynamo_ray.storage.damage import NOTHING, PARTITIONS
from dynamo_ray.storage.dry_run import DryRunDisk
from dynamo_ray.storage.errors import (
    AppendFailedError,
    DamagedIdentityError,
    DirectoryInUseError,
    StorageError,
)
from dynamo_ray.storage.examine import examine
from dynamo_ray.storage.frames import SEGMENT_BYTES, Frame, Gap, frame, scan
from dynamo_ray.storage.log import segment_path
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.repair import repair_store
from dynamo_ray.storage.snapshot import MANIFEST, directory, file_path
from dynamo_ray.storage.store import Store
from tests.storage.disks import MemoryDisk, Stopped
from tests.storage.stores import (
    OWNER,
    RANDOM8,
    encode_batch,
    held,
    looked_at,
    opening,
    replayed,
    started,
    written_by_a_node,
)
from tests.storage.stores import (
    PARTITIONS as PARTITION_COUNT,
)

OLD = [written_by_a_node(n) for n in range(8)]
NEW = [[written_by_a_node(n, b"newer")] for n in range(4)]
HINTED = written_by_a_node(9)._replace(hints=b"node-abc" * 2)
LAST = [written_by_a_node(0, b"newest"), HINTED]
Replacements = list[tuple[bytes, bytes, bytes | None]]


def sample_disk(closes: bool = True) -> MemoryDisk:
    """Return a disk with a snapshot, two log segments that it covers, and two later segments."""
    disk = MemoryDisk()
    store = started(disk, segment_bytes=1200)
    store.append(OLD)
    for group in NEW[:2]:
        store.append(group)
    writer = store.begin_snapshot()
    now = replayed([*OLD, *NEW[0], *NEW[1]])
    for partition in range(PARTITION_COUNT):
        rows = [Record(p, k, s, b"") for k, (p, s) in now.items() if p == partition]
        writer.write(partition, rows)
    writer.finish()
    for group in [*NEW[2:], LAST]:
        store.append(group)
    store.cut_log(0)
    if closes:
        store.close()
    return disk.killed()


DISK = sample_disk()
SEGMENTS = sorted(path for path in DISK.contents() if path.startswith("log-"))
TRUTH = replayed([*OLD, *(one for group in NEW for one in group), *LAST])
FILES = sorted(path for path in DISK.contents() if path not in ("LOCK", "IDENTITY"))


def repair(disk: MemoryDisk) -> Recovery:
    found = repair_store(disk, opening(), RANDOM8)
    assert not disk.locked
    return found


def recover_copy(disk: MemoryDisk) -> tuple[Recovery, Replacements]:
    """Recover a copy of the disk. Return the result and each (key, old, new) state replacement."""
    replaced: Replacements = []
    dry_run = DryRunDisk(disk.killed())
    found = Store.open(dry_run, opening()).recover(lambda *one: replaced.append(one))
    return found, replaced


def flip_bit(path: str, at: int, disk: MemoryDisk = DISK) -> MemoryDisk:
    """Return a copy of the disk with one bit flipped at offset `at` of the file `path`."""
    content = bytearray(disk.read(path))
    content[at] ^= 0x10
    other = disk.killed()
    other.write(path, [bytes(content)])
    other.sync(path)
    return other


def damaged() -> Iterator[tuple[str, int | None, MemoryDisk]]:
    """Yield (path, offset, disk) with one file flipped, truncated, or removed (offset None)."""
    for path in FILES:
        size = DISK.size(path)
        for at in range(0, size, 83):
            yield path, at, flip_bit(path, at)
        for at in range(1, size, 173):
            cut = DISK.killed()
            cut.truncate(path, at)
            yield path, at, cut
        gone = DISK.killed()
        gone.remove(path)
        yield path, None, gone


def damaged_frames(path: str, content: bytes) -> bytes:
    """Return the original bytes of the log frames that are no longer intact in `content`."""
    if not path.startswith("log-"):
        return b""
    number, before = int(path[4:20], 16), DISK.read(path)
    left = {one[:2] for one in scan(content, OWNER.seed, number) if is_whole(one)}
    frames = [one for one in scan(before, OWNER.seed, number) if one[:2] not in left]
    return b"".join(before[one.start : one.end] for one in frames)


def is_whole(piece: Frame | Gap) -> bool:
    return isinstance(piece, Frame) and piece.payload is not None


def test_repair_fixture_is_undamaged_and_its_log_contains_overwritten_values() -> None:
    assert len(SEGMENTS) == 4
    assert examine(DISK, opening()).damages == []
    found, replaced = recover_copy(DISK)
    assert held(found) == TRUTH
    assert len(replaced) == 5 and found.hints == {HINTED.key: HINTED.hints}


@pytest.mark.extended
def test_repaired_directory_is_clean_and_keeps_all_readable_data() -> None:
    for path, at, disk in damaged():
        before, ids = recover_copy(disk)
        content = disk.contents().get(path, b"")
        examined = examine(disk, opening())
        listed = examined.damages or before.torn_bytes
        assert listed or held(before) == TRUTH, (path, at)
        repair(disk)
        after, ids_after = recover_copy(disk)
        assert held(after) == held(before) and after.hints == before.hints, (path, at)
        assert after.doubted == before.doubted, (path, at)
        clean = examine(disk, opening())
        assert clean.damages == [] and clean.changes == [], (path, at, clean.damages)
        lost = [before for key, before, after in ids if (key, before, after) not in ids_after]
        assert all(state in damaged_frames(path, content) for state in lost), (path, at)
        if at is not None and not before.torn_bytes:
            kept = [one for name, one in disk.contents().items() if name.startswith("quarantine/")]
            assert content in kept, (path, at, "the damaged file must be quarantined in full")


def test_repair_flags_possible_data_loss_if_the_log_was_truncated_after_a_clean_shutdown() -> None:
    cut = DISK.killed()
    cut.truncate(SEGMENTS[-1], cut.size(SEGMENTS[-1]) - 3)
    repair(cut)
    assert looked_at(cut).doubted == frozenset(range(PARTITION_COUNT))


@pytest.mark.extended
def test_interrupted_repair_can_be_repeated() -> None:
    broken = flip_bit(SEGMENTS[0], 300, flip_bit(SEGMENTS[2], 200, flip_bit(file_path(1, 0), 700)))
    due = looked_at(DryRunDisk(broken))
    for stop in range(1, 100):
        disk = broken.killed()
        disk.stop_at = stop
        try:
            repair(disk)
        except Stopped:
            # Alternate between a kill and three kinds of power loss.
            ends = None, ("synced", "synced"), ("written", "half"), ("odd", "written")
            end = ends[stop % len(ends)]
            left = disk.killed() if end is None else disk.unplugged(*end)
            found = looked_at(DryRunDisk(left))
            assert held(found) == held(due) and found.doubted >= due.doubted, stop
            repair(left)
            assert examine(left, opening()).damages == [], stop
            assert held(looked_at(left)) == held(due), stop
        else:
            assert stop > 50
            break


def test_dry_run_of_a_repair_lists_exactly_its_changes() -> None:
    verbs = {"write": "write", "append": "add", "truncate": "cut", "rename": "move"}
    for path in (SEGMENTS[0], SEGMENTS[2], f"{directory(1)}/{MANIFEST}"):
        disk = flip_bit(path, 90)
        before = disk.contents()
        dry_run = DryRunDisk(disk)
        repair_store(dry_run, opening(), RANDOM8)
        assert disk.contents() == before
        disk.calls.clear()
        repair(disk)
        done = [call.split() for call in disk.calls]
        really = [(verbs[call[0]], call[1]) for call in done if call[0] in verbs and len(call) == 2]
        listed = [
            (act.verb, act.to or act.path) for act in dry_run.changes if act.verb in verbs.values()
        ]
        assert listed == really


def test_repair_on_a_full_disk_fails_without_data_loss() -> None:
    disk = flip_bit(SEGMENTS[2], 200)
    expected = held(looked_at(DryRunDisk(disk)))
    disk.room = 700
    with pytest.raises(StorageError):
        repair(disk)
    disk.room = None
    assert held(looked_at(DryRunDisk(disk))) == expected
    repair(disk)
    assert examine(disk, opening()).damages == []


def test_repair_is_refused_if_the_identity_file_is_damaged_or_the_directory_is_locked() -> None:
    with pytest.raises(DamagedIdentityError):
        repair(flip_bit("IDENTITY", 40))
    busy = DISK.killed()
    busy.lock("LOCK")
    with pytest.raises(DirectoryInUseError):
        repair_store(busy, opening(), RANDOM8)


def test_repair_starts_a_new_incarnation() -> None:
    disk = flip_bit(SEGMENTS[0], 300)
    last = Store.open(DryRunDisk(disk), opening()).identity.incarnation
    repair(disk)
    assert Store.open(DryRunDisk(disk), opening()).identity.incarnation > last


def test_leftover_bytes_of_a_failed_append_are_ignored_and_not_reported_as_damage() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append(OLD)
    disk.room, disk.truncate_fails = 100, True
    with pytest.raises(AppendFailedError):
        store.append(NEW[0])
    disk.room = None
    store.append(NEW[1])
    examined = examine(disk.killed(), opening())
    assert examined.damages == [] and examined.found.complete
    assert any("a failed write left" in note for note in examined.found.notes)
    assert held(examined.found) == replayed([*OLD, *NEW[1]])


# ---- invalid records with valid checksums, as a faulty node would write them


GOOD = written_by_a_node(20)
MISPLACED = written_by_a_node(21)._replace(partition=(written_by_a_node(21).partition + 1) % 8)
INVALID_ROWS = {
    "not canonically encoded": written_by_a_node(22)._replace(state=b"\1 no state"),
    "belong to other partitions": MISPLACED,
    "empty or too long": written_by_a_node(23)._replace(key=b"", partition=6),
}


@pytest.mark.parametrize("why", INVALID_ROWS)
@pytest.mark.parametrize("where", ["log", "snapshot"])
def test_invalid_row_with_valid_checksum_is_quarantined_by_repair(why: str, where: str) -> None:
    bad = INVALID_ROWS[why]
    disk = MemoryDisk()
    store = started(disk)
    store.append([GOOD, bad])
    if where == "snapshot":
        writer = store.begin_snapshot()
        for partition in range(PARTITION_COUNT):
            writer.write(partition, [one for one in (GOOD, bad) if one.partition == partition])
        writer.finish()
    store.close()
    disk = disk.killed()
    damages = examine(disk, opening()).damages
    costs = [(one.path.startswith("log"), one.cost) for one in damages]
    if where == "log":
        assert costs == [(True, PARTITIONS)]
    else:
        assert sorted(costs) == [(False, PARTITIONS), (True, NOTHING)]
    assert all(why in one.what and bad.partition in one.partitions for one in damages)
    repair(disk)
    assert examine(disk, opening()).damages == []
    found = looked_at(disk)
    assert held(found) == replayed([GOOD]) and bad.partition in found.doubted
    kept = [one for name, one in disk.contents().items() if name.startswith("quarantine/")]
    assert any((bad.state or b"") in one for one in kept)


def test_log_record_with_malformed_handoff_hints_marks_its_partition_as_damaged() -> None:
    disk = DISK.killed()
    odd = encode_batch([written_by_a_node(30)._replace(hints=b"node-abc" + b"odd")])
    last = SEGMENTS[-1]
    number, size = int(last[4:20], 16), disk.size(last)
    position = looked_at(DryRunDisk(disk)).position + 1
    place = [written_by_a_node(30).partition]
    disk.append(last, frame(OWNER.seed, number, size, position, place, odd))
    found = looked_at(DryRunDisk(disk))
    assert written_by_a_node(30).key not in held(found) and found.quarantined == set(place)


def test_repair_preserves_tombstones_and_does_not_bring_back_discarded_hinted_replicas() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([GOOD, HINTED])
    store.append([written_by_a_node(20, kind=Kind.TOMBSTONE)])
    store.append([HINTED._replace(state=None, hints=b"")])
    disk = disk.killed()
    disk.append(segment_path(1), b"\xd7DR")
    before, ids = recover_copy(disk)
    assert before.torn_bytes == 3
    repair(disk)
    after, ids_after = recover_copy(disk)
    assert held(after) == held(before) and len(held(after)) == 1 and ids == ids_after
    assert disk.size(segment_path(1)) > SEGMENT_BYTES, "the log must be kept for its put ids"
