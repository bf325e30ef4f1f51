"""Tests in which the disk fills up at each disk change, and the node is killed or keeps running.

Recovery must return exactly the records that the log accepted, plus at most a failed append that
could not be truncated. The node's recorded promises to keep received slots must also survive.
"""

from collections.abc import Iterator
from contextlib import suppress

import pytest

from dynamo_ray.storage.codec import Record
from dynamo_ray.storage.errors import AppendFailedError, SnapshotFailedError, WriteFailedError
from dynamo_ray.storage.store import Store
from tests.storage.disks import MemoryDisk, Stopped
from tests.storage.stores import (
    PARTITIONS,
    RANDOM8,
    Held,
    held,
    looked_at,
    record,
    recovered,
    replayed,
    started,
)

SEGMENT = 1500
Group = list[Record]
# Disk changes between the disk filling up and the kill. The last value means no kill.
KILL_DELAYS = (1, 3, 1 << 30)
# Disk changes after which a briefly full disk has free space again.
BRIEFLY_FULL_CHANGES = 3


class FillingDisk(MemoryDisk):
    """A disk that has only `room` free bytes from its change number `full_at` on.

    If `how` is "jams", truncation then fails too. If it is "briefly", space soon becomes free.
    """

    def __init__(self, full_at: int = -1, room: int = 0, how: str = "") -> None:
        super().__init__()
        self.full_at, self.room_then, self.how = full_at, room, how

    def _stops(self, call: str, path: str) -> bool:
        if self.changes + 1 == self.full_at:
            self.room, self.truncate_fails = self.room_then, self.how == "jams"
        elif self.how == "briefly" and self.changes + 1 == self.full_at + BRIEFLY_FULL_CHANGES:
            self.room = None
        return super()._stops(call, path)


class Scenario:
    """One run of the full-disk scenario, which tracks the record groups that the log accepted."""

    def __init__(self, disk: FillingDisk, durability: str) -> None:
        self.disk, self.durability = disk, durability
        self.took: list[Group] = []
        self.durable = 0
        self.unsure: list[Group] = []
        self.granted: dict[int, tuple[int, int]] = {}
        self.begun: dict[int, tuple[int, int]] = {}
        self._has_incarnation = False

    def run(self) -> None:
        """Run two rounds of appends, a sync, a slot promise, a snapshot and log deletion."""
        store, _ = recovered(self.disk, SEGMENT, durability=self.durability)
        for turn in range(2):
            for n in range(3):
                self.append(store, [record(10 * turn + n), record(n, size=30 + turn)])
            store.sync()
            self.durable = len(self.took)
            self.promise(store, turn)
            with suppress(SnapshotFailedError):
                self.snapshot(store, 10 * turn + 5)
                with suppress(AppendFailedError, WriteFailedError):
                    (store.release_log if turn else store.cut_log)()
            self.append(store, [Record(1, b"key 1", None, b"")])

    def append(self, store: Store, group: Group) -> None:
        if not self._has_incarnation:
            self.renew(store)
        self.unsure = [group]
        try:
            store.append(group)
        except AppendFailedError as error:
            self.unsure = [] if error.cut_back else [group]
            self.renew(store)
            return
        self.unsure = []
        self.took.append(group)

    def renew(self, store: Store) -> None:
        try:
            store.new_incarnation(1_000, RANDOM8)
        except WriteFailedError:
            self._has_incarnation = False
        else:
            self._has_incarnation, self.durable = True, len(self.took)

    def promise(self, store: Store, partition: int) -> None:
        self.begun = {**self.granted, partition: (1, 7)}
        with suppress(WriteFailedError):
            store.grant({partition: (1, 7)})
            self.granted = self.begun
        self.begun = self.granted

    def snapshot(self, store: Store, n: int) -> None:
        """Write a snapshot that already includes record `n`, whose append may then fail."""
        writer = store.begin_snapshot()
        try:
            for partition in range(PARTITIONS):
                now = replayed(one for group in self.took for one in group)
                if partition == n % PARTITIONS:
                    now[record(n).key] = partition, record(n).state or b""
                rows = [Record(p, key, state, b"") for key, (p, state) in now.items()]
                writer.write(partition, [row for row in rows if row.partition == partition])
            self.append(store, [record(n)])
            writer.finish()
        except SnapshotFailedError:
            writer.abandon()
            raise

    def may_find(self, least: int) -> Iterator[Held]:
        """Yield each result that recovery may return if at least `least` groups were durable."""
        for groups in (self.took, self.took + self.unsure):
            for count in range(least, len(groups) + 1):
                yield replayed(one for group in groups[:count] for one in group)


def runs(durability: str, room: int, how: str) -> Iterator[tuple[tuple[int, int], Scenario]]:
    """Yield ((n, kill delay), scenario) for runs in which the disk fills up at its change n."""
    whole = Scenario(FillingDisk(), durability)
    whole.run()
    assert whole.disk.changes > 70
    for full_at in range(8, whole.disk.changes + 1):
        for soon in KILL_DELAYS:
            scenario = Scenario(FillingDisk(full_at, room, how), durability)
            scenario.disk.stop_at = full_at + soon
            with suppress(Stopped):
                scenario.run()
            yield (full_at, soon), scenario


@pytest.mark.extended
@pytest.mark.parametrize("how", ["", "jams", "briefly"])
@pytest.mark.parametrize("room", [0, 200])
def test_kill_on_a_full_disk_loses_no_record_the_log_accepted(room: int, how: str) -> None:
    for when, scenario in runs("written", room, how):
        found = looked_at(scenario.disk.killed())
        assert held(found) in scenario.may_find(len(scenario.took)), (when, found.notes)
        assert found.complete and not found.suspect, (when, found.notes)
        store, _ = recovered(scenario.disk.killed())
        assert store.granted in (scenario.granted, scenario.begun), when


@pytest.mark.extended
@pytest.mark.parametrize("room", [0, 200])
def test_power_loss_on_a_full_disk_loses_no_fsynced_record(room: int) -> None:
    for when, scenario in runs("synced", room, ""):
        left = scenario.disk.unplugged("synced", "synced")
        found = looked_at(left, boot_id="boot 2", durability="synced")
        assert held(found) in scenario.may_find(scenario.durable), (when, found.notes)
        assert found.complete and not found.suspect, (when, found.notes)


def test_log_that_a_snapshot_covers_is_released_on_a_completely_full_disk() -> None:
    disk, records = MemoryDisk(), [record(n) for n in range(12)]
    store = started(disk, SEGMENT)
    for one in records:
        store.append([one])
    writer = store.begin_snapshot()
    for partition in range(PARTITIONS):
        writer.write(partition, [one for one in records if one.partition == partition])
    writer.finish()
    disk.room = 0
    store.release_log()
    assert not store.has_covered
    assert held(looked_at(disk.killed())) == replayed(records)
