"""The contract of `DurableLog`, tested on the logs of ordinary keys and of exact keys."""

import pytest

from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.messages.effects import Persist
from dynamo_ray.core.node.space import DiskSpace
from dynamo_ray.core.settings import Settings
from dynamo_ray.process import runtime
from dynamo_ray.server.node.recovery_progress import RecoveryProgress
from dynamo_ray.server.node.register_store import open_registers
from dynamo_ray.server.node.storage import open_storage
from dynamo_ray.storage import disk as disks
from dynamo_ray.storage.codec import Columns
from tests.storage.disks import MemoryDisk

MEMBER = Member(b"N" * 8, "n1")
CONFIG = ClusterConfig(b"C" * 16, "carts", Settings(partitions=1), (MEMBER,))
STATE = b"state"


class ProcessEnded(BaseException):
    pass


def end_process(why):
    raise ProcessEnded(why)


class Machine:
    """A node's folders in memory, with one of its logs and the keys that this log recovered."""

    def __init__(self, kind):
        self.kind, self.folders, self.boots, self.now = kind, {}, 0, 0.0
        self.wall_ms = 1_800_000_000_000  # at the monotonic time 0

    def disk_at(self, path):
        return self.folders.setdefault(path, MemoryDisk())

    def restart_after_power_loss(self):
        self.folders = {at: one.unplugged("synced", "synced") for at, one in self.folders.items()}
        self.boots += 1
        self.log = store = open_storage(
            CONFIG, MEMBER, "n1", self.boots == 1, RecoveryProgress("n1")
        )
        if self.kind == "exact":
            store = open_registers("n1", CONFIG, MEMBER)
            self.log = store.log
        self.incarnation = self.log.new_incarnation(1000)
        return set(store.maps[0])

    def append(self, *keys):
        numbered = enumerate(keys, self.log.appended + 1)
        return self.log.append([Persist(at, [0], [key], [STATE], ()) for at, key in numbered])


@pytest.fixture(params=["ordinary", "exact"])
def machine(request, monkeypatch):
    machine = Machine(request.param)
    monkeypatch.setattr(disks, "disk_at", machine.disk_at)
    monkeypatch.setattr(disks, "boot_id", lambda: f"boot {machine.boots}")
    monkeypatch.setattr(runtime, "monotonic", lambda: machine.now)
    monkeypatch.setattr(runtime, "wall_ms", lambda: int(machine.now * 1000) + machine.wall_ms)
    monkeypatch.setattr(runtime, "end_process", end_process)
    machine.restart_after_power_loss()
    return machine


def test_synced_records_survive_a_power_loss(machine):
    assert machine.append(b"a", b"b") is None and machine.log.appended == 2
    machine.log.sync()
    machine.append(b"unsynced")
    assert machine.restart_after_power_loss() == {b"a", b"b"}


def test_full_disk_is_reported_and_the_log_continues_once_there_is_space(machine):
    log = machine.log
    machine.append(b"before")
    log.disk.room = 10
    assert machine.append(b"refused").cut_back and log.appended == 1
    assert log.new_incarnation(2000) == b""
    log.disk.room = None
    assert log.new_incarnation(2000) and machine.append(b"after") is None
    log.sync()
    assert machine.restart_after_power_loss() == {b"before", b"after"}


@pytest.mark.parametrize(
    ("method", "args"),
    [
        ("sync", ()),
        ("begin_snapshot", ()),
        ("new_incarnation", (2000,)),
        ("proved", (frozenset({0}),)),
    ],
)
def test_failed_fsync_ends_the_process(machine, method, args):
    machine.log.store.doubt(frozenset({0}))
    machine.append(b"a")
    machine.log.disk.refuses_to_sync = True
    with pytest.raises(ProcessEnded):
        getattr(machine.log, method)(*args)


def test_unexpected_error_in_an_append_ends_the_process(machine, monkeypatch):
    monkeypatch.setattr(machine.log.store, "append_columns", lambda columns: 1 / 0)
    with pytest.raises(ProcessEnded):
        machine.append(b"a")


@pytest.mark.parametrize("machine", ["ordinary"], indirect=True)
def test_unexpected_error_while_preparing_a_paxos_log_append_ends_the_process(machine, monkeypatch):
    registers = open_registers("n1", CONFIG, MEMBER)
    monkeypatch.setattr(registers, "_renew", lambda: 1 / 0)
    with pytest.raises(ProcessEnded):
        registers._append([])


def test_incarnations_increase_across_power_losses_although_the_clock_goes_back(machine):
    before = machine.log.new_incarnation(1 << 44)
    machine.restart_after_power_loss()
    assert machine.incarnation > before


def test_snapshot_is_due_once_most_keys_of_the_last_one_are_gone(machine):
    machine.append(b"a")
    machine.now += CONFIG.settings.times.snapshot_s / 2
    spaces = (DiskSpace(10**12, 10**12, held, 0, 0, replaced=10**9) for held in (10**9, 10**8))
    assert list(map(machine.log.wants_snapshot, spaces)) == [False, True]


def test_snapshot_replaces_the_log_and_is_not_repeated_without_new_records(machine):
    log = machine.log
    machine.append(b"a")
    assert not log.wants_snapshot(None)
    machine.now += CONFIG.settings.times.snapshot_s
    assert log.wants_snapshot(None)
    snapshot = log.begin_snapshot()
    snapshot.write_columns(0, [Columns([0], [b"a"], [STATE], [])])
    snapshot.finish()
    log.on_snapshot(snapshot)
    machine.now += CONFIG.settings.times.snapshot_s
    assert log.store.release_log() and not log.wants_snapshot(None)
    assert machine.restart_after_power_loss() == {b"a"}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("logged", "due_h"), [(10, 12), (50_000, 12), (70_000, 1)])
def test_snapshot_waits_half_a_day_unless_a_sixteenth_was_logged(machine, logged, due_h, restarts):
    machine.append(b"a")
    snapshot = machine.log.begin_snapshot()
    snapshot.write_columns(0, [Columns([0, 0], [b"a", b"b"], [STATE, b"s" * 10**6], [])])
    snapshot.finish()
    machine.log.on_snapshot(snapshot)
    if restarts:
        machine.restart_after_power_loss()
    machine.append(b"k" * logged)
    for hour in range(26):
        assert machine.log.wants_snapshot(None) == (hour >= due_h), hour
        machine.now += 3600


@pytest.mark.parametrize(("clock_step_h", "is_due"), [(11, False), (12, True), (-1, True)])
def test_restarted_node_counts_from_the_date_of_its_snapshot(machine, clock_step_h, is_due):
    machine.wall_ms += 100 * 3_600_000
    machine.log.begin_snapshot().finish()
    machine.append(b"a")
    machine.log.sync()
    machine.wall_ms += clock_step_h * 3_600_000
    machine.restart_after_power_loss()
    assert machine.log.wants_snapshot(None) == is_due


def test_closing_syncs_the_log_and_a_late_sync_does_nothing(machine):
    machine.append(b"a")
    machine.log.close()
    machine.log.disk.refuses_to_sync = True
    machine.log.sync()
    assert machine.restart_after_power_loss() == {b"a"}
