"""Tests that a process kill or a power loss at any disk change loses no durable record.

One scenario covers appends, syncs, a snapshot during appends, log deletion, a clean stop and a
restart. It is run repeatedly, and crashes one disk change later each time. Recovery must then
succeed and return a prefix of the appends that includes all durable ones. Partitions that are not
doubted must be correct, and the node must be able to append again.
"""

from collections.abc import Hashable, Iterator
from functools import cache

import pytest

from dynamo_ray.storage.codec import Record
from tests.storage.disks import BYTES_LEFT, NAMES_LEFT, MemoryDisk, Stopped
from tests.storage.stores import (
    PARTITIONS,
    RANDOM8,
    held,
    looked_at,
    record,
    recovered,
    replayed,
    started,
)

SEGMENT = 1500
GROUPS = [
    [record(0), record(1)],
    [record(2)],
    [Record(1, b"key 1", b"newer", b"node-abc")],
    [record(3), record(4)],
    [Record(0, b"key 0", None, b"")],
    [record(5), record(6, size=200)],
    [Record(2, b"key 2", b"newest", b"")],
]


class Scenario:
    """One run of the crash scenario, which counts the record groups appended and made durable."""

    def __init__(self, disk: MemoryDisk, durability: str) -> None:
        self.disk = disk
        self.durability = durability
        self.begun = 0
        self.appended = 0
        self.durable = 0
        self.incarnations: list[bytes] = []

    def run(self) -> None:
        for _ in self.steps():
            pass

    def steps(self) -> Iterator[None]:
        store, _ = recovered(self.disk, SEGMENT, durability=self.durability)
        self.incarnations.append(store.new_incarnation(1_000, RANDOM8))
        for group in GROUPS[:3]:
            self.append(store, group)
            yield
        self.sync(store)
        writer = store.begin_snapshot()
        for partition in range(PARTITIONS):
            if partition == 3:
                self.append(store, GROUPS[3])
            now = replayed(one for group in GROUPS[: self.appended] for one in group)
            kept = {b"key 1": b"node-abc"}
            writer.write(
                partition,
                [Record(p, k, s, kept.get(k, b"")) for k, (p, s) in now.items() if p == partition],
            )
            yield
        self.append(store, GROUPS[4])
        writer.finish()
        store.cut_log()
        yield
        self.append(store, GROUPS[5])
        self.sync(store)
        store.close()
        self.durable = self.appended
        store, found = recovered(self.disk, SEGMENT, durability=self.durability)
        assert found.complete
        self.incarnations.append(store.new_incarnation(1_000, RANDOM8))
        self.append(store, GROUPS[6])

    def append(self, store, group) -> None:  # type: ignore[no-untyped-def]
        self.begun += 1
        store.append(group)
        self.appended = self.begun

    def sync(self, store) -> None:  # type: ignore[no-untyped-def]
        store.sync()
        self.durable = self.appended


@cache
def crashed_runs(durability: str) -> list[tuple[int, Scenario]]:
    """Return (n, scenario) for each disk change n, with the scenario run until a crash there."""
    ended: list[tuple[int, Scenario]] = []
    while True:
        scenario = Scenario(MemoryDisk(), durability)
        scenario.disk.stop_at = stop = len(ended) + 1
        try:
            scenario.run()
        except Stopped:
            ended.append((stop, scenario))
        else:
            return ended


def states_after(least: int, most: int) -> list[dict[bytes, tuple[int, bytes]]]:
    return [replayed(one for group in GROUPS[:n] for one in group) for n in range(least, most + 1)]


def test_crash_test_scenario_covers_over_70_crash_points() -> None:
    assert len(crashed_runs("written")) > 70


@pytest.mark.extended
def test_kill_at_any_disk_operation_loses_no_appended_record() -> None:
    for stop, scenario in crashed_runs("written"):
        left = scenario.disk.killed()
        found = looked_at(left)
        assert held(found) in states_after(scenario.appended, scenario.begun), stop
        assert found.complete and not found.quarantined, (stop, found.notes)
        assert_node_continues(left, scenario, "boot 1")


@pytest.fixture(scope="module")
def tried() -> set[Hashable]:
    """The crash cases already checked. Many kinds of power loss leave identical disks."""
    return set()


@pytest.mark.extended
@pytest.mark.parametrize("how", BYTES_LEFT)
@pytest.mark.parametrize("names", NAMES_LEFT)
def test_power_loss_at_any_disk_operation_loses_no_fsynced_record(
    names: str, how: str, tried: set[Hashable]
) -> None:
    for stop, scenario in crashed_runs("synced"):
        left = scenario.disk.unplugged(names, how)
        case = stop, how == "garbage", frozenset(left.contents().items()), frozenset(left.now)
        if case in tried:
            continue
        found = looked_at(left, boot_id="boot 2", durability="synced")
        assert not found.suspect, (stop, found.notes)
        assert any(
            all(held(found).get(key) == what for key, what in truth.items() if trusted(found, what))
            for truth in states_after(scenario.durable, scenario.begun)
        ), (stop, scenario.disk.calls[-1])
        if how != "garbage":
            assert found.complete and held(found) in states_after(scenario.durable, scenario.begun)
        assert_node_continues(left, scenario, "boot 2")
        tried.add(case)


def trusted(found, what) -> bool:  # type: ignore[no-untyped-def]
    """Return whether the partition of `what`, a (partition, state) pair, is not doubted."""
    return what[0] not in found.doubted


def assert_node_continues(left: MemoryDisk, scenario: Scenario, boot_id: str) -> None:
    """Assert that the node restarts with a new incarnation and can append a recoverable record."""
    before = held(looked_at(left.killed(), boot_id=boot_id))
    store = started(left, boot_id=boot_id, durability="synced")
    assert store.identity.incarnation not in scenario.incarnations
    store.append([record(77)])
    assert held(looked_at(left.killed(), boot_id=boot_id)) == {**before, **replayed([record(77)])}


def test_log_that_lost_records_in_a_power_loss_counts_as_incomplete() -> None:
    for stop, scenario in crashed_runs("written"):
        left = scenario.disk.unplugged("synced", "synced")
        found = looked_at(left, boot_id="boot 2")
        lost = scenario.appended > scenario.durable and held(found) not in states_after(
            scenario.appended, scenario.begun
        )
        assert not (lost and found.complete), stop
