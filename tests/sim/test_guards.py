"""Tests that removing the safeguard of any rule makes a scripted simulation fail.

Each test removes a guard by patching a function, so the production code needs no switches. It then
runs a fault schedule (`schedule`): a few faults around one hot key in a small cluster. Without the
guard, an expected checker must report a violation for one of a few seeds. With the guard, the same
seed must pass. The names of guards and fault schedules also appear in a table in
docs/operating/faults.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import pytest

from dynamo_ray.core.client.attempts import Attempts
from dynamo_ray.core.coordination import coordinator, get, minted_keys, put, requests
from dynamo_ray.core.membership import slots
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import Reply, Send
from dynamo_ray.core.messages.messages import Code, Fetch, Fetched, Merge, Mint, Refused
from dynamo_ray.core.messages.repair import (
    CommitTransfer,
    Compared,
    Confirm,
    Copied,
    Copy,
    Offer,
    Offered,
    Reap,
    TransferCommitted,
)
from dynamo_ray.core.node import node, write_admission
from dynamo_ray.core.node.unlogged import LogBacklog
from dynamo_ray.core.node.write_admission import WriteAdmission
from dynamo_ray.core.repair import (
    compare,
    forget,
    reap,
    rebuild,
    release,
    replacement,
    rounds,
    sync,
    transfer_source,
    transfer_target,
)
from dynamo_ray.core.repair.sync import Comparison
from dynamo_ray.core.replica import dot_allocator, forest, hints, merkle, replica
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.replica.unpersisted import Changes, WriteQueue
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions import merge as merging
from dynamo_ray.core.versions import mint
from dynamo_ray.core.versions.garbage import is_collectable
from dynamo_ray.core.versions.version import (
    MalformedStateError,
    State,
    clock_of,
    decode,
    encode,
    hide_expired,
    is_expired,
)
from dynamo_ray.server.node import server as servers
from dynamo_ray.server.node.storage import NodeStorage
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.network import LinkQuality
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run, run_seed
from dynamo_ray.storage import recovery, snapshot
from dynamo_ray.storage.errors import StorageError, SyncFailedError
from dynamo_ray.storage.log import Log, segment_path
from dynamo_ray.storage.store import Store

MS = 1000
Roles = tuple[str, ...]  # node names: the key's owners, then its stand-ins
Patch = pytest.MonkeyPatch


@dataclass(frozen=True)
class Guard:
    """A rule's safeguard, the patch that removes it, and the scenario that then fails."""

    rule: str
    name: str
    remove: Callable[[Patch], None]
    plan: Plan
    schedule: Callable[[Roles], list[Fault]]
    caught_by: tuple[str, ...]

    def __str__(self) -> str:
        return f"rule {self.rule}: {self.name}"


def down(role: str, at_ms: int, for_ms: int, kind: str = "crash") -> Fault:
    return Fault(kind, role, at_us=at_ms * MS, for_us=for_ms * MS)


def point(kind: str, role: str, host: str, event: str, count: int, for_ms: int = 200) -> Fault:
    return Fault(kind, role, for_us=for_ms * MS, after=(host, event, count))


def no_marks(patch: Patch) -> None:
    """Stop recording in a key's clock which puts may have been minted twice."""
    for module in (replica, minted_keys):
        patch.setattr(module, "with_mark", lambda state, mark: state)


def parts_of_a_put_are_shown(patch: Patch) -> None:
    """When a put that was minted twice is replaced, hide only the version that was read."""
    patch.setattr(merging, "_replaced_puts", lambda *args: set())


def replaced_puts_forgotten(patch: Patch) -> None:
    """Stop nodes from checking whether they have already replaced a put under another dot."""
    patch.setattr(Replica, "_already_replaced", lambda self, held, state: set())


def refused_and_applied(patch: Patch) -> None:
    """Apply a put even though it is refused for lack of capacity."""
    on_mint = WriteAdmission.on_mint

    def applied(self: WriteAdmission, to: object, message: Mint, wall_ms: int) -> Sequence[object]:
        effects = on_mint(self, to, message, wall_ms)
        if isinstance(effects[0], Reply) and isinstance(effects[0].message, Refused):
            minted = self._replica.on_mint(to, message, wall_ms)
            return [*(one for one in minted if not isinstance(one, Reply)), *effects]
        return effects

    patch.setattr(WriteAdmission, "on_mint", applied)


def answers_of_other_keys(patch: Patch) -> None:
    """Assign the results of a partly accepted batch to its first keys, not the accepted ones."""
    widened = write_admission._expanded

    def in_a_row(effect: object, rows: Sequence[int], count: int, code: int) -> object:
        return widened(effect, range(len(rows)), count, code)

    patch.setattr(write_admission, "_expanded", in_a_row)


# ---- plans: one hot key, few clients

HOT = Plan(clients=3, operations=10, think_us=30 * MS, tick_s=0.1, suspect_s=0.3, strict_share=0.0)
ONE_COPY = replace(HOT, nodes=2, n=1, r=1, w=1, context_share=0.2, delete_share=0.0)
# Batches of puts and deletes, so that a full node accepts only part of a message.
SEVERAL = replace(
    ONE_COPY, nodes=1, keys=4, styles=("mixed",) * 4, partitions=1, many_share=1.0, delete_share=0.5
)
LONE = replace(ONE_COPY, nodes=1, repeats=0)
# Most keys are not written again before the end.
MANY_KEYS = replace(ONE_COPY, keys=12, styles=("mixed",) * 12)
LONGER = replace(ONE_COPY, operations=40)
THREE = replace(HOT, nodes=4)
LOSSY = LinkQuality(kept_by_cut=0.0)


def no_fault(roles: Roles) -> list[Fault]:
    return []


def first_owner_crashes_three_times(roles: Roles) -> list[Fault]:
    """Crash the first owner three times, so that its stand-in mints, hands off and deletes."""
    return [down(roles[0], at, 250) for at in (10, 600, 1200)]


def two_owners_crash_repeatedly(roles: Roles) -> list[Fault]:
    return [
        *first_owner_crashes_three_times(roles),
        *(down(roles[1], at, 20) for at in (480, 1080)),
    ]


def owner_misses_writes_while_down(roles: Roles) -> list[Fault]:
    return [down(roles[2], 100, 60_000)]


def owner_misses_writes_while_paused(roles: Roles) -> list[Fault]:
    """Pause the third owner for the rest of the run, after it has taken part in a comparison."""
    return [down(roles[2], 2600, 60_000, "pause")]


def third_owner_crashes_three_times(roles: Roles) -> list[Fault]:
    return [down(roles[2], at, 500) for at in (400, 1500, 2600)]


def first_owner_crashes_after_minting(roles: Roles) -> list[Fault]:
    return [point("crash", roles[0], roles[0], "Mint", count) for count in (2, 4, 6)]


def disks_are_full(roles: Roles) -> list[Fault]:
    return [down(role, at, 120, "full") for at in (50, 300, 550) for role in roles[:2]]


