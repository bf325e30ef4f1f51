"""Tests that a recovery in parts and in several passes finds the same as one in a single piece."""

import random
from typing import Any

import pytest

from dynamo_ray.core.replica.recent_put_ids import RecentPuts
from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.deltas import as_delta
from dynamo_ray.core.versions.version import Kind, State, Version, encode
from dynamo_ray.storage import recovery, window
from dynamo_ray.storage.codec import Columns, Record, columns_of
from dynamo_ray.storage.errors import ReadFailedError
from dynamo_ray.storage.log import list_segments, segment_path
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.snapshot import stream_map, write_slices
from dynamo_ray.storage.store import Store
from tests.storage.directories import KeyRoom
from tests.storage.disks import MemoryDisk
from tests.storage.stores import OTHER, PARTITIONS, WRITER, held, opening, record, started


def read_in_parts(monkeypatch: pytest.MonkeyPatch, chunk: int = 700) -> None:
    monkeypatch.setattr(recovery, "WHOLE_BYTES", 0)
    monkeypatch.setattr(recovery, "STEP_BYTES", 1)
    monkeypatch.setattr(window, "CHUNK_BYTES", chunk)


def written(rng: random.Random) -> MemoryDisk:
    """Return a disk with overwrites, deltas, dropped keys, hints and perhaps a snapshot."""
    disk, latest = MemoryDisk(), {}
    store = started(disk, 12_000)
    for counter in range(1, 100):
        number, size = rng.randrange(24), rng.choice((5, 5, 400, 5000))
        put_id = counter.to_bytes(16, "big")
        version = Version(Dot(WRITER, counter), Kind.VALUE, 1, 0, put_id, bytes(size))
        state = encode(State(Clock({WRITER: counter}), (version,)))
        one = Record(number % PARTITIONS, b"%d" % number, state, rng.choice((b"", b"", OTHER)))
        logged = rng.choice((state, state, state, as_delta(state), None))
        store.append([one._replace(state=logged, hints=one.hints if logged else b"")])
        latest[number] = one if logged else None
        if rng.random() < 0.02:
            snapshot = store.begin_snapshot()
            for partition in range(PARTITIONS):
                kept = filter(None, latest.values())
                snapshot.write(partition, [one for one in kept if one.partition == partition])
            snapshot.finish()
    return disk


def outcome(disk: MemoryDisk, room: KeyRoom | None = None) -> tuple[Recovery, set[bytes], Any]:
    """Return what a recovery finds, the put ids that it remembers, and the files that it leaves."""
    left, puts = disk.killed(), RecentPuts(1000, 10_000)
    store = Store.open(left, opening())
    found = store.recover(lambda key, *states: puts.on_replayed(*states), room=room)
    found.bytes = 0  # further passes read more
    return found, {*puts.all()}, {path: bytes(file.content) for path, file in files_of(left)}


def files_of(disk: MemoryDisk) -> list[tuple[str, Any]]:
    return [
        (path, disk.now[path]) for path in sorted(disk.now) if path.endswith((".dynr", ".arrow"))
    ]


@pytest.mark.parametrize("is_damaged", [False, True])
@pytest.mark.parametrize("seed", range(10))
def test_parts_and_passes_change_nothing_in_the_outcome(
    seed: int, is_damaged: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = written(rng := random.Random(seed))
    for _, file in rng.sample(files_of(disk), 3 * is_damaged):
        at = rng.randrange(len(file.content))
        if rng.random() < 0.3:
            del file.content[at:]
        else:
            file.content[at] ^= 1
    whole, put_ids, files = outcome(disk)
    read_in_parts(monkeypatch)
    for room in (None, KeyRoom(6)):
        found, more_ids, files_left = outcome(disk, room)
        assert (found, files_left) == (whole, files)
        assert put_ids <= more_ids if is_damaged else put_ids == more_ids
    assert len(room.shares) > 2 and room.shares[-1] == 1


@pytest.mark.parametrize("cut", ["empty segment", "half a header", "half a frame", "zeros"])
@pytest.mark.parametrize("seed", range(3))
def test_further_pass_takes_no_interrupted_write_for_damage(seed, cut, monkeypatch) -> None:
    disk = written(random.Random(seed)).killed()
    last = max(list_segments(disk))
    content = disk.now[segment_path(last)].content
    if cut == "half a frame":
        del content[-7:]
    elif cut == "zeros":
        content += bytes(300)
    else:
        disk.write(segment_path(last + 1), [bytes(content[: 0 if cut == "empty segment" else 9])])
    whole, _, files = outcome(disk)
    read_in_parts(monkeypatch)
    found, _, files_left = outcome(disk, room := KeyRoom(3))
    assert (found, files_left) == (whole, files) and len(room.shares) > 2
    assert found.suspect == (cut == "zeros")  # only a power loss leaves those


def long_log() -> MemoryDisk:
    store = started(disk := MemoryDisk())
    for number in range(80):
        store.append([record(number)])
    return disk


def test_pass_loads_some_partitions_even_without_any_room(monkeypatch: pytest.MonkeyPatch) -> None:
    read_in_parts(monkeypatch)
    found = Store.open(long_log().killed(), opening()).recover(room=(room := KeyRoom(0)))
    assert len(held(found)) == 80 and len(room.shares) == PARTITIONS and found.complete


@pytest.mark.parametrize("in_pass", [0, 1])
def test_read_that_fails_inside_a_segment_makes_the_node_doubt_its_data(
    in_pass: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    read_in_parts(monkeypatch)
    disk, room = long_log().killed(), KeyRoom(50)
    path, read = segment_path(list_segments(disk)[0]), disk.read

    def failing(name: str, start: int = 0, size: int | None = None) -> bytes:
        if name == path and start > 5000 and len(room.shares) == in_pass:
            raise ReadFailedError(name, "Input/output error")
        return read(name, start, size)

    monkeypatch.setattr(disk, "read", failing)
    store = Store.open(disk, opening())
    found = store.recover(room=room)
    assert len(held(found)) < 80 and found.doubted == frozenset(range(PARTITIONS))
    assert store.new_incarnation(2000, b"r" * 8) and store.append([record(80)])


def test_empty_log_is_loaded_in_one_whole_pass() -> None:
    Store.open(MemoryDisk(), opening()).recover(room=(room := KeyRoom(0)))
    assert room.shares == [1]


def test_sound_snapshot_file_is_read_in_parts_and_any_other_is_left_to_the_full_check() -> None:
    def streamed(*slices: Columns) -> Any:
        entry = write_slices(disk := MemoryDisk(), "file", slices)
        return stream_map(disk, "file", 0, entry, lambda size: None)

    plain, hinted = record(0), record(PARTITIONS)._replace(hints=OTHER)
    states, hints = streamed(columns_of([plain]), columns_of([hinted]))
    assert dict(states) == {one.key: one.state for one in (plain, hinted)}
    assert hints == {hinted.key: OTHER}
    assert streamed(columns_of([plain._replace(state=None)])) is None
    assert streamed(Columns([], [], [], [])) is None


def test_partitions_that_end_empty_count_as_loaded(monkeypatch) -> None:
    """Otherwise the node would expect more data than there is, and allow itself more memory."""
    disk = MemoryDisk()
    store = started(disk, 12_000)
    for partition in range(PARTITIONS):
        store.append([record(partition)])
    for partition in range(1, PARTITIONS):
        store.append([record(partition)._replace(state=None)])
    read_in_parts(monkeypatch, 1)
    Store.open(disk.killed(), opening()).recover(room=(room := KeyRoom(PARTITIONS // 2)))
    assert room.shares[0] == 0.5
