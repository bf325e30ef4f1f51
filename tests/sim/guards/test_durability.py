"""Mutation tests for the safeguards of logging and recovery."""

from contextlib import suppress
from dataclasses import replace

import pytest

from dynamo_ray.core.anti_entropy import rebuild
from dynamo_ray.core.coordination import get
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.messages import Fetched
from dynamo_ray.core.node.held_replies import HeldReplies
from dynamo_ray.core.node.unlogged import LogBacklog
from dynamo_ray.core.replica import replica
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.replica.unpersisted import WriteQueue
from dynamo_ray.core.transfer import source, target
from dynamo_ray.server.node.storage import NodeStorage
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.network import LinkQuality
from dynamo_ray.storage import recovery, snapshot
from dynamo_ray.storage.errors import StorageError, SyncFailedError
from dynamo_ray.storage.log import Log, segment_path
from dynamo_ray.storage.store import Store
from tests.sim.guards.scenarios import (
    ONE_COPY,
    REPLACING,
    STRICT,
    THREE,
    down,
    first_owner_crashes_after_minting,
    no_fault,
    point,
)
from tests.support.guards import MS, Guard, Patch, Roles

# Most keys are not written again before the end.
MANY_KEYS = replace(ONE_COPY, keys=12, styles=("mixed",) * 12)
LOSSY = LinkQuality(kept_by_cut=0.0)


SYNCED = replace(ONE_COPY, durability="synced", sync_us=20 * MS)
# No stand-in delivers the writes that an owner misses, and fsyncs are rare.
NO_STAND_IN = replace(STRICT, nodes=3, operations=40, sync_s=5.0)
REAL = replace(STRICT, real_storage=True)
# Siblings accumulate, so that most of a snapshot is data that later puts do not replace.
SIBLINGS = replace(
    REAL,
    partitions=1,
    keys=6,
    styles=("concurrent",) * 6,
    operations=14,
    think_us=60 * MS,
    context_share=0.9,
    delete_share=0.0,
)
REAL_SYNCED = replace(REAL, durability="synced", sync_us=500, partitions=1, delete_share=0.0)


def disks_are_full(roles: Roles) -> list[Fault]:
    return [down(role, at, 120, "full") for at in (50, 300, 550) for role in roles[:2]]


def disk_fills_up_between_append_and_fsync(roles: Roles) -> list[Fault]:
    return [point("full", roles[0], roles[0], "appended", count, 30) for count in (1, 3, 5, 7)]


def disk_fills_up_repeatedly(roles: Roles) -> list[Fault]:
    """Restart the first owner, then fill its disk many times for 45 ms each."""
    moments = [down(roles[0], at, 45, "full") for at in range(600, 2000, 97)]
    return [down(roles[0], 10, 500), *moments]


def power_loss_after_hint_delivery(roles: Roles) -> list[Fault]:
    return [down(roles[0], 10, 300), point("power", roles[0], roles[0], "appended", 1, 100)]


def power_loss_erases_a_write_at_one_owner(roles: Roles) -> list[Fault]:
    """Make one of two owners that acknowledged a write lose it, then cut off the other."""
    third, other = down(roles[2], 0, 230, "split"), down(roles[1], 235, 2000, "split")
    return [third, down(roles[0], 225, 20, "power"), other]


def power_loss_erases_a_write_at_two_owners(roles: Roles) -> list[Fault]:
    """Make two owners lose a write that all three acknowledged, while the third is cut off."""
    away = down(roles[2], 240, 4000, "split")
    return [away, *(down(role, 250, 20, "power") for role in roles[:2])]


def power_loss_after_a_failed_fsync(roles: Roles) -> list[Fault]:
    """Fail the minting node's fsync, and cut its power when another owner receives the write."""
    minter, other = roles[:2]
    return [
        point(kind, minter, host, event, count, 50)
        for count in (2, 5)
        for kind, host, event in (("fsync", minter, "Mint"), ("power", other, "Merge"))
    ]


def fsync_fails_and_power_is_lost_during_the_restart(roles: Roles) -> list[Fault]:
    fails = point("fsync", roles[0], roles[0], "Mint", 2, 50)
    return [fails, point("power", roles[0], roles[0], "incarnation", 1, 50)]


def files_are_damaged_while_a_node_is_down(roles: Roles) -> list[Fault]:
    return [down(roles[0], at, 100) for at in (200, 500)] + [
        down(roles[0], at, 20, "flip") for at in (220, 240, 520, 540)
    ]


def snapshot_is_damaged(roles: Roles) -> list[Fault]:
    """Flip bits in the first snapshot, which is taken after 700 ms, then crash the node."""
    bits = replace(down(roles[0], 775, 20, "flip"), other="snap-0000000000000001/p")
    return [bits, down(roles[0], 780, 60)]


def power_loss_and_a_damaged_log(roles: Roles) -> list[Fault]:
    """Cut the power right after an fsync, and damage the last synced frame of the log."""
    bit = replace(point("flip", roles[0], roles[0], "synced", 1, 20), other="log-")
    return [point("power", roles[0], roles[0], "synced", 1, 100), *[bit] * 3]