def first_owner_is_short_of_memory(roles: Roles) -> list[Fault]:
    """Keep the first owner, which mints, short of memory most of the time."""
    return [replace(down(roles[0], at, 280, "crowded"), other="memory") for at in (20, 320, 620)]


def disk_fills_up_between_append_and_fsync(roles: Roles) -> list[Fault]:
    return [point("full", roles[0], roles[0], "appended", count, 30) for count in (1, 3, 5, 7)]


def coordinators_crash(roles: Roles) -> list[Fault]:
    return [
        point("coordinator", name, name, kind, count)
        for name in ("c1", "c2")
        for kind, count in (("Minted", 2), ("ClientPut", 3), ("Minted", 6))
    ]


def first_owner_is_paused_during_puts(roles: Roles) -> list[Fault]:
    """Pause the first owner at a mint, so that the next owner mints the same put as well."""
    return [point("pause", roles[0], roles[0], "Mint", n, 450) for n in (1, 3, 5)]


def first_owner_is_cut_off_after_minting(roles: Roles) -> list[Fault]:
    """Cut off the first owner right after a mint, until all nodes have forgotten the put id."""
    return [point("split", roles[0], roles[0], "Mint", 1, 4500)]


def first_owner_is_paused_three_times(roles: Roles) -> list[Fault]:
    """Pause the first owner for a little longer than coordinators wait for it."""
    return [down(roles[0], at, 400, "pause") for at in (250, 900, 1500)]


def replies_to_one_coordinator_are_delayed(roles: Roles) -> list[Fault]:
    """Hold back the first owner's replies to one coordinator, which then asks another to mint."""
    return [Fault("cut", roles[0], at_us=20 * MS, for_us=1200 * MS, other="c1")]


def disk_is_full_after_a_restart(roles: Roles) -> list[Fault]:
    """Restart the first owner, and fill its disk while its hinted copies are delivered."""
    return [down(roles[0], 10, 300), point("full", roles[0], roles[0], "incarnation", 1, 600)]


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


def coordinators_and_the_only_node_crash(roles: Roles) -> list[Fault]:
    """Crash a coordinator right after it sends a mint, and the only node after it applies one."""
    deaths = [point("crash", roles[0], roles[0], "Mint", count, 300) for count in (2, 4, 6, 8)]
    for name in ("c1", "c2"):
        deaths += [point("coordinator", name, name, "ClientPut", count) for count in (2, 4, 6)]
    return deaths


def coordinator_is_paused_and_the_only_node_crashes(roles: Roles) -> list[Fault]:
    """Pause a coordinator after it sends a mint, and crash the only node once that is applied."""
    points = [(name, "ClientPut", count) for name in ("c1", "c2") for count in (1, 5)]
    hangs = [point("pause", *at[:1], *at, 1500) for at in points]
    return [*hangs, *(Fault("crash", roles[0], 5 * MS, 1500 * MS, after=at) for at in points)]


def hint_cannot_be_delivered(roles: Roles) -> list[Fault]:
    """Crash an owner repeatedly and cut its link to its stand-in, so that a hint stays pending."""
    link = [
        Fault("cut", a, at_us=0, for_us=9000 * MS, other=b)
        for a, b in ((roles[1], roles[3]), (roles[3], roles[1]))
    ]
    return [*(down(roles[1], at, 500) for at in (100, 1500, 3000)), *link]


def second_owner_is_cut_off_from_coordinators(roles: Roles) -> list[Fault]:
    """Cut the second owner off from coordinators but not from nodes, so that it misses writes."""
    return [
        Fault("cut", a, at_us=1200 * MS, for_us=9000 * MS, other=b)
        for name in ("c1", "c2")
        for a, b in ((roles[1], name), (name, roles[1]))
    ]


def one_owner_crashes_and_another_is_cut_off(roles: Roles) -> list[Fault]:
    return [down(roles[0], 300, 400), *second_owner_is_cut_off_from_coordinators(roles)]


def owner_and_stand_in_crash(roles: Roles) -> list[Fault]:
    """Crash an owner, and later its stand-in, which still holds an undelivered hint."""
    owner, stand_in = roles[1], roles[3]
    link = [Fault("cut", a, for_us=14_000 * MS, other=b) for a, b in both(owner, stand_in)]
    return [*link, down(owner, 100, 2000), down(stand_in, 2200, 9000)]


def messages_for_tombstone_removal_are_delayed(roles: Roles) -> list[Fault]:
    """Delay messages from the first owner to the second after each `Confirm`."""
    return [
        Fault("cut", roles[0], for_us=110 * MS, other=roles[1], after=(roles[1], "Confirm", count))
        for count in range(2, 60)
    ]


def writes_to_one_owner_are_delayed(roles: Roles) -> list[Fault]:
    """Delay messages from one coordinator to the second owner."""
    return [
        Fault("cut", "c2", for_us=300 * MS, other=roles[1], after=("c2", "ClientPut", count))
        for count in range(1, 90, 4)
    ]


def coordinator_is_paused_until_a_tombstone_is_removed(roles: Roles) -> list[Fault]:
    """Pause a coordinator after it sends a mint, until the nodes have removed the tombstone."""
    return [point("pause", "c1", "c1", "ClientPut", count, 2600) for count in (1, 3, 5, 7)]


def power_loss_during_tombstone_removal(roles: Roles) -> list[Fault]:
    """Cut the power of one owner when another one receives `Reap`."""
    return [point("power", roles[1], roles[2], "Reap", count, 100) for count in range(1, 7)]


def sole_owner_moves_its_slot_and_leaves(roles: Roles) -> list[Fault]:
    """Add a node and remove the only owner, which must hand over all its data."""
    return [Fault("join", "n1", at_us=20 * MS), Fault("leave", "n1", at_us=120 * MS)]


def target_loses_power_after_a_move(roles: Roles) -> list[Fault]:
    """Move the only slot, and cut the receiver's power right after it becomes the owner."""
    lost = point("power", "n2", "n1", "published", 1, 100)
    return [*sole_owner_moves_its_slot_and_leaves(roles), lost]


def target_loses_power_and_is_cut_off(roles: Roles) -> list[Fault]:
    """Cut off and restart a slot's target after the commit, before it learns that it owns it."""
    at = ("n1", "TransferCommitted", 1)
    links = [(a, b) for one in ("n1", "c1", "c2") for a, b in ((one, "n2"), ("n2", one))]
    cuts = [Fault("cut", a, for_us=3000 * MS, other=b, after=at) for a, b in links]
    return [
        *sole_owner_moves_its_slot_and_leaves(roles),
        Fault("power", "n2", for_us=1 * MS, after=at),
        *cuts,
    ]


