"""Tests of log recovery after a process kill, a power loss, or damage to the files.

All damage tests check one invariant: every recovered state was really written, and every wrong or
missing key is in a partition that is reported as doubted.

Rule checked-bytes.
"""

import struct
from itertools import pairwise
from random import Random
from zlib import crc32

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.native import module
from dynamo_ray.storage import recovery, snapshot
from dynamo_ray.storage.codec import Record
from dynamo_ray.storage.frames import (
    FRAME_BYTES,
    FRAME_MAGIC,
    SEGMENT_BYTES,
    Frame,
    Gap,
    StoreId,
    frame,
    scan,
    segment_header,
)
from dynamo_ray.storage.loader import StateLoader
from dynamo_ray.storage.log import segment_path
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.snapshot import directory
from dynamo_ray.storage.store import Store
from tests.storage.disks import GARBAGE, MemoryDisk
from tests.storage.stores import (
    CLUSTER,
    OTHER,
    OWNER,
    PARTITIONS,
    encode_batch,
    held,
    looked_at,
    opening,
    record,
    replayed,
    silently_wrong,
    started,
)

FIRST, SECOND = segment_path(1), segment_path(2)
GROUPS = [
    [record(0), record(1)],
    [Record(2, b"key 2", b"state of a copy", b"node-abc" * 2)],
    [Record(1, b"key 1", None, b""), record(3)],
    [Record(2, b"key 2", b"state handed home", b"")],
    [record(4, size=100)],
]
SEED = OWNER.seed


def written(groups: list[list[Record]] = GROUPS, **changes: object) -> MemoryDisk:
    """Return the disk of a node that was killed after appending `groups` to one log segment."""
    disk = MemoryDisk()
    store = started(disk, **changes)  # type: ignore[arg-type]
    for group in groups:
        store.append(group)
    return disk.killed()


def with_bytes(disk: MemoryDisk, path: str, content: bytes) -> MemoryDisk:
    """Return a copy of the disk in which the file `path` holds `content`."""
    changed = disk.killed()
    file = changed.now[path]
    assert file is not None
    file.content = bytearray(content)
    return changed


def frames_in(disk: MemoryDisk, number: int = 1) -> list[Frame]:
    pieces = scan(disk.read(segment_path(number)), SEED, number)
    return [piece for piece in pieces if isinstance(piece, Frame)]


ALL = {one for group in GROUPS for one in group}
TRUTH = replayed(one for group in GROUPS for one in group)


# ---- a process kill at every byte of the log


@pytest.mark.extended
def test_recovery_of_a_truncated_log_returns_exactly_its_complete_records() -> None:
    disk = written()
    content = disk.read(FIRST)
    ends = [SEGMENT_BYTES] + [one.end for one in frames_in(disk)]
    for size in range(SEGMENT_BYTES, len(content) + 1):
        whole = sum(1 for end in ends[1:] if end <= size)
        truth = replayed(one for group in GROUPS[:whole] for one in group)
        cut = with_bytes(disk, FIRST, content[:size])
        found = looked_at(cut)
        assert held(found) == truth and found.frames == whole, size
        assert found.torn_bytes == size - ends[whole] and found.complete and not found.suspect
        assert bool(found.notes) == bool(found.torn_bytes)
        if size % 29 and size not in ends:
            continue
        store = started(cut)
        store.append([record(9)])
        again = looked_at(cut.killed())
        assert held(again) == {**truth, **replayed([record(9)])}, size
        assert again.complete and again.torn_bytes == 0 and again.position == whole + 1


def test_torn_segment_header_is_recovered_as_an_empty_log() -> None:
    disk = MemoryDisk()
    started(disk)
    header = segment_header(OWNER, 1, 1)
    for size in range(len(header) + 1):
        begun = disk.killed()
        begun.write(FIRST, [header[:size]])
        found = looked_at(begun)
        assert held(found) == {} and found.complete and not found.suspect, size
        store = started(begun)
        store.append([record(1)])
        assert held(looked_at(begun.killed())) == replayed([record(1)])


def test_log_replay_restores_only_the_hinted_handoffs_that_are_still_pending() -> None:
    found = looked_at(written(GROUPS[:3]))
    assert found.hints == {b"key 2": b"node-abc" * 2}
    assert looked_at(written()).hints == {}


