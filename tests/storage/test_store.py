"""Tests of a store across restarts: which data survives, and when it counts towards read quorums.

Rule proven-copies.
"""

import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo_ray.sim.virtual.disk import SimulatedDisk
from dynamo_ray.storage.codec import Record, columns_of
from dynamo_ray.storage.disk import Disk, RealDisk
from dynamo_ray.storage.errors import AppendFailedError, WriteFailedError
from dynamo_ray.storage.frames import SEGMENT_BYTES, frame
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.store import Store
from tests.storage.disks import MemoryDisk
from tests.storage.stores import (
    OWNER,
    PARTITIONS,
    RANDOM8,
    encode_batch,
    held,
    looked_at,
    opening,
    record,
    recovered,
    replayed,
    started,
)

EVERY = frozenset(range(PARTITIONS))
MAKERS: dict[str, Callable[[Path], Disk]] = {
    "real": lambda path: RealDisk(path / "node"),
    "memory": lambda path: MemoryDisk(),
    "simulated": lambda path: SimulatedDisk("n1", Random(1)),
}


@pytest.fixture(params=MAKERS)
def disk(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Disk]:
    disk = MAKERS[request.param](tmp_path)
    yield disk
    disk.close()


def test_repeated_restarts_and_snapshots_lose_no_data(disk: Disk) -> None:
    truth: dict[bytes, tuple[int, bytes]] = {}
    hints: dict[bytes, bytes] = {}
    rng = Random(5)
    for run in range(6):
        store, found = recovered(disk, segment_bytes=2000)
        assert held(found) == truth and found.hints == hints and found.complete, run
        store.new_incarnation(run, b"r" * 8)
        for turn in range(20):
            group = []
            for _ in range(rng.randrange(1, 5)):
                key = b"key %d" % rng.randrange(30)
                state = None if rng.random() < 0.2 else b"\x01" + rng.randbytes(30)
                kept = b"" if state is None or rng.random() < 0.7 else b"node-abc"
                group.append(Record(key[-1] % PARTITIONS, key, state, kept))
            store.append_columns(columns_of(group))
            truth.update(replayed(one for one in group if one.state is not None))
            for one in group:  # the last record of a key wins
                truth.pop(one.key, None)
                hints.pop(one.key, None)
                if one.state is not None:
                    truth[one.key] = one.partition, one.state
                if one.hints:
                    hints[one.key] = one.hints
            if turn == 10 and run % 2:
                writer = store.begin_snapshot()
                for partition in range(PARTITIONS):
                    writer.write(partition, _records(partition, truth, hints))
                writer.finish()
                store.cut_log()
        if run == 3:
            disk.close()  # as if killed
        else:
            store.close()


def _records(
    partition: int, truth: dict[bytes, tuple[int, bytes]], hints: dict[bytes, bytes]
) -> list[Record]:
    return [
        Record(partition, key, state, hints.get(key, b""))
        for key, (place, state) in truth.items()
        if place == partition
    ]


def test_recovery_suspects_no_data_loss_if_the_store_was_closed_without_any_write(
    disk: Disk,
) -> None:
    store, _ = recovered(disk)
    store.close()
    store.close()
    assert looked_at(disk).complete


@pytest.mark.extended
@given(
    st.lists(
        st.lists(
            st.tuples(st.integers(0, 5), st.none() | st.binary(max_size=5).map(b"\x01".__add__)),
            max_size=4,
        ),
        max_size=8,
    )
)
def test_recovery_restores_the_last_record_of_every_key(
    groups: list[list[tuple[int, bytes | None]]],
) -> None:
    disk = MemoryDisk()
    store = started(disk, segment_bytes=1500)
    records = [[Record(n, b"%d" % n, state, b"") for n, state in group] for group in groups]
    for group in records:
        store.append(group)
    reported: list[tuple[bytes, bytes, bytes | None]] = []
    expected = []
    model: dict[bytes, bytes] = {}
    for one in (one for group in records for one in group):
        before = model.pop(one.key, None)
        if before is not None and before != one.state:
            expected.append((one.key, before, one.state))
        if one.state is not None:
            model[one.key] = one.state
    disk = disk.killed()
    found = recover_reporting(disk, reported)
    assert held(found) == replayed(one for group in records for one in group)
    assert reported == expected