def files_are_unreadable_at_startup(roles: Roles) -> list[Fault]:
    return [down(roles[0], at, 60, "unreadable") for at in (150, 350, 550)]


def both_owners_that_acknowledged_a_write_crash(roles: Roles) -> list[Fault]:
    """Cut off one owner during some writes, then crash the two that acknowledged them."""
    away = down(roles[2], 0, 200, "split")
    return [away, down(roles[0], 210, 500), down(roles[1], 210, 500)]


def one_owner_misses_writes_and_another_is_replaced(roles: Roles) -> list[Fault]:
    """Let one owner miss writes, then replace a second owner and cut off the remaining one."""
    behind = down(roles[2], 0, 300, "split")
    return [behind, Fault("replace", roles[0], at_us=290 * MS), down(roles[1], 292, 500, "split")]


def no_undo(patch: Patch) -> None:
    def undo(self: WriteQueue, *rest: object) -> list[object]:
        self._queue.clear()
        return []

    patch.setattr(WriteQueue, "undo", undo)


def undo_all(patch: Patch) -> None:
    original = WriteQueue.undo
    patch.setattr(
        WriteQueue, "undo", lambda self, maps, puts, hints, n: original(self, maps, puts, hints, 0)
    )


def reads_do_not_wait(patch: Patch) -> None:
    patch.setattr(WriteQueue, "pending_at", lambda self, keys: 0)


def answer_at_once(patch: Patch) -> None:
    patch.setattr(HeldReplies, "is_due", lambda self, reply: True)


def handoff_not_durable(patch: Patch) -> None:
    def persist(self: replica.Replica, *args: object, durable: bool = False) -> object:
        return original(self, *args[:4])  # type: ignore[arg-type]

    original = replica.Replica._persist
    patch.setattr(replica.Replica, "_persist", persist)


def missed_records_forgotten(patch: Patch) -> None:
    patch.setattr(LogBacklog, "on_append_failed", lambda self: None)


def stand_in_without_key_counts(patch: Patch) -> None:
    def on_fetched(self: get.Get, name: bytes, fetched: Fetched) -> object:
        if name not in self._answers:
            self._counted.add(name)
        return original(self, name, fetched)

    original = get.Get.on_fetched
    patch.setattr(get.Get, "on_fetched", on_fetched)


def nothing_doubted(patch: Patch) -> None:
    def init_replica(self: NodeStorage, to: Replica) -> None:
        original(self, to)
        to.doubted = frozenset()

    original = NodeStorage.init_replica
    patch.setattr(NodeStorage, "init_replica", init_replica)


def doubting_owner_counts(patch: Patch) -> None:
    def on_fetched(self: get.Get, name: bytes, fetched: Fetched) -> object:
        is_owner = name in self._route.owners
        return original(self, name, replace(fetched, complete=fetched.complete or is_owner))

    original = get.Get.on_fetched
    patch.setattr(get.Get, "on_fetched", on_fetched)


def doubting_owner_ends_doubt(patch: Patch) -> None:
    def on_end(self: rebuild.Rebuild, task, *outcome) -> None:
        self._running[task.partition].is_peer_complete = True
        original(self, task, *outcome)

    original = rebuild.Rebuild.on_end
    patch.setattr(rebuild.Rebuild, "on_end", on_end)


def fsync_is_tried_again(patch: Patch) -> None:
    def sync(self: Store) -> None:
        try:
            original(self)
        except SyncFailedError:
            original(self)

    original = Store.sync
    patch.setattr(Store, "_give_up", lambda self, error: None)
    patch.setattr(Store, "sync", sync)


def tail_is_believed(patch: Patch) -> None:
    patch.setattr(Log, "rewrite_tail", lambda self: None)


def damage_is_skipped(patch: Patch) -> None:
    def run(self: recovery.Replay) -> None:
        original(self)
        self.found.quarantined, self.found.suspect = frozenset(), False

    original = recovery.Replay.run
    patch.setattr(recovery.Replay, "run", run)


def any_checksum_fits(patch: Patch) -> None:
    class Same:
        def update(self, part: bytes) -> None:
            pass

        def hexdigest(self) -> str:
            return ""

    patch.setattr(snapshot, "_checksum", lambda content: Same())


def any_end_is_torn(patch: Patch) -> None:
    def run(self: recovery.Replay) -> None:
        original(self)
        self.ends_unclear = False

    original = recovery.Replay.run
    patch.setattr(recovery.Replay, "run", run)


def unreadable_segment_skipped(patch: Patch) -> None:
    def content(self: recovery.Replay, number: int) -> bytes | None:
        with suppress(StorageError):
            return self._disk.read(segment_path(number))
        return None

    patch.setattr(recovery.Replay, "_content", content)
    patch.setattr(recovery.Replay, "_length", lambda *args: len(content(*args) or b""))