def test_recovery_passes_old_and_new_state_of_each_overwrite_to_its_callback_in_order() -> None:
    disk = written()
    reports: list[tuple[bytes, bytes, bytes | None]] = []
    Store.open(disk, opening()).recover(
        lambda key, before, after: reports.append((key, before, after))
    )
    assert reports == [
        (b"key 1", record(1).state, None),
        (b"key 2", b"state of a copy", b"state handed home"),
    ]


# ---- power loss


@pytest.mark.parametrize("how", ["zeros", "garbage", "half"])
def test_torn_tail_after_a_power_loss_costs_no_fsynced_record(how: str) -> None:
    for synced in range(len(GROUPS)):
        disk = MemoryDisk()
        store = started(disk, durability="synced")
        store.append([record(8)])
        for group in GROUPS[:synced]:
            store.append(group)
        store.sync()
        for group in GROUPS[synced:]:
            store.append(group)
        left = disk.unplugged("written", how)
        found = looked_at(left, boot_id="boot 2", durability="synced")
        safe = replayed([record(8), *(one for group in GROUPS[:synced] for one in group)])
        if how == "half":
            assert set(safe) - {b"key 1", b"key 2"} <= set(held(found))
        else:
            assert held(found) == safe
        assert found.torn_bytes > 0 and not found.suspect
        assert found.complete is (how != "garbage"), "garbage may be a damaged fsynced frame"
        store = started(left, boot_id="boot 2")
        store.append([record(9)])
        assert held(looked_at(left.killed(), boot_id="boot 2")) == {
            **held(found),
            **replayed([record(9)]),
        }


def test_log_counts_as_incomplete_after_a_reboot_if_writes_were_acknowledged_before_fsync() -> None:
    disk = written()
    assert looked_at(disk.killed()).complete
    assert looked_at(disk.killed(), boot_id="boot 2").doubted == frozenset(range(8))
    assert looked_at(written(boot_id="")).doubted == frozenset(range(8)), (
        "without a boot id, a reboot cannot be ruled out"
    )


# ---- damage


@pytest.mark.extended
@pytest.mark.parametrize("how", ["bit", "byte"])
def test_changed_log_byte_is_always_detected(how: str) -> None:
    """Flip one bit, or all bits, of each byte of the log in turn."""
    disk = written()
    content = disk.read(FIRST)
    frames = frames_in(disk)
    for at in range(len(content)):
        changed = bytearray(content)
        changed[at] ^= 1 << at % 8 if how == "bit" else 0xFF
        damaged = with_bytes(disk, FIRST, bytes(changed))
        found = looked_at(damaged)
        assert not silently_wrong(found, TRUTH, ALL), at
        assert found.notes, f"the change to byte {at} was not reported"
        hit = next((one for one in frames if one.start <= at < one.end), None)
        if hit is not None and at >= hit.start + FRAME_BYTES + 4 * len(hit.partitions or ()):
            assert found.quarantined == set(hit.partitions or ()), "the frame header is intact"
            assert found.doubted == found.quarantined and not found.suspect
        elif hit is not None and at < hit.start + FRAME_BYTES:
            assert found.suspect, "the frame header is unreadable"
        else:
            assert held(found) == TRUTH, "a segment header or partition list is redundant"
        if at % 16:
            continue
        store = started(damaged)
        store.append([record(9)])
        after = looked_at(damaged.killed())
        assert held(after) == {**held(found), **replayed([record(9)])}
        assert after.doubted >= found.doubted, "a restart must not clear the doubt"


@pytest.mark.extended
def test_changed_byte_in_an_older_segment_is_always_detected() -> None:
    disk = MemoryDisk()
    store = started(disk, segment_bytes=SEGMENT_BYTES + 1)
    for group in GROUPS[:3]:
        store.append(group)
    disk = disk.killed()
    truth = replayed(one for group in GROUPS[:3] for one in group)
    for number in (1, 2, 3):
        content = disk.read(segment_path(number))
        for at in range(0, len(content)):
            changed = bytearray(content)
            changed[at] ^= 0x10
            damaged = with_bytes(disk, segment_path(number), bytes(changed))
            found = looked_at(damaged)
            assert found.notes and not silently_wrong(found, truth, ALL), (number, at)