def target_is_replaced_after_the_commit(roles: Roles) -> list[Fault]:
    """Replace the receiver while the giver publishes it, and keep the news from the giver."""
    at = ("n1", "TransferCommitted", 1)
    faults = [Fault("replace", "n2", after=at), Fault("split", "n1", for_us=1500 * MS, after=at)]
    return [*sole_owner_moves_its_slot_and_leaves(roles), *faults]


def source_loses_power_after_a_move(roles: Roles) -> list[Fault]:
    """Cut the giver's power after a move, and let only a coordinator with the old view reach it."""
    committed, published = ("n1", "TransferCommitted", 1), ("n1", "published", 1)
    return [
        *sole_owner_moves_its_slot_and_leaves(roles),
        *cuts_of(both("n1", "c1"), committed, 200),
        *cuts_of([*both("c1", "n2"), *both("c1", "c2")], committed, 1700),
        *(
            replace(cut, at_us=10 * MS)
            for cut in cuts_of([*both("n1", "n2"), *both("n1", "c2")], published, 1500)
        ),
        Fault("power", "n1", 10 * MS, 20 * MS, after=published),
    ]


def owner_is_replaced_before_hint_delivery(roles: Roles) -> list[Fault]:
    return [down(roles[0], 100, 60_000), Fault("replace", roles[0], at_us=400 * MS)]


def one_owner_misses_writes_and_another_is_replaced(roles: Roles) -> list[Fault]:
    """Let one owner miss writes, then replace a second owner and cut off the remaining one."""
    behind = down(roles[2], 0, 300, "split")
    return [behind, Fault("replace", roles[0], at_us=290 * MS), down(roles[1], 292, 500, "split")]


def running_owner_is_replaced_while_cut_off(roles: Roles) -> list[Fault]:
    """Replace the first owner while it, the third owner and a coordinator are partitioned off."""
    here, there = (roles[0], roles[2], "c2"), (roles[1], "n4", "c1")
    pairs = [pair for a in here for b in there for pair in ((a, b), (b, a))]
    cuts = [Fault("cut", a, at_us=150 * MS + 1, for_us=900 * MS, other=b) for a, b in pairs]
    return [Fault("oust", roles[0], at_us=150 * MS), *cuts]


def two_commands_replace_the_same_owner(roles: Roles) -> list[Fault]:
    """Replace the first owner twice, the second time using a view from before the first."""
    return [Fault("oust", roles[0], at_us=at * MS) for at in (300, 340)]


def replaced_owner_is_reached_by_one_coordinator(
    roles: Roles, late_ms: int, for_ms: int
) -> list[Fault]:
    """Replace the first owner, and leave it reachable only by a coordinator with the old view.

    That coordinator's messages to the second owner are delayed by `late_ms`. The other coordinator
    reaches the heir and the third owner.
    """
    old, second, third = roles[:3]
    far = [(a, b) for a in (old, "c1") for b in (second, third, "n4", "c2")]
    cuts = [
        Fault("cut", a, 300 * MS + 1, (late_ms if {a, b} == {"c1", second} else for_ms) * MS, b)
        for pair in (*far, ("c2", second))
        for a, b in both(*pair)
    ]
    return [Fault("oust", old, at_us=300 * MS), *cuts]


def owner_is_replaced_while_a_write_is_delayed(roles: Roles) -> list[Fault]:
    """Replace an owner, and delay a write to another until the heir has copied that one's data."""
    return replaced_owner_is_reached_by_one_coordinator(roles, 1300, 4000)


def owner_is_replaced_while_a_read_is_delayed(roles: Roles) -> list[Fault]:
    """Replace an owner, and delay a read while newer writes reach only the heir and third owner."""
    links = [pair for other in ("n4", roles[2]) for pair in both(other, roles[1])]
    cuts = [Fault("cut", a, 1000 * MS, 6000 * MS, b) for a, b in links]
    return [*replaced_owner_is_reached_by_one_coordinator(roles, 1950, 6000), *cuts]


def slot_is_moved_and_its_source_replaced(
    roles: Roles, parted: tuple[str, str, int]
) -> list[Fault]:
    """Move the first owner's slot to n4 unnoticed by the others, then replace the giver with n5.

    At the event `parted` the network splits. Both n4 and n5 may then act as the slot's owner, each
    together with another owner and a coordinator.
    """
    source, second, third = roles[:3]
    alone = [
        pair for a in (source, "n4") for b in (second, third, "c1", "c2") for pair in both(a, b)
    ]
    sides = [pair for a in ("n4", second, "c2") for b in ("n5", third, "c1") for pair in both(a, b)]
    apart = "n5", "incarnation", 1
    return [
        Fault("join", "n1", at_us=20 * MS),
        Fault("leave", source, at_us=120 * MS),
        *cuts_of(alone, (source, "TransferCommitted", 1), 500),
        Fault("replace", source, 10 * MS, after=(source, "published", 1)),
        *cuts_of(both("n4", "n5"), apart, 100),
        *cuts_of(sides, parted, 1500),
    ]


def network_splits_before_a_replacement_is_announced(roles: Roles) -> list[Fault]:
    """Split the network after all owners confirm a replacement but before it is published."""
    return slot_is_moved_and_its_source_replaced(roles, ("n5", "Heard", 2))


def network_splits_after_a_replacement_is_announced(roles: Roles) -> list[Fault]:
    return slot_is_moved_and_its_source_replaced(roles, ("n5", "published", 1))


def both(a: str, b: str) -> tuple[tuple[str, str], tuple[str, str]]:
    return (a, b), (b, a)


def cuts_of(
    pairs: Iterable[tuple[str, str]], after: tuple[str, str, int], for_ms: int
) -> list[Fault]:
    return [Fault("cut", a, for_us=for_ms * MS, other=b, after=after) for a, b in pairs]


def owner_crashes_after_its_stand_in_is_removed(roles: Roles) -> list[Fault]:
    """Remove the stand-in, then crash the owner while some members still have the old view."""
    return [Fault("leave", roles[1], at_us=20 * MS), down(roles[0], 352, 4000)]


# ---- how each guard is removed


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


def same_incarnation(patch: Patch) -> None:
    patch.setattr(NodeStorage, "new_incarnation", lambda self, now_ms: bytes(14))


def same_key_epoch(patch: Patch) -> None:
    def begin(self: dot_allocator.DotAllocator, incarnation: bytes) -> None:
        original(self, incarnation)
        self.last[0] = 0

    def next_dot(self: dot_allocator.DotAllocator, key: bytes, held: bytes | None) -> object:
        self.last[0] = 0
        return dotted(self, key, held)

    original, dotted = dot_allocator.DotAllocator.begin, dot_allocator.DotAllocator.next_dot
    patch.setattr(dot_allocator.DotAllocator, "begin", begin)
    patch.setattr(dot_allocator.DotAllocator, "next_dot", next_dot)


def blind_replaces_nothing(patch: Patch) -> None:
    def blind(state: bytes | None, dot: object, context: bytes | None, body: object) -> object:
        return original(state, dot, mint.CONCURRENT if context is None else context, body)

    original = replica.mint
    patch.setattr(replica, "mint", blind)