def recover_reporting(disk: Disk, reported: list[tuple[bytes, bytes, bytes | None]]) -> Recovery:
    """Run recovery and append each (key, old state, new state) that it reports to `reported`."""
    store = Store.open(disk, opening())
    return store.recover(lambda key, before, after: reported.append((key, before, after)))


# ---- replaced states are reported even if a snapshot covers them (rule known-outcomes)


def test_recovery_lists_overwritten_values_even_from_log_records_older_than_the_snapshot() -> None:
    disk = MemoryDisk()
    store = started(disk)
    states = [b"one", b"two", b"three", b"four"]
    for state in states[:3]:
        store.append([Record(0, b"k", state, b"")])
    writer = store.begin_snapshot()
    writer.write(0, [Record(0, b"k", b"three", b"")])
    writer.finish()
    store.append([Record(0, b"k", b"four", b"")])
    reported: list[tuple[bytes, bytes, bytes | None]] = []
    found = recover_reporting(disk.killed(), reported)
    assert found.maps[0] == {b"k": b"four"} and found.records == 2
    assert reported == [
        (b"k", b"one", b"two"),
        (b"k", b"two", b"three"),
        (b"k", b"three", b"four"),
    ]
    store.cut_log()
    reported.clear()
    recover_reporting(disk.killed(), reported)
    assert reported == [(b"k", b"three", b"four")]


def test_recovery_lists_each_value_overwritten_during_a_snapshot_exactly_once() -> None:
    disk = MemoryDisk()
    store = started(disk)
    states = [b"one", b"two", b"three", b"four"]
    for state in states[:2]:
        store.append([Record(0, b"k", state, b"")])
    writer = store.begin_snapshot()
    for state in states[2:]:
        store.append([Record(0, b"k", state, b"")])
    writer.write(0, [Record(0, b"k", b"four", b"")])
    writer.finish()
    reported: list[tuple[bytes, bytes, bytes | None]] = []
    assert recover_reporting(disk.killed(), reported).maps[0] == {b"k": b"four"}
    assert reported == [(b"k", one, following) for one, following in pairwise(states)]


def test_recovery_detects_an_overwrite_that_reached_the_snapshot_but_not_the_log() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([Record(0, b"k", b"one", b"")])
    writer = store.begin_snapshot()
    store.append([Record(0, b"k", b"two", b"")])
    writer.write(0, [Record(0, b"k", b"two", b"")])
    writer.finish()
    reported: list[tuple[bytes, bytes, bytes | None]] = []
    found = recover_reporting(disk.unplugged("synced", "synced"), reported)
    assert found.frames == 0 and found.maps[0] == {b"k": b"two"}
    assert reported == [(b"k", b"one", b"two")]


def test_recovery_finds_the_newest_state_of_keys_written_during_a_snapshot() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([Record(0, b"k", b"one", b"")])
    writer = store.begin_snapshot()
    store.append([Record(0, b"k", b"two", b""), Record(0, b"gone", b"x", b"")])
    writer.write(0, [Record(0, b"k", b"two", b""), Record(0, b"gone", b"x", b"")])
    store.append([Record(0, b"k", b"three", b""), Record(0, b"gone", None, b"")])
    writer.finish()
    store.cut_log()
    found = looked_at(disk.killed())
    assert found.maps[0] == {b"k": b"three"} and found.complete


def test_damage_to_the_log_before_a_snapshot_does_not_bring_back_old_values() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([Record(0, b"k", b"one", b"")])
    end = disk.size("log-0000000000000001.dynr")
    store.append([Record(0, b"k", b"two", b"")])
    writer = store.begin_snapshot()
    writer.write(0, [Record(0, b"k", b"two", b"")])
    writer.finish()
    for at in (end + 10, disk.size("log-0000000000000001.dynr") - 1):
        damaged = disk.killed()
        file = damaged.now["log-0000000000000001.dynr"]
        assert file is not None
        file.content[at] ^= 1
        found = looked_at(damaged)
        assert found.maps[0] == {b"k": b"two"} and not found.quarantined


# ---- when the log counts as complete