@pytest.mark.parametrize("filling", [b"\0", b"\xff", GARBAGE])
def test_lost_disk_sector_in_the_log_is_always_detected(filling: bytes) -> None:
    disk = written()
    content = disk.read(FIRST)
    for size in (64, 512):
        for at in range(0, len(content), 32):
            hole = (filling * size)[: min(size, len(content) - at)]
            found = looked_at(with_bytes(disk, FIRST, content[:at] + hole + content[at + size :]))
            assert found.notes and not silently_wrong(found, TRUTH, ALL), (at, size)


def test_torn_log_tail_is_distinguished_from_damage() -> None:
    disk = written()
    content = disk.read(FIRST)
    frames = frames_in(disk)
    last, middle = frames[-1], frames[2]

    short = with_bytes(disk, FIRST, content[: last.end - 5])
    torn = looked_at(short)
    assert torn.torn_bytes == last.end - 5 - last.start and not torn.suspect
    assert short.size(FIRST) == last.start, "the torn tail must be truncated"

    headless = content[: middle.start] + bytes(20) + content[middle.start + 20 :]
    found = looked_at(with_bytes(disk, FIRST, headless), boot_id="boot 2", durability="synced")
    assert found.suspect and found.torn_bytes == 0, "an intact frame follows, so this is damage"
    assert found.frames == len(frames) - 1, "the frames after the damage must be read"

    ending = content[: last.start] + bytes(last.end - last.start)
    now = looked_at(with_bytes(disk, FIRST, ending))
    assert now.suspect and now.torn_bytes == 0, "without a reboot, zeros are not a torn write"
    later = looked_at(with_bytes(disk, FIRST, ending), boot_id="boot 2")
    assert later.torn_bytes == last.end - last.start and not later.suspect


def test_damaged_frame_is_quarantined_and_only_its_partitions_flagged_incomplete() -> None:
    disk = written()
    content = bytearray(disk.read(FIRST))
    hit = frames_in(disk)[2]
    content[hit.end - 10] ^= 1
    damaged = with_bytes(disk, FIRST, bytes(content))
    store = started(damaged)
    assert store.doubted == {1, 3}
    aside = {path: kept for path, kept in damaged.contents().items() if "quarantine/" in path}
    assert aside == {f"quarantine/{FIRST}-{hit.start:x}": bytes(content[hit.start : hit.end])}
    found = looked_at(damaged.killed())
    assert found.frames == len(GROUPS) - 1 and found.maps[4] == {
        b"key 4": record(4, size=100).state
    }


def test_quarantined_partition_stays_flagged_incomplete_until_rebuilt() -> None:
    disk = written()
    content = bytearray(disk.read(FIRST))
    content[frames_in(disk)[0].end - 10] ^= 1
    disk = with_bytes(disk, FIRST, bytes(content))
    store = started(disk)
    writer = store.begin_snapshot()
    writer.finish()
    store.append([record(9)])
    store.cut_log()
    store.close()
    assert disk.names("").count(FIRST) == 0, "the damaged segment must have been deleted"
    store = started(disk)
    assert store.doubted == {0, 1}
    store.proved([0])
    store.close()
    found = looked_at(disk)
    assert found.doubted == {1} and not found.quarantined


def test_recovery_succeeds_even_without_disk_space_to_set_damaged_data_aside() -> None:
    disk = written()
    content = bytearray(disk.read(FIRST))
    content[frames_in(disk)[0].end - 10] ^= 1
    disk = with_bytes(disk, FIRST, bytes(content))
    disk.room = 0
    assert looked_at(disk).quarantined == {0, 1}


# ---- frames at the wrong place


EVEN = [[record(n)] for n in range(5)]


def test_frame_copied_to_another_position_is_not_accepted() -> None:
    disk = written(EVEN)
    content, frames = disk.read(FIRST), frames_in(disk)
    truth, ever = replayed(one for group in EVEN for one in group), {one for g in EVEN for one in g}
    assert len({one.end - one.start for one in frames}) == 1
    for source in frames:
        for target in frames:
            if source is target:
                continue
            copy = content[source.start : source.end]
            found = looked_at(
                with_bytes(disk, FIRST, content[: target.start] + copy + content[target.end :])
            )
            assert found.suspect and not silently_wrong(found, truth, ever)
            assert found.frames == len(frames) - 1, "all other frames must still be read"