def context_of_the_state(patch: Patch) -> None:
    def wide(state: bytes | None, dot: object, context: bytes | None, body: object) -> object:
        minted = original(state, dot, context, body)
        seen = decode(clock_of(minted.state)).clock
        return minted._replace(delta=encode(State(seen, decode(minted.delta).versions)))

    original = replica.mint
    patch.setattr(replica, "mint", wide)


def last_write_wins(patch: Patch) -> None:
    def newest(a: bytes, b: bytes) -> bytes:
        state = decode(merging.merge(a, b))
        newest_first = sorted(state.versions, key=lambda v: (v.wall_ms, v.dot), reverse=True)
        return encode(State(state.clock, tuple(newest_first[:1])))

    def newest_into(held: bytes, other: bytes, replaced_here: object = ()) -> object:
        state = newest(held, other)
        return state, merging.replaced(held, state)

    for module in (get, minted_keys):
        patch.setattr(module, "merge", newest)
    patch.setattr(replica, "merge_into", newest_into)


def put_ids_forgotten(patch: Patch) -> None:
    patch.setattr(replica.Replica, "_minted_before", lambda *rest: None)


def unknown_is_failed(patch: Patch) -> None:
    def certain(self: put.Put, code: Code, received: int, close: bool = False) -> object:
        known = Code.UNAVAILABLE if code == Code.UNKNOWN else code
        return original(self, known, received, close or code == Code.UNKNOWN)

    original = put.Put._end
    patch.setattr(put.Put, "_end", certain)


def later_refusal_believed(patch: Patch) -> None:
    patch.setattr(Attempts, "_mask_failures", lambda self, reply: reply)


def unanswered_attempt_ignored(patch: Patch) -> None:
    def careless(self: Attempts, silent: object, known: Sequence[object] = ()) -> object:
        before = self._maybe_applied
        effects = original(self, silent, known)
        self._maybe_applied = before
        return effects

    original = Attempts.on_silence
    patch.setattr(Attempts, "on_silence", careless)


def answer_at_once(patch: Patch) -> None:
    patch.setattr(node.Node, "_is_due", lambda self, reply: True)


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
    def on_page(self: rebuild.Rebuild, name: bytes, request: Copy, page: Copied) -> object:
        return original(self, name, request, replace(page, complete=True))

    original = rebuild.Rebuild.on_page
    patch.setattr(rebuild.Rebuild, "on_page", on_page)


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


def hint_beside_the_copy(patch: Patch) -> None:
    original = replica.Replica.record
    patch.setattr(
        replica.Replica, "record", lambda self, changes: replace(original(self, changes), hints=())
    )


def edge_triggered(patch: Patch) -> None:
    """Deliver hints only at the moment when their owner becomes reachable again."""

    def on_tick(
        self: node.Node, now_ms: int, wall_ms: int, unreachable: frozenset[bytes]
    ) -> object:
        back = getattr(self, "was_away", frozenset()) - unreachable
        away[id(self)] = unreachable
        others = frozenset(self.replica.hints.owners()) - back
        return original(self, now_ms, wall_ms, unreachable | others)

    away: dict[int, frozenset[bytes]] = {}
    original = node.Node.on_tick
    patch.setattr(
        node.Node, "was_away", property(lambda self: away.get(id(self), frozenset())), False
    )
    patch.setattr(node.Node, "on_tick", on_tick)


def expired_shown(patch: Patch) -> None:
    patch.setattr(requests, "visible_state", lambda state, now_ms: state)


def expired_dropped(patch: Patch) -> None:
    def drop(state: bytes, now_ms: int) -> bytes:
        original = decode(state)
        kept = tuple(v for v in original.versions if not is_expired(v, now_ms))
        return encode(State(original.clock, kept))

    patch.setattr(requests, "visible_state", drop)


def _holding(always: Callable[[replica.Replica, int], bool]) -> Callable[[Patch], None]:
    """Return a patch that makes a node confirm any state wherever `always` returns true."""

    def remove(patch: Patch) -> None:
        def holds(self: replica.Replica, key: bytes, partition: int, known: bytes) -> bool:
            return always(self, partition) or original(self, key, partition, known)

        def confirm(self: replica.Replica, to: object, message: Confirm, limit_ms: int) -> object:
            with pytest.MonkeyPatch.context() as inside:
                inside.setattr(forget, "_holds", holds)
                return confirmed(self, to, message, limit_ms)

        original, confirmed = forget._holds, forget.confirm
        patch.setattr(node, "confirm", confirm)

    return remove


owners_not_asked = _holding(lambda self, partition: partition in self.owned)
others_not_asked = _holding(lambda self, partition: partition not in self.owned)


def changed_state_reaped(patch: Patch) -> None:
    def reap(self: replica.Replica, to: object, message: Reap) -> object:
        with pytest.MonkeyPatch.context() as inside:
            inside.setattr(forget, "_holds", lambda self, key, p, known: key in self.maps[p])
            return original(self, to, message)

    original = forget.reap
    patch.setattr(node, "reap", reap)


def unreachable_nodes_not_asked(patch: Patch) -> None:
    def on_tick(
        self: reap.Reaper, now_ms: int, wall_ms: int, unreachable: frozenset[bytes]
    ) -> object:
        everybody = self._members
        self._members = [member for member in everybody if member not in unreachable]
        effects = original(self, now_ms, wall_ms, frozenset())
        self._members = everybody
        return effects

    original = reap.Reaper.on_tick
    patch.setattr(reap.Reaper, "on_tick", on_tick)


def grace_period_ignored(patch: Patch) -> None:
    for module in (reap, forget):
        patch.setattr(
            module, "is_collectable", lambda state, limit_ms: is_collectable(state, 1 << 62)
        )


def unconfirmed_state_reaped(patch: Patch) -> None:
    class Same(bytes):
        def __eq__(self, other: object) -> bool:
            return True

        __hash__ = bytes.__hash__

    def patched_reap(self: reap.Reaper, batch: reap.ReapBatch) -> object:
        with pytest.MonkeyPatch.context() as inside:
            inside.setattr(reap, "digest", lambda state: Same())
            return original(self, batch)

    original = reap.Reaper._reap
    patch.setattr(reap.Reaper, "_reap", patched_reap)


def operations_never_end(patch: Patch) -> None:
    patch.setattr(coordinator.Operation, "end", property(lambda self: 1e9, lambda *_: None))


def purged_too_soon(patch: Patch) -> None:
    patch.setattr(
        reap, "hide_expired", lambda state, now_ms: hide_expired(state, now_ms + 1_000_000)
    )


def asked_once(patch: Patch) -> None:
    def agreed(self: reap.Reaper) -> reap.ReapBatch:
        self._confirming.is_confirmed = True
        return original(self)

    original = reap.Reaper._agreed
    patch.setattr(reap.Reaper, "_agreed", agreed)


