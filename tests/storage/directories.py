"""Small data directories with a known history, and the checks of what a recovery makes of them."""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple
from unittest import mock

import pytest

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.node.disk_check import Bookmarks
from dynamo_ray.core.node.disk_history import ANY_PARTITION, DiskHistory, Extent
from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.deltas import as_delta
from dynamo_ray.core.versions.version import Kind, State, Version, encode
from dynamo_ray.storage import log, recovery, window
from dynamo_ray.storage.codec import Record
from dynamo_ray.storage.errors import AppendFailedError, ReadFailedError, WriteFailedError
from dynamo_ray.storage.examine import examine
from dynamo_ray.storage.frames import SEGMENT_BYTES as HEADER_BYTES
from dynamo_ray.storage.log import list_segments, segment_path
from dynamo_ray.storage.old_copies.bookmarks import extent_of, load_bookmarks, save_bookmarks
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.repair import repair_store
from dynamo_ray.storage.store import Store
from tests.storage.disks import MemoryDisk, Stopped
from tests.storage.sectors import CUT_OFF, ONCE, ZEROED, BadBlock, Fault, every_fault, record_reads
from tests.storage.stores import (
    OTHER,
    PARTITIONS,
    RANDOM8,
    WRITER,
    held,
    opening,
    started,
    written_by_a_node,
)

KEYS = [b"%d" % number for number in range(12)]
KEYS_PER_PASS, PART_BYTES, SEGMENT_BYTES = 4, 1024, 3000
RUN = 1
ENDS = "closed", "killed", "rebooted"


class KeyRoom:
    """Has room for `most` keys besides the finished ones, and notes the shares that passes end."""

    def __init__(self, most: int) -> None:
        self.most, self.shares = most, []

    def is_short(self, maps: Any, share: float) -> bool:
        return sum(map(len, maps)) > self.most

    def on_pass_end(self, maps: Any, share: float) -> None:
        self.shares.append(share)


@contextmanager
def small_parts() -> Iterator[None]:
    with mock.patch.multiple(recovery, WHOLE_BYTES=HEADER_BYTES, STEP_BYTES=1):
        with mock.patch.object(window, "CHUNK_BYTES", PART_BYTES):
            yield


def fail_to_append(
    store: Store, disk: MemoryDisk, records: list[Record], is_torn: bool = False
) -> None:
    """Leave a frame for each record after the log's end. The last is partial if `is_torn`."""
    append, error = disk.append, WriteFailedError("log", 0, "Input/output error")

    def append_and_fail(path: str, content: bytes) -> None:
        append(path, content[:-1] if is_torn else content)
        raise error

    failing = dict(append=append_and_fail, truncate=mock.Mock(side_effect=error))
    with mock.patch.multiple(log, PAYLOAD_BYTES_MAX=0, PACKED_BYTES_MAX=0):
        with mock.patch.multiple(disk, **failing), pytest.raises(AppendFailedError):
            store.append(records)


class Result(NamedTuple):
    """The data, position and holes that a recovery has found."""

    states: dict[bytes, tuple[int, bytes]]
    hints: dict[bytes, bytes]
    position: int
    intact: dict[int, int]


def result_of(found: Recovery) -> Result:
    return Result(held(found), found.hints, found.position, dict(extent_of(found).intact))