def test_frame_of_another_segment_or_node_is_not_accepted() -> None:
    disk = written(EVEN)
    content, target = disk.read(FIRST), frames_in(disk)[2]
    payload = encode_batch([Record(2, b"key 2", b"foreign", b"")])
    foreign_frames = [
        frame(SEED, 2, target.start, target.position, [2], payload),
        frame(SEED, 1, target.start + 8, target.position, [2], payload),
        frame(StoreId(CLUSTER, OTHER).seed, 1, target.start, target.position, [2], payload),
        frame(
            StoreId(b"D" * 16, OWNER.node_id).seed, 1, target.start, target.position, [2], payload
        ),
    ]
    for foreign in foreign_frames:
        forged = content[: target.start] + foreign + content[target.start + len(foreign) :]
        found = looked_at(with_bytes(disk, FIRST, forged))
        assert b"foreign" not in found.maps[2].values() and found.suspect


def test_frame_bytes_inside_a_value_are_not_read_as_a_frame() -> None:
    inside = frame(SEED, 1, 5000, 2, [2], encode_batch([Record(2, b"key 2", b"smuggled", b"")]))
    value = segment_header(OWNER, 1, 1) + inside * 3
    disk = written([[Record(1, b"key 1", value, b"")], [record(3)]])
    assert looked_at(disk.killed()).maps[1] == {b"key 1": value}
    content = bytearray(disk.read(FIRST))
    content[SEGMENT_BYTES] ^= 1  # makes the reader search through the value for the next frame
    found = looked_at(with_bytes(disk, FIRST, bytes(content)))
    assert found.suspect and held(found) == replayed([record(3)])


def test_missing_log_segment_is_always_detected() -> None:
    disk = MemoryDisk()
    store = started(disk, segment_bytes=SEGMENT_BYTES + 1)
    for n in range(4):
        store.append([record(n)])
    for number in (1, 2, 3, 4):
        left = disk.killed()
        left.remove(segment_path(number))
        found = looked_at(left)
        assert found.suspect and found.doubted == frozenset(range(8)), number


def test_recovery_ignores_a_log_file_written_by_another_node() -> None:
    foreign = MemoryDisk()
    store = started(foreign, fresh_id=OTHER)
    for n in range(5, 8):
        store.append([record(n)])
    disk = written()
    disk.write(SECOND, [foreign.read(FIRST)])
    found = looked_at(disk)
    assert held(found) == TRUTH and found.notes
    assert disk.read(SECOND) == foreign.read(FIRST), "the foreign segment must be left unchanged"


def test_corrupt_file_and_record_headers_at_the_log_end_are_not_taken_for_a_torn_write() -> None:
    disk = MemoryDisk()
    store = started(disk, segment_bytes=SEGMENT_BYTES + 1)
    for n in range(2):
        store.append([record(n)])
    disk = disk.killed()
    damaged = bytearray(disk.read(SECOND))
    damaged[3] ^= 1
    damaged[SEGMENT_BYTES + 3] ^= 1
    for boot_id in ("boot 1", "boot 2"):
        left = with_bytes(disk, SECOND, bytes(damaged))
        found = looked_at(left, boot_id=boot_id, durability="synced")
        assert found.suspect and held(found) == replayed([record(0)])


def test_node_starts_even_if_a_log_segment_is_unreadable() -> None:
    disk = written()
    disk.now[FIRST] = None  # a directory in its place
    found = looked_at(disk)
    assert found.suspect and held(found) == {}


def test_frame_with_an_impossible_length_is_ignored() -> None:
    # Anyone who knows the cluster and node ids can forge a frame header with a valid checksum.
    disk = written()
    content = disk.read(FIRST)
    for size, count in ((2**32 - 1, 1), (10, 2**32 - 1), (2**31, 2**30)):
        head = struct.pack(
            ">4sHQQQIIII", FRAME_MAGIC, 0, 1, len(content), 6, size, 0, count, crc32(b"", SEED)
        )
        forged = content + head + struct.pack(">I", crc32(head, SEED)) + bytes(100)
        found = looked_at(with_bytes(disk, FIRST, forged))
        assert held(found) == TRUTH and found.torn_bytes > 0