def confirmed_before_the_fsync(patch: Patch) -> None:
    def confirm(self: replica.Replica, to: object, message: Confirm, limit_ms: int) -> object:
        (reply,) = original(self, to, message, limit_ms)
        return [replace(reply, durable=False)]

    original = forget.confirm
    patch.setattr(node, "confirm", confirm)


def differences_ignored(patch: Patch) -> None:
    def on_compared(self: sync.AntiEntropy, current: Comparison, reply: Compared) -> bool:
        current.is_compared = True
        return True

    patch.setattr(sync.AntiEntropy, "_on_compared", on_compared)


def only_keys_are_hashed(patch: Patch) -> None:
    for module in (merkle, sync, compare):
        patch.setattr(module, "digest", lambda state: bytes(16))


def nothing_is_marked(patch: Patch) -> None:
    patch.setattr(forest.MerkleForest, "on_changed", lambda *rest: None)


def downtime_ignored(patch: Patch) -> None:
    def on_tick(self: rounds.RepairSchedule, now_ms: int, unreachable: frozenset[bytes]) -> None:
        original(self, now_ms, unreachable)
        for other in self._others.values():
            other.last_down_ms = 0

    original = rounds.RepairSchedule.on_tick
    patch.setattr(rounds.RepairSchedule, "on_tick", on_tick)


def fetched_states_merged_late(patch: Patch) -> None:
    """Keep the states fetched in a comparison and merge them again 1.5 seconds later."""

    def on_fetched(
        self: sync.AntiEntropy, current: Comparison, question: Fetch, reply: Fetched
    ) -> Sequence[object]:
        kept.setdefault(id(self), []).append((self._now_ms, question, reply.states))
        return original_on_fetched(self, current, question, reply)

    def on_tick(self: sync.AntiEntropy, now_ms: int) -> list[object]:
        effects: list[object] = list(original_on_tick(self, now_ms))
        for at_ms, question, states in kept.get(id(self), []):
            if at_ms + 1_500 <= now_ms and question.keys[0] not in self._replica.maps[0]:
                late = Merge(question.keys[:1], question.partitions[:1], states[:1])
                effects.append(Send(self._replica.node, late))
        return effects

    kept: dict[int, list[tuple[int, Fetch, Sequence[bytes]]]] = {}
    original_on_fetched, original_on_tick = sync.AntiEntropy._on_fetched, sync.AntiEntropy.on_tick
    patch.setattr(sync.AntiEntropy, "_on_fetched", on_fetched)
    patch.setattr(sync.AntiEntropy, "on_tick", on_tick)


def epoch_not_checked(patch: Patch) -> None:
    patch.setattr(node, "check_epoch", lambda *args: None)


def published_at_once(patch: Patch) -> None:
    """Publish a slot's new owner as soon as it accepts the offer, before it has the data."""

    def on_peer(
        self: transfer_source.SlotTransfer, request: object, reply: object, now_ms: int
    ) -> object:
        effects = original(self, request, reply, now_ms)
        if isinstance(request, Offer) and isinstance(reply, Offered):
            self.close(now_ms)
            self.step = transfer_source.Step.COMMITTED
        return effects

    original = transfer_source.SlotTransfer.on_peer
    patch.setattr(transfer_source.SlotTransfer, "on_peer", on_peer)


def never_compared_again(patch: Patch) -> None:
    def begin(self: transfer_source.SlotTransfer, step: transfer_source.Step) -> None:
        original(
            self,
            transfer_source.Step.COMMITTING if step is transfer_source.Step.FINISHING else step,
        )

    original = transfer_source.SlotTransfer._begin
    patch.setattr(transfer_source.SlotTransfer, "_begin", begin)


def never_closed(patch: Patch) -> None:
    patch.setattr(transfer_source.TransferSource, "_update_closed", lambda self: None)


def committed_before_the_fsync(patch: Patch) -> None:
    def granted(
        self: transfer_target.TransferTarget, grant: transfer_target.Grant, is_durable: bool
    ) -> object:
        self._replica.doubted -= {grant.partition}
        return [Reply(grant.to, TransferCommitted())]

    patch.setattr(transfer_target.TransferTarget, "on_granted", granted)
    unowned_copies_dropped(patch)  # otherwise the giver would send its copy again


def confirmation_not_awaited(patch: Patch) -> None:
    def on_published(self: release.Release, target: bytes, commit: CommitTransfer) -> None:
        self._replica.transferred_to[commit.partition] = target

    patch.setattr(release.Release, "on_published", on_published)


def unowned_copies_dropped(patch: Patch) -> None:
    def let_go(
        self: transfer_target.TransferTarget,
        partition: int,
        key: bytes,
        state: bytes,
        changes: Changes,
    ) -> None:
        changes.add(partition, key, state, None, b"")
        del self._replica.maps[partition][key]

    patch.setattr(transfer_target.TransferTarget, "_keep_for_owners", let_go)


def unowned_partitions_deleted(patch: Patch) -> None:
    def on_tick(self: transfer_target.TransferTarget, now_ms: int) -> object:
        owned = self._replica.owned
        with pytest.MonkeyPatch.context() as inside:
            inside.setattr(
                transfer_target.TransferTarget, "_may_remove", lambda self, p: p not in owned
            )
            return original(self, now_ms)

    original = transfer_target.TransferTarget.on_tick
    patch.setattr(transfer_target.TransferTarget, "on_tick", on_tick)
    unowned_copies_dropped(patch)  # otherwise the data would be delivered to the owners first


def promises_forgotten(patch: Patch) -> None:
    def minted_keys(
        of: replica.Replica, settings: Settings, placement: Placement, granted: object
    ) -> node.Node:
        return node.Node(of, settings, placement, {})

    patch.setattr(servers, "Node", minted_keys)
    unowned_copies_dropped(patch)  # otherwise the data would be delivered to the owners


def new_owner_not_stored(patch: Patch) -> None:
    def persist_view(self: NodeStorage, view: View) -> bool:
        return original(self, replace(view, slots={}))

    original = NodeStorage.persist_view
    patch.setattr(NodeStorage, "persist_view", persist_view)


def removed_nodes_serve(patch: Patch) -> None:
    def on_placement(self: node.Node, placement: Placement) -> None:
        original(self, placement)
        self._is_removed = False

    original = node.Node.on_placement
    patch.setattr(node.Node, "on_placement", on_placement)


def replacements_are_open(patch: Patch) -> None:
    patch.setattr(Placement, "inherited", lambda self, node: {})


def replacements_continue_the_generations(patch: Patch) -> None:
    patch.setattr(slots, "LINE", 1)


def replacements_open_once_published(patch: Patch) -> None:
    def on_placement(
        self: replacement.SlotReplacement, at: Placement, doubted: frozenset[int]
    ) -> None:
        original(self, at, doubted)
        for slot, owned in list(self.slots.items()):
            if self._is_published(slot, owned):
                del self.slots[slot]

    original = replacement.SlotReplacement.on_placement
    patch.setattr(replacement.SlotReplacement, "on_placement", on_placement)