@pytest.mark.parametrize(
    ("durability", "boot", "is_closed", "complete"),
    [
        ("written", "boot 1", False, True),
        ("written", "boot 2", False, False),
        ("written", "boot 2", True, True),
        ("synced", "boot 1", False, True),
        ("synced", "boot 2", False, True),
        ("memory", "boot 1", False, False),
        ("memory", "boot 2", False, False),
        ("memory", "boot 2", True, True),
    ],
)
def test_recovery_suspects_data_loss_only_if_the_shutdown_could_have_lost_acknowledged_writes(
    durability: str, boot: str, is_closed: bool, complete: bool
) -> None:
    disk = MemoryDisk()
    store = started(disk, durability=durability)
    store.append([record(0)])
    if is_closed:
        store.close()
    found = looked_at(disk.killed(), durability=durability, boot_id=boot)
    assert found.complete == complete and found.doubted == (frozenset() if complete else EVERY)
    assert held(found) == replayed([record(0)])


def test_partitions_flagged_incomplete_after_a_reboot_stay_flagged_until_rebuilt() -> None:
    # The second start in boot 2 sees its own boot id and an intact log, but must still doubt it.
    disk = MemoryDisk()
    started(disk).append([record(0)])
    disk = disk.killed()
    started(disk, boot_id="boot 2").append([record(1)])
    disk = disk.killed()
    store, found = recovered(disk, boot_id="boot 2")
    assert found.doubted == EVERY
    store.new_incarnation(5, b"5" * 8)
    store.proved(EVERY)
    store.append([record(2)])
    assert looked_at(disk.killed(), boot_id="boot 2").complete


def test_partitions_flagged_incomplete_stay_flagged_after_a_clean_stop() -> None:
    disk = MemoryDisk()
    started(disk).append([record(0)])
    disk = disk.killed()
    started(disk, boot_id="boot 2").close()
    assert looked_at(disk, boot_id="boot 2").doubted == EVERY


def test_clean_stop_removes_a_snapshot_that_is_not_finished(disk: Disk) -> None:
    store = started(disk)
    store.append([record(0)])
    store.begin_snapshot().write(0, [record(0)])
    store.close()
    found = looked_at(disk)
    assert found.complete and found.notes == [] and held(found) == replayed([record(0)])


def test_recovery_suspects_no_data_loss_if_power_is_lost_after_a_clean_shutdown() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    store.close()
    found = looked_at(disk.unplugged("synced", "synced"), boot_id="boot 2")
    assert found.complete and held(found) == replayed([record(0)])


def test_shutdown_record_in_the_middle_of_the_log_does_not_prove_a_clean_shutdown() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    store.close()
    path = "log-0000000000000001.dynr"
    end = disk.size(path)
    disk.append(path, frame(OWNER.seed, 1, end, 3, [1], encode_batch([record(1)])))
    found = looked_at(disk, boot_id="boot 2")
    assert found.frames == 2 and not found.complete


def test_earlier_clean_shutdown_does_not_hide_the_loss_of_later_appends() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    store.close()
    assert looked_at(disk.killed(), boot_id="boot 2").complete
    store = started(disk)
    store.append([record(1)])
    left = disk.unplugged("synced", "synced")
    assert looked_at(left, boot_id="boot 2").doubted == EVERY


def test_recovery_suspects_no_data_loss_after_restarts_without_any_write() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    store.close()
    size = len(disk.contents())
    for boot in ("boot 2", "boot 3"):
        started(disk, boot_id=boot).close()
        assert looked_at(disk, boot_id=boot).complete
        assert len(disk.contents()) == size, "a run without appends must create no file"


def test_damaged_shutdown_record_does_not_prove_a_clean_shutdown() -> None:
    disk = MemoryDisk()
    store = started(disk, segment_bytes=SEGMENT_BYTES + 1)
    store.append([record(0)])
    store.close()
    path = "log-0000000000000002.dynr"
    for at in range(SEGMENT_BYTES, disk.size(path)):
        damaged = disk.killed()
        file = damaged.now[path]
        assert file is not None
        file.content[at] ^= 1
        assert not looked_at(damaged, boot_id="boot 2").complete


def test_recovery_suspects_data_loss_if_the_log_or_its_end_marker_is_missing() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    store.close()
    for change in (lambda left: left.remove("REACHED"), lambda left: left.write("REACHED", [b"x"])):
        left = disk.killed()
        change(left)
        assert looked_at(left).suspect
    left = disk.killed()
    left.remove("log-0000000000000001.dynr")
    found = looked_at(left)
    assert found.suspect and "are gone" in found.notes[-1]