def newcomers_count(patch: Patch) -> None:
    def on_placement(self: source.TransferSource, placement: Placement) -> None:
        doubted = self._replica.doubted
        original(self, placement)
        self._replica.doubted = doubted

    original = source.TransferSource.on_placement
    patch.setattr(source.TransferSource, "on_placement", on_placement)
    nothing_doubted(patch)
    everything = property(lambda self: frozenset(range(1000)))
    patch.setattr(target.TransferTarget, "promised", everything)


GUARDS = (
    Guard(
        "persist-first",
        "a node rolls back a change that it failed to log",
        no_undo,
        ONE_COPY,
        disks_are_full,
        ("no_breach", "nothing_invented"),
    ),
    Guard(
        "persist-first",
        "a node never rolls back a change that it has logged",
        undo_all,
        SYNCED,
        disk_fills_up_between_append_and_fsync,
        ("no_breach", "nothing_lost"),
    ),
    Guard(
        "persist-first",
        "a read waits until the data that it returns is in the log",
        reads_do_not_wait,
        replace(THREE, append_us=30 * MS),
        no_fault,
        ("no_breach",),
    ),
    Guard(
        "durable-release",
        "a change is logged before it is acknowledged",
        answer_at_once,
        ONE_COPY,
        first_owner_crashes_after_minting,
        ("no_breach", "nothing_lost"),
    ),
    Guard(
        "durable-release",
        "a stand-in keeps its copy until the owner has fsynced it",
        handoff_not_durable,
        ONE_COPY,
        power_loss_after_hint_delivery,
        ("no_breach", "nothing_lost"),
    ),
    Guard(
        "durable-release",
        "at durability `memory`, a node retries failed log appends",
        missed_records_forgotten,
        replace(MANY_KEYS, durability="memory", operations=12, think_us=150 * MS),
        disk_fills_up_repeatedly,
        ("no_breach",),
    ),
    Guard(
        "proven-copies",
        "a stand-in that lacks the key does not count towards R",
        stand_in_without_key_counts,
        replace(STRICT, nodes=6, strict_share=0.5, link_quality=LOSSY),
        both_owners_that_acknowledged_a_write_crash,
        ("reads_see_writes",),
    ),
    Guard(
        "proven-copies",
        "a node doubts its partitions if its last log records may be lost",
        nothing_doubted,
        NO_STAND_IN,
        power_loss_erases_a_write_at_one_owner,
        ("reads_see_writes", "no_breach"),
    ),
    Guard(
        "proven-copies",
        "an owner that doubts a partition does not count towards R",
        doubting_owner_counts,
        NO_STAND_IN,
        power_loss_erases_a_write_at_one_owner,
        ("reads_see_writes",),
    ),
    Guard(
        "proven-copies",
        "a partition stays doubted if it was copied from an owner that also doubts it",
        doubting_owner_ends_doubt,
        replace(STRICT, nodes=3, r=1, w=3, operations=40, sync_s=5.0),
        power_loss_erases_a_write_at_two_owners,
        ("reads_see_writes",),
    ),
    Guard(
        "proven-copies",
        "a node exits after a failed fsync instead of retrying it",
        fsync_is_tried_again,
        REAL_SYNCED,
        power_loss_after_a_failed_fsync,
        ("no_breach",),
    ),
    Guard(
        "proven-copies",
        "after a failed fsync, the restarted node rewrites the tail of its log",
        tail_is_believed,
        REAL_SYNCED,
        fsync_fails_and_power_is_lost_during_the_restart,
        ("no_breach",),
    ),
    Guard(
        "proven-copies",
        "a new owner counts towards R only once it has copied the partition",
        newcomers_count,
        REPLACING,
        one_owner_misses_writes_and_another_is_replaced,
        ("reads_see_writes",),
    ),
    Guard(
        "checked-bytes",
        "a damaged log record makes the node doubt the partition",
        damage_is_skipped,
        REAL,
        files_are_damaged_while_a_node_is_down,
        ("no_breach",),
    ),
    Guard(
        "checked-bytes",
        "a node verifies its snapshot's checksums",
        any_checksum_fits,
        SIBLINGS,
        snapshot_is_damaged,
        ("no_breach",),
    ),
    Guard(
        "checked-bytes",
        "corruption at the log's tail is not mistaken for a torn write",
        any_end_is_torn,
        REAL_SYNCED,
        power_loss_and_a_damaged_log,
        ("no_breach",),
    ),
    Guard(
        "checked-bytes",
        "an unreadable log segment is not treated as missing",
        unreadable_segment_skipped,
        REAL,
        files_are_unreadable_at_startup,
        ("no_breach",),
    ),
)


@pytest.mark.extended
@pytest.mark.parametrize("guard", GUARDS, ids=str)
def test_simulation_fails_if_a_safeguard_is_removed_and_passes_with_it(
    guard: Guard, short_settling, first_seed
) -> None:
    guard.check(first_seed)