def copies_of_removed_nodes_count(patch: Patch) -> None:
    patch.setattr(put.Put, "on_removed", lambda self, nodes: [])


def answers_of_removed_nodes_count(patch: Patch) -> None:
    patch.setattr(get.Get, "on_removed", lambda self, nodes: [])


def hints_not_redirected(patch: Patch) -> None:
    patch.setattr(hints.Hints, "on_ring", lambda *rest: None)


def newcomers_count(patch: Patch) -> None:
    def on_placement(self: transfer_source.TransferSource, placement: Placement) -> None:
        doubted = self._replica.doubted
        original(self, placement)
        self._replica.doubted = doubted

    original = transfer_source.TransferSource.on_placement
    patch.setattr(transfer_source.TransferSource, "on_placement", on_placement)
    nothing_doubted(patch)
    everything = property(lambda self: frozenset(range(1000)))
    patch.setattr(transfer_target.TransferTarget, "promised", everything)


SYNCED = replace(ONE_COPY, durability="synced", sync_us=20 * MS)
MIXED = replace(THREE, context_share=0.5, repeats=2)
STRICT = replace(THREE, strict_share=1.0, r=2, w=2)
# No stand-in delivers the writes that an owner misses, and fsyncs are rare.
NO_STAND_IN = replace(STRICT, nodes=3, operations=40, sync_s=5.0)
# Slow messages make puts get minted twice. They are then replaced or deleted.
REPEATED = replace(
    MIXED,
    link_quality=LinkQuality(slow_share=0.15, slow_us=400 * MS),
    context_share=0.8,
    delete_share=0.3,
)
# One write per client, because a write after a put's second mint would replace all siblings.
ONCE_EACH = replace(
    THREE,
    clients=8,
    operations=1,
    repeats=0,
    think_us=120 * MS,
    context_share=0.9,
    delete_share=0.0,
    odd_quorums=0.0,
    link_quality=LinkQuality(kept_by_cut=1.0),
)
# Put ids are remembered for three seconds.
FORGETFUL = replace(REPEATED, timeout_ms=300, timeout_max_s=0.3, linger_s=0.1)

REAPING = replace(
    THREE,
    clients=2,
    think_us=500 * MS,
    timeout_ms=300,
    timeout_max_s=0.3,
    linger_s=0.1,
    grace_s=0.05,
    delete_share=0.6,
    context_share=0.2,
)
# The hot key is never deleted, so old writers are pruned from its clock.
PRUNING = replace(REAPING, delete_share=0.0)
# Several keys that are idle for a while between writes, on a slow network.
BUSY = replace(
    REAPING,
    keys=6,
    styles=("mixed",) * 6,
    clients=4,
    operations=30,
    think_us=150 * MS,
    ttl_share=0.5,
    link_quality=LinkQuality(delay_us=30 * MS),
)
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

# There is no stand-in, so only anti-entropy can find the writes that the third owner misses.
COMPARING = replace(HOT, n=3, w=2, repair_s=0.2)