def test_close_on_a_full_disk_releases_the_directory_lock() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    disk.room = 0
    store.close()
    assert not disk.locked and held(looked_at(disk)) == replayed([record(0)])


def test_store_on_a_full_disk_is_read_only_until_there_is_space() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    store.close()
    disk.room = 0
    store, found = recovered(disk)
    with pytest.raises(WriteFailedError):
        store.new_incarnation(2_000, RANDOM8)
    passing = store.passing_incarnation(2_000, RANDOM8)
    assert held(found) == replayed([record(0)])
    with pytest.raises(AppendFailedError, match="new incarnation id") as refused:
        store.append([record(1)])
    assert refused.value.cut_back
    disk.room = None
    assert store.new_incarnation(1_500, RANDOM8) > passing
    store.append([record(1)])
    store.close()
    assert held(looked_at(disk)) == replayed([record(0), record(1)])


def test_start_on_a_full_disk_is_refused_after_a_failed_fsync() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    disk.write("UNSYNCED", [b"an fsync failed"])
    disk.close()
    disk.room = 0
    store, _ = recovered(disk)
    with pytest.raises(WriteFailedError, match="rewritten first"):
        store.passing_incarnation(2_000, RANDOM8)


# ---- a real directory


def test_no_append_is_lost_while_other_threads_fsync_and_take_a_snapshot(tmp_path: Path) -> None:
    store = started(RealDisk(tmp_path), segment_bytes=20_000)
    problems: list[BaseException] = []
    is_over = threading.Event()

    def repeat(act: Callable[[], object]) -> None:
        try:
            while not is_over.is_set():
                act()
        except BaseException as error:
            problems.append(error)

    def renew() -> None:
        store.new_incarnation(1, b"12345678")
        store.proved([1])

    writer = store.begin_snapshot()

    def write() -> None:
        for partition in range(PARTITIONS):
            writer.write(partition, [record(partition)])
        writer.finish()

    acts = [lambda: repeat(store.sync), lambda: repeat(renew), write]
    threads = [threading.Thread(target=act) for act in acts]
    for thread in threads:
        thread.start()
    for n in range(300):
        store.append([record(n)])
    is_over.set()
    for thread in threads:
        thread.join()
    last = store.identity.incarnation
    store.close()
    assert not problems
    again, found = recovered(RealDisk(tmp_path))
    assert held(found) == replayed(record(n) for n in range(300)) and found.complete
    assert again.identity.incarnation == last
    again.close()


APPENDING = """
import sys
from tests.storage.stores import record, started
from dynamo_ray.storage.disk import RealDisk
store = started(RealDisk(sys.argv[1]), segment_bytes=50_000)
n = 0
while True:
    store.append([record(n)])
    print(n, flush=True)
    n += 1
"""


@pytest.mark.extended
def test_killed_process_loses_no_record_whose_append_had_returned(tmp_path: Path) -> None:
    root = Path(__file__).resolve().parents[2]
    child = subprocess.Popen(
        [sys.executable, "-c", APPENDING, str(tmp_path)],
        cwd=root,
        env={**os.environ, "PYTHONPATH": str(root)},
        stdout=subprocess.PIPE,
        text=True,
    )
    assert child.stdout is not None
    with child.stdout:
        printed = [int(child.stdout.readline()) for _ in range(500)]
        child.kill()
        printed += [int(line) for line in child.stdout.read().split("\n")[:-1]]
    child.wait()
    found = looked_at(RealDisk(tmp_path))
    assert found.complete and found.position - 1 in (printed[-1], printed[-1] + 1)
    assert held(found) == replayed(record(n) for n in range(found.position))


def test_clean_stop_is_recorded_again_after_its_frame_was_deleted_with_the_log() -> None:
    disk = MemoryDisk()
    store = started(disk)
    store.append([record(0)])
    store.close()
    store = started(disk)
    writer = store.begin_snapshot()
    writer.write(0, [record(0)])
    writer.finish()
    store.release_log()
    store.close()
    assert recovered(disk, boot_id="another boot")[1].complete