def test_log_frame_of_an_unknown_kind_is_treated_as_corruption() -> None:
    disk = written()
    content, hit = disk.read(FIRST), frames_in(disk)[2]
    strange = frame(SEED, 1, hit.start, hit.position, [1, 3], hit.payload or b"", kind=7)
    forged = content[: hit.start] + strange + content[hit.end :]
    assert len(forged) == len(content)
    assert looked_at(with_bytes(disk, FIRST, forged)).suspect


def test_log_record_for_a_nonexistent_partition_is_treated_as_corruption() -> None:
    disk = written()
    content = disk.read(FIRST)
    payload = encode_batch([Record(99, b"key", b"state", b"")])
    more = frame(SEED, 1, len(content), 6, [99], payload)
    found = looked_at(with_bytes(disk, FIRST, content + more))
    assert found.suspect and held(found) == TRUTH


# ---- scanning


def test_scan_of_a_log_segment_accounts_for_every_byte() -> None:
    content = written().read(FIRST)
    for at in range(SEGMENT_BYTES, len(content), 7):
        changed = bytearray(content)
        changed[at] ^= 0x55
        pieces = list(scan(bytes(changed), SEED, 1))
        assert pieces[0].start == SEGMENT_BYTES and pieces[-1].end == len(content)
        for one, following in pairwise(pieces):
            assert one.end == following.start
            assert not (isinstance(one, Gap) and isinstance(following, Gap))


# ---- the fast paths give the same results


@pytest.mark.extended
@given(
    st.lists(
        st.builds(
            Record,
            st.integers(0, 1),
            st.sampled_from([b"k%d" % i for i in range(6)]),
            st.none() | st.sampled_from([b"one", b"two", b"three"]),
            st.sampled_from([b"", b"", b"", b"node-abc"]),
        ),
        max_size=12,
    ),
    st.lists(st.integers(0, 12), min_size=2, max_size=2),
)
def test_fast_snapshot_load_equals_record_by_record_replay(
    records: list[Record], cuts: list[int]
) -> None:
    """Covers duplicate keys, forgotten keys, keys in two partitions, hints, and a later log."""
    before, after = min(cuts), max(cuts)
    disk = MemoryDisk()
    store = started(disk)
    for one in records[:before]:
        store.append([one])
    writer = store.begin_snapshot()
    for partition in (0, 1):
        writer.write(partition, [one for one in records[:after] if one.partition == partition])
    writer.finish()
    for one in records[after:]:
        store.append([one])

    def outcome() -> tuple[Recovery, list[tuple[bytes, bytes, bytes | None]]]:
        reports: list[tuple[bytes, bytes, bytes | None]] = []
        reading = Store.open(disk.killed(), opening())
        return reading.recover(lambda *one: reports.append(one)), reports

    fast = outcome()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(snapshot, "module", lambda: None)
        columns = outcome()
        patch.setattr(StateLoader, "load_map", lambda *_: False)
        records_one_by_one = outcome()
    assert fast == columns == records_one_by_one