class Directory:
    """A log with overwrites, deltas, removed keys, hints, a restart and `snapshots` snapshots.

    `end` says how its node ended. The log of exact keys has the durability `synced`.
    A failed write leaves two whole frames after the position `fails_at`, unless that is 0.
    """

    def __init__(
        self,
        seed: int,
        end: str,
        durability: str,
        snapshots: int,
        frames: int = 24,
        fails_at: int = 0,
    ) -> None:
        rng, self.disk, self._end = random.Random(seed), MemoryDisk(), end
        self._history: list[tuple[int, Record]] = []
        store = started(self.disk, SEGMENT_BYTES, durability=durability)
        save_bookmarks(self.disk, Bookmarks(DiskHistory(1, False, {RUN: Extent()})))
        snapshot_at = rng.sample(range(4, frames // 2), snapshots)
        for counter in range(1, frames + 1):
            self._append(store, counter, rng, removes=0.5 if counter > frames // 2 else 0.1)
            if store.position == fails_at:
                fail_to_append(store, self.disk, [written_by_a_node(1), written_by_a_node(2)])
                store.new_incarnation(1000, RANDOM8)
            if counter in snapshot_at:
                self._snapshot(store, is_cut=rng.random() < 0.5)
            if counter == frames // 2:
                store.close()
                store = started(self.disk, SEGMENT_BYTES, durability=durability)
        if end == "closed":
            store.close()
        else:
            store.sync()
        boot_id = "boot 2" if end == "rebooted" else "boot 1"
        self.options = opening(durability=durability, boot_id=boot_id)

    def _append(self, store: Store, counter: int, rng: random.Random, removes: float) -> None:
        version = Version(Dot(WRITER, counter), Kind.VALUE, 1, 0, counter.to_bytes(16), b"value")
        state = encode(State(Clock({WRITER: counter}), (version,)))
        records, logged = [], []
        for key in rng.sample(KEYS, rng.choice((1, 1, 2))):
            one = Record(partition_of(key, PARTITIONS), key, state, rng.choice((b"", b"", OTHER)))
            if rng.random() < removes:
                one = one._replace(state=None, hints=b"")
            records.append(one)
            is_delta = one.state and rng.random() < 0.25
            logged.append(one._replace(state=as_delta(state)) if is_delta else one)
        position = store.append(logged)
        self._history += [(position, one) for one in records]

    def _snapshot(self, store: Store, is_cut: bool) -> None:
        snapshot, kept = store.begin_snapshot(), [one for one in self._latest() if one.state]
        for partition in range(PARTITIONS):
            snapshot.write(partition, [one for one in kept if one.partition == partition])
        snapshot.finish()
        if is_cut:
            store.cut_log()

    def _latest(self) -> list[Record]:
        return list({one.key: one for _, one in self._history}.values())

    # ---- what is done to a copy of it

    def start(self, disk: MemoryDisk, room: KeyRoom | None = None) -> Recovery:
        """Recover in parts and passes, and save what is doubted."""
        with small_parts():
            store = Store.open(disk, self.options)
            found = store.recover(room=room or KeyRoom(KEYS_PER_PASS))
        store.new_incarnation(2000, RANDOM8)
        return found

    def repair(self, disk: MemoryDisk) -> Recovery:
        with small_parts():
            return repair_store(disk, self.options, RANDOM8)

    def look(self, disk: MemoryDisk) -> Recovery:
        """Recover in one pass, from whole files."""
        return Store.open(disk, self.options).recover()

    def faults(self, act: Callable[[MemoryDisk], Any], block: int) -> list[Fault]:
        """Return all faults that `act` can meet in the log, the snapshot and REACHED."""
        reads = record_reads(disk := self.disk.killed())
        act(disk)
        faults = every_fault(self.disk, reads, block)
        return [one for one in faults if one.path not in ("IDENTITY", "BOOKMARKS")]

    # ---- checks

    def check_start(self, fault: Fault) -> None:
        """Check a start, that it can be repeated, and that `data verify` predicts it."""
        found = self.start(disk := (bad := BadBlock(fault)).put_on(self.disk.killed()))
        self._check_losses(found, fault, disk)
        again = self.look(bad.put_on(disk.killed()))
        assert result_of(again) == result_of(found), "a second recovery differs"
        assert again.doubted >= found.doubted, "a second recovery has forgotten a doubt"
        if not fault.after and fault.way != ONCE:
            whole = self.look(BadBlock(fault).put_on(self.disk.killed()))
            with small_parts():
                seen = examine(BadBlock(fault).put_on(self.disk.killed()), self.options).found
            for other in whole, seen:
                assert result_of(other) == result_of(found), "one pass differs"
                assert (other.doubted, other.damages) == (found.doubted, found.damages)

    def check_repair(self, fault: Fault) -> None:
        disk = (bad := BadBlock(fault)).put_on(self.disk.killed())
        with suppress(ReadFailedError):  # the command then fails, and the node starts all the same
            self.repair(disk)
        self._check_losses(self.start(disk := bad.put_on(disk.killed())), fault, disk)

    def check_interrupted(self, act: Callable[[MemoryDisk], Any], fault: Fault) -> int:
        """Stop `act` at each change of the disk, and start. Return the number of cases."""
        cases = 0
        for step in range(1, 1000):
            disk = (bad := BadBlock(fault)).put_on(self.disk.killed())
            disk.stop_at = step
            with suppress(Stopped, ReadFailedError):
                act(disk)
            if disk.stop_at:
                return cases
            losses = [disk.unplugged(names, "synced") for names in ("synced", "written", "newest")]
            for left in disk.killed(), *losses:
                found = self.look(bad.put_on(left))
                self._check_losses(found, fault, left)
                cases += 1
        raise AssertionError("it does not end")

    def _check_losses(self, found: Recovery, fault: Fault, disk: MemoryDisk) -> None:
        """Check that each lost record causes a doubt, and a hole if an earlier state is back."""
        states = held(found)
        saved = load_bookmarks(disk.killed()).history.runs[RUN]
        extent = saved.limited_to(extent_of(found))
        for latest in self._latest():
            key, partition = latest.key, latest.partition
            state = states.get(key, (partition, None))[1]
            if (state, found.hints.get(key, b"")) == (latest.state, latest.hints):
                continue
            writes = [(at, one.state) for at, one in self._history if one.key == key]
            # Only the other nodes can notice that a log without a closing frame has lost its end.
            is_short = self._may_look_torn(fault) and (extent.data or 0) < writes[-1][0]
            assert partition in found.doubted or is_short, f"{key} is lost without a doubt"
            if state not in (None, latest.state):
                order = [one for _, one in writes]
                assert state in order, f"{key} has a state that was never written"
                replaced_at = writes[order.index(state) + 1][0]
                intact = min(
                    extent.intact.get(one, replaced_at) for one in (partition, ANY_PARTITION)
                )
                assert intact < replaced_at, f"an earlier state of {key} is back without a hole"

    def _may_look_torn(self, fault: Fault) -> bool:
        is_last = fault.path == segment_path(list_segments(self.disk)[-1])
        ways = {"closed": (), "killed": (CUT_OFF,), "rebooted": (CUT_OFF, ZEROED)}[self._end]
        return is_last and fault.way in ways