# Plans in which one slot moves to another node, or one of three owners is replaced.
MOVING = replace(
    ONE_COPY, nodes=1, newcomers=1, partitions=1, strict_share=1.0, operations=40, repeats=2
)
BUSILY = replace(
    MOVING, clients=4, think_us=10 * MS, operations=30, link_quality=LinkQuality(delay_us=10 * MS)
)
REPLACING = replace(STRICT, nodes=3, newcomers=1, partitions=1, operations=20, sync_s=5.0)
OUSTING = replace(REPLACING, operations=25, timeout_ms=300, sync_s=1.0)
OUSTED_TWICE = replace(ONE_COPY, nodes=4, newcomers=2, partitions=1, operations=25)
OUSTING_LATE = replace(
    OUSTING, timeout_ms=1500, suspect_s=1.5, link_quality=LinkQuality(kept_by_cut=1.0)
)
# Many clients, because most of them soon block on the coordinator that is cut off.
ASKING_LATE = replace(
    OUSTING_LATE,
    timeout_ms=3000,
    timeout_max_s=3.0,
    suspect_s=4.0,
    clients=8,
    operations=6,
    think_us=600 * MS,
    odd_quorums=0.0,
    repeats=0,
)
GIVEN_TWICE = replace(
    OUSTING, nodes=3, newcomers=2, operations=60, timeout_ms=1000, think_us=30 * MS
)
# The clients keep working after the removed node's process has exited.
LEAVING = replace(
    ONE_COPY,
    nodes=2,
    coordinators=8,
    newcomers=1,
    clients=6,
    partitions=1,
    operations=40,
    think_us=100 * MS,
)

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
        "fresh-ids",
        "a restarted node mints with a new writer id",
        same_incarnation,
        LONGER,
        two_owners_crash_repeatedly,
        ("unique_dots", "nothing_lost"),
    ),
    Guard(
        "new-lives",
        "a node that does not hold a key mints for it with a new writer id",
        same_key_epoch,
        LONGER,
        first_owner_crashes_three_times,
        ("unique_dots", "nothing_lost"),
    ),
    Guard(
        "put-modes",
        "a put without a context replaces the minting node's versions",
        blind_replaces_nothing,
        THREE,
        no_fault,
        ("no_breach",),
    ),
    Guard(
        "minimal-contexts",
        "the context that a put returns covers no unseen siblings",
        context_of_the_state,
        MIXED,
        no_fault,
        ("contexts_sound",),
    ),
    Guard(
        "one-merge",
        "a merge keeps concurrent versions",
        last_write_wins,
        MIXED,
        first_owner_is_paused_during_puts,
        ("siblings_sound",),
    ),
    Guard(
        "known-outcomes",
        "a node recognises a retried put by its id",
        put_ids_forgotten,
        replace(MIXED, w=3),
        coordinators_crash,
        ("no_breach",),
    ),
    Guard(
        "known-outcomes",
        "a put that may have been applied is reported as unknown, not failed",
        unknown_is_failed,
        LONE,
        first_owner_crashes_after_minting,
        ("nothing_invented",),
    ),
    Guard(
        "known-outcomes",
        "a refused retry is reported as unknown if an earlier attempt may have been applied",
        later_refusal_believed,
        LONE,
        coordinators_and_the_only_node_crash,
        ("nothing_invented",),
    ),
    Guard(
        "known-outcomes",
        "a client assumes that an unanswered put may have been applied",
        unanswered_attempt_ignored,
        LONE,
        coordinator_is_paused_and_the_only_node_crashes,
        ("nothing_invented",),
    ),
    Guard(
        "one-event",
        "a key's clock records each put that may have been minted twice",
        no_marks,
        FORGETFUL,
        first_owner_is_cut_off_after_minting,
        ("nothing_reappears",),
    ),
    Guard(
        "one-event",
        "if a put was minted twice, overwriting one version hides both",
        parts_of_a_put_are_shown,
        replace(REPEATED, operations=30),
        first_owner_is_paused_three_times,
        ("nothing_reappears", "siblings_sound"),
    ),
    Guard(
        "one-event",
        "a node hides a late duplicate of a put that was already overwritten",
        replaced_puts_forgotten,
        ONCE_EACH,
        replies_to_one_coordinator_are_delayed,
        ("nothing_reappears",),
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
        "copy-with-hint",
        "a stand-in logs a copy and its hint in one record",
        hint_beside_the_copy,
        ONE_COPY,
        first_owner_crashes_three_times,
        ("no_breach", "copies_equal"),
    ),
    Guard(
        "copy-with-hint",
        "a stand-in delivers its copy to the key's current owner",
        hints_not_redirected,
        replace(THREE, newcomers=1, operations=25),
        owner_is_replaced_before_hint_delivery,
        ("copies_equal",),
    ),
    Guard(
        "level-triggered",
        "hinted handoff is retried periodically, not only when an owner returns",
        edge_triggered,
        ONE_COPY,
        disk_is_full_after_a_restart,
        ("copies_equal",),
    ),
    Guard(
        "level-triggered",
        "anti-entropy repairs copies that no client reads",
        differences_ignored,
        COMPARING,
        owner_misses_writes_while_down,
        ("copies_equal",),
    ),
    Guard(
        "level-triggered",
        "Merkle trees hash each key's state, not only the key",
        only_keys_are_hashed,
        COMPARING,
        owner_misses_writes_while_down,
        ("copies_equal",),
    ),
    Guard(
        "level-triggered",
        "a write invalidates the cached digest of its Merkle tree bucket",
        nothing_is_marked,
        replace(COMPARING, think_us=400 * MS),
        owner_misses_writes_while_paused,
        ("copies_equal",),
    ),
    Guard(
        "level-triggered",
        "anti-entropy runs soon after an unreachable owner returns",
        downtime_ignored,
        replace(COMPARING, think_us=400 * MS, repair_s=50.0),
        owner_misses_writes_while_paused,
        ("copies_equal",),
    ),
    Guard(
        "joint-removal",
        "a tombstone is removed only if all owners hold the same state",
        owners_not_asked,
        replace(REAPING, nodes=3, strict_share=1.0, operations=20),
        one_owner_crashes_and_another_is_cut_off,
        ("no_breach", "nothing_revived"),
    ),
    Guard(
        "joint-removal",
        "a tombstone is not removed while a non-owner holds the key",
        others_not_asked,
        replace(REAPING, operations=20),
        hint_cannot_be_delivered,
        ("no_breach", "nothing_revived"),
    ),
    Guard(
        "joint-removal",
        "no tombstone is removed while any node is unreachable",
        unreachable_nodes_not_asked,
        replace(REAPING, operations=12, think_us=1000 * MS),
        owner_and_stand_in_crash,
        ("no_breach", "nothing_revived"),
    ),
    Guard(
        "joint-removal",
        "an owner ignores a request to remove a tombstone if the key has since changed",
        changed_state_reaped,
        replace(BUSY, partitions=1, link_quality=LinkQuality(kept_by_cut=1.0)),
        messages_for_tombstone_removal_are_delayed,
        ("no_breach", "nothing_lost"),
    ),
    Guard(
        "joint-removal",
        "a tombstone's removal is confirmed again after delayed writes have expired",
        asked_once,
        replace(
            REAPING, operations=60, think_us=100 * MS, link_quality=LinkQuality(kept_by_cut=1.0)
        ),
        writes_to_one_owner_are_delayed,
        ("no_breach", "nothing_revived", "copies_equal"),
    ),
    Guard(
        "joint-removal",
        "a tombstone is kept for at least `times.grace_s`",
        grace_period_ignored,
        replace(REAPING, grace_s=30.0, ttl_share=0.5),
        no_fault,
        ("no_breach",),
    ),
    Guard(
        "joint-removal",
        "the owner that leads a tombstone's removal cancels it if the key changes",
        unconfirmed_state_reaped,
        BUSY,
        no_fault,
        ("no_breach",),
    ),
    Guard(
        "joint-removal",
        "a coordinator sends no messages for a request after its final deadline",
        operations_never_end,
        replace(
            REAPING, operations=20, think_us=700 * MS, link_quality=LinkQuality(kept_by_cut=1.0)
        ),
        coordinator_is_paused_until_a_tombstone_is_removed,
        ("nothing_revived", "no_breach"),
    ),
    Guard(
        "joint-removal",
        "an owner fsyncs a tombstone before it agrees to its removal",
        confirmed_before_the_fsync,
        replace(REAPING, sync_s=9.0, think_us=1200 * MS, operations=14),
        power_loss_during_tombstone_removal,
        ("no_breach", "nothing_revived"),
    ),
    Guard(
        "joint-removal",
        "states fetched by anti-entropy are merged at once or dropped",
        fetched_states_merged_late,
        replace(REAPING, nodes=3, partitions=1, repair_s=0.2),
        third_owner_crashes_three_times,
        ("nothing_revived",),
    ),
    Guard(
        "dated-versions",
        "reads hide expired values",
        expired_shown,
        replace(THREE, ttl_share=0.9),
        no_fault,
        ("expired_hidden",),
    ),
    Guard(
        "dated-versions",
        "an expired version stays in the key's state",
        expired_dropped,
        replace(THREE, ttl_share=0.9),
        no_fault,
        ("siblings_sound",),
    ),
    Guard(
        "dated-versions",
        "an expired value's bytes are kept for `times.purge_s`",
        purged_too_soon,
        replace(THREE, ttl_share=0.9, purge_s=0.05),
        no_fault,
        ("expired_hidden", "no_breach"),
    ),
    Guard(
        "bounded-clocks",
        "a writer id is pruned from a key's clock only if all owners hold the same state",
        owners_not_asked,
        replace(PRUNING, nodes=3, strict_share=1.0),
        one_owner_crashes_and_another_is_cut_off,
        ("no_breach", "nothing_revived"),
    ),
    Guard(
        "single-writer",
        "a giver records a slot's new owner on disk before announcing it",
        new_owner_not_stored,
        replace(MOVING, operations=100, link_quality=LinkQuality(kept_by_cut=1.0)),
        source_loses_power_after_a_move,
        (
            "reads_see_writes",
            "nothing_lost",
        ),
    ),
    Guard(
        "single-writer",
        "a removed node refuses to act as a stand-in",
        removed_nodes_serve,
        LEAVING,
        owner_crashes_after_its_stand_in_is_removed,
        ("nothing_lost",),
    ),
    Guard(
        "single-writer",
        "a replaced node does not delete its data",
        unowned_partitions_deleted,
        OUSTING,
        running_owner_is_replaced_while_cut_off,
        ("no_breach",),
    ),
    Guard(
        "same-ring",
        "a node refuses requests for a slot that it no longer owns",
        epoch_not_checked,
        MOVING,
        sole_owner_moves_its_slot_and_leaves,
        (
            "reads_see_writes",
            "nothing_lost",
        ),
    ),
    Guard(
        "sealed-handover",
        "a giver announces the new owner only after the receiver has all the data",
        published_at_once,
        MOVING,
        sole_owner_moves_its_slot_and_leaves,
        (
            "reads_see_writes",
            "nothing_lost",
        ),
    ),
    Guard(
        "sealed-handover",
        "a giver blocks writes during the last steps of a move",
        never_closed,
        MOVING,
        sole_owner_moves_its_slot_and_leaves,
        (
            "reads_see_writes",
            "nothing_lost",
        ),
    ),
    Guard(
        "sealed-handover",
        "after blocking writes, a giver sends the remaining differences",
        never_compared_again,
        BUSILY,
        sole_owner_moves_its_slot_and_leaves,
        (
            "reads_see_writes",
            "nothing_lost",
        ),
    ),
    Guard(
        "sealed-handover",
        "a receiver fsyncs its copies before it confirms the move",
        committed_before_the_fsync,
        replace(MOVING, sync_s=9.0),
        target_loses_power_after_a_move,
        (
            "nothing_lost",
            "no_breach",
        ),
    ),
    Guard(
        "sealed-handover",
        "a giver keeps its copy until the receiver confirms that it has taken over",
        confirmation_not_awaited,
        replace(MOVING, newcomers=2),
        target_is_replaced_after_the_commit,
        ("nothing_lost",),
    ),
    Guard(
        "sealed-handover",
        "a receiver keeps the data of a slot that it does not own yet",
        unowned_partitions_deleted,
        BUSILY,
        sole_owner_moves_its_slot_and_leaves,
        (
            "reads_see_writes",
            "nothing_lost",
        ),
    ),
    Guard(
        "sealed-handover",
        "a restarted receiver remembers that it must keep the moved data",
        promises_forgotten,
        replace(MOVING, operations=100, sync_us=20 * MS),
        target_loses_power_and_is_cut_off,
        (
            "reads_see_writes",
            "nothing_lost",
        ),
    ),
    Guard(
        "sealed-handover",
        "a replacement node refuses writes until the other owners know that it owns the slot",
        replacements_are_open,
        OUSTING,
        running_owner_is_replaced_while_cut_off,
        ("reads_see_writes",),
    ),
    Guard(
        "sealed-handover",
        "a replacement node gives its slot a generation above all earlier ones",
        replacements_continue_the_generations,
        GIVEN_TWICE,
        network_splits_after_a_replacement_is_announced,
        ("reads_see_writes",),
    ),
    Guard(
        "sealed-handover",
        "a replacement node counts towards R only once the other owners know it owns the slot",
        replacements_open_once_published,
        GIVEN_TWICE,
        network_splits_before_a_replacement_is_announced,
        ("reads_see_writes",),
    ),
    Guard(
        "sealed-handover",
        "a copy at a replaced node does not count towards W",
        copies_of_removed_nodes_count,
        replace(OUSTING_LATE, operations=40, think_us=60 * MS, suspect_s=3.0),
        owner_is_replaced_while_a_write_is_delayed,
        ("reads_see_writes",),
    ),
    Guard(
        "sealed-handover",
        "a reply from a replaced node does not count towards R",
        answers_of_removed_nodes_count,
        ASKING_LATE,
        owner_is_replaced_while_a_read_is_delayed,
        ("reads_see_writes",),
    ),
    Guard(
        "sealed-handover",
        "a replacement node that never became an owner delivers its copies to the owners",
        unowned_copies_dropped,
        OUSTED_TWICE,
        two_commands_replace_the_same_owner,
        ("no_breach", "nothing_lost"),
    ),
    Guard(
        "bounded-resources",
        "a put that is refused for lack of memory is not applied",
        refused_and_applied,
        LONE,
        first_owner_is_short_of_memory,
        ("nothing_invented", "no_breach"),
    ),
    Guard(
        "bounded-resources",
        "each key of a partly refused batch gets its own result",
        answers_of_other_keys,
        SEVERAL,
        first_owner_is_short_of_memory,
        ("nothing_invented", "nothing_lost", "no_breach", "siblings_sound"),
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


def found_by(guard: Guard, seed: int) -> set[str]:
    """Run the guard's scenario with one seed and return the names of the checkers that fail."""
    with Run(seed, guard.plan, ()) as run:
        run.schedule = tuple(guard.schedule(run.cluster.preference_list(run.keys[0])))
        run.begin()
        with suppress(MalformedStateError):  # without checksums, a damaged state can be loaded
            run.work()
            run.heal()
        return {verdict.checker for verdict in run.result().verdicts if not verdict.ok}


@pytest.mark.parametrize("guard", GUARDS, ids=str)
def test_tape_passes_only_with_its_guard(guard: Guard, monkeypatch: Patch, first_seed) -> None:
    # Without its guard, a cluster may never settle. With it, the shorter limit must be enough.
    monkeypatch.setattr("dynamo_ray.sim.run.SETTLE_S_MAX", 8.0)
    with pytest.MonkeyPatch.context() as patch:
        guard.remove(patch)
        seed = first_seed(lambda seed: not found_by(guard, seed).isdisjoint(guard.caught_by))
    assert found_by(guard, seed) == set()


def test_every_simulated_rule_has_a_guard() -> None:
    assert {guard.rule for guard in GUARDS} >= {
        "persist-first",
        "fresh-ids",
        "new-lives",
        "put-modes",
        "minimal-contexts",
        "one-merge",
        "known-outcomes",
        "one-event",
        "durable-release",
        "proven-copies",
        "copy-with-hint",
        "level-triggered",
        "joint-removal",
        "dated-versions",
        "bounded-clocks",
        "single-writer",
        "same-ring",
        "sealed-handover",
        "checked-bytes",
    }


@pytest.mark.slow
@pytest.mark.timeout(0)
def test_random_seeds_detect_most_removed_guards(capsys: pytest.CaptureFixture[str]) -> None:
    """Print how many random seeds it takes to detect each removed guard. Most need under 400."""
    needed = {str(guard): seeds_needed(guard, 400) for guard in GUARDS}
    with capsys.disabled():
        for name, seeds in needed.items():
            print(f"{name:60} {seeds or 'more than 400'}")
    assert sum(seeds > 0 for seeds in needed.values()) > len(GUARDS) / 2


def seeds_needed(guard: Guard, most: int) -> int:
    """Return how many random seeds run until one fails without the guard, or 0 if none does."""
    with pytest.MonkeyPatch.context() as patch:
        guard.remove(patch)
        found = (not run_seed(seed, ladder=False).ok for seed in range(most))
        return next((at + 1 for at, is_found in enumerate(found) if is_found), 0)