@pytest.mark.extended
@given(
    st.lists(
        st.lists(
            st.builds(
                Record,
                st.integers(0, PARTITIONS),  # includes one partition that does not exist
                st.sampled_from([b"k%d" % i for i in range(4)]),
                st.sampled_from([None, b"", b"one", b"two", b"three"]),
                st.sampled_from([b"", b"", b"", b"node-abc"]),
            ),
            min_size=1,
            max_size=2,
        ),
        max_size=10,
    ),
    st.integers(0, 10),
    st.lists(st.tuples(st.integers(0, 20_000), st.integers(1, 255)), max_size=2),
    st.sampled_from([200, 2000, 1 << 20]),
    st.integers(1, 3),
)
def test_log_replay_gives_same_result_with_and_without_fast_path(
    groups: list[list[Record]],
    snapshot_after: int,
    flips: list[tuple[int, int]],
    segment_bytes: int,
    run: int,
) -> None:
    """Covers random logs, with and without a snapshot, and with randomly corrupted bytes."""
    disk = MemoryDisk()
    store = started(disk, segment_bytes=segment_bytes)
    for number, group in enumerate(groups):
        if number == snapshot_after:
            writer = store.begin_snapshot()
            writer.write(0, [one for one in replayed_records(groups[:number]) if not one[0]])
            writer.finish()
        store.append(group)
    for at, mask in flips:
        paths = [path for path in disk.names("") if path.endswith(".dynr")]
        file = disk.now[paths[at % len(paths)]] if paths else None
        if file is not None:
            file.content[at % len(file.content)] ^= mask

    def outcome() -> object:
        reports: list[tuple[bytes, bytes, bytes | None]] = []
        left = disk.killed()
        found = Store.open(left, opening()).recover(lambda *one: reports.append(one))
        return found, reports, left.names("quarantine")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(recovery, "REPLAY_FRAMES", run)
        fast = outcome()
        patch.setattr(recovery, "module", lambda: None)
        assert fast == outcome()


@pytest.mark.parametrize("seed", range(8))
def test_replay_of_malformed_records_is_the_same_without_fast_path(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The frames have valid checksums but corrupt payloads, at which the C replay must stop."""
    rng, disk = Random(seed), MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    position, path = store.position, FIRST
    log = bytearray(disk.read(path))
    for number in range(150):
        rows = rng.choice((1, 1, 2, 9))
        payload = bytearray(encode_batch([record(number + i) for i in range(rows)]))
        for _ in range(rng.randint(0, 2)):
            at = rng.randrange(len(payload)) & rng.choice((-1, -8))
            payload[at] = rng.choice((0, 1, 255, payload[at] ^ 1 << rng.randrange(8)))
        if rng.random() < 0.1:
            payload = payload[: rng.randrange(len(payload))]
        position += 1
        log += frame(SEED, 1, len(log), position, [0], bytes(payload))
    disk.write(path, [bytes(log)])

    def outcome() -> object:
        left = disk.killed()
        return Store.open(left, opening()).recover()

    native = outcome()
    monkeypatch.setattr(recovery, "module", lambda: None)
    assert native == outcome()


def replayed_records(groups: list[list[Record]]) -> list[Record]:
    """Return the records, without hints, that a snapshot would hold after appending `groups`."""
    after = replayed(one for group in groups for one in group)
    return [Record(partition, key, state, b"") for key, (partition, state) in after.items()]


def test_recovery_progress_only_grows_and_ends_at_the_total_size_of_the_files() -> None:
    disk = MemoryDisk()
    store = started(disk, segment_bytes=2000)
    store.append([record(n) for n in range(50)])
    writer = store.begin_snapshot()
    for partition in range(PARTITIONS):
        writer.write(partition, [record(n) for n in range(50) if n % PARTITIONS == partition])
    writer.finish()
    store.append([record(60)])
    reports: list[tuple[int, int, int]] = []
    found = Store.open(disk.killed(), opening()).recover(
        on_progress=lambda *one: reports.append(one)
    )
    assert reports == sorted(reports) and len(reports) > PARTITIONS
    records, size, in_all = reports[-1]
    assert (records, size) == (found.records, found.bytes) == (51, in_all)
    assert in_all == sum(
        disk.size(path)
        for path in [*disk.names(""), *(f"{directory(1)}/{p}" for p in disk.names(directory(1)))]
        if path.endswith((".dynr", ".arrow"))
    )


def test_recovery_progress_is_reported_within_a_long_segment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(recovery, "REPLAY_FRAMES", 3)
    monkeypatch.setattr(recovery, "PROGRESS_BYTES", 1)
    disk = MemoryDisk()
    store = started(disk)
    for n in range(10):
        store.append([record(n)])
    reports: list[tuple[int, int, int]] = []
    Store.open(disk.killed(), opening()).recover(on_progress=lambda *one: reports.append(one))
    by_frame = list(range(1, 11))
    assert [records for records, _, _ in reports] == ([3, 6, 9, 10] if module() else by_frame)
    assert reports[-1][1] == reports[-1][2] == disk.size(FIRST)
