"""Mutation tests for the safeguards of adding, removing and replacing nodes."""

from collections.abc import Iterable
from dataclasses import replace

import pytest

from dynamo_ray.core.coordination import get, put
from dynamo_ray.core.membership import slots
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import Reply
from dynamo_ray.core.messages.repair import (
    CommitTransfer,
    Offer,
    Offered,
    TransferCommitted,
)
from dynamo_ray.core.node import node
from dynamo_ray.core.replica import replica
from dynamo_ray.core.replica.unpersisted import Changes
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.tombstones.emptying import Emptying
from dynamo_ray.core.transfer import confirmation, replacement
from dynamo_ray.core.transfer import source as transfer_source
from dynamo_ray.core.transfer import target as transfer_target
from dynamo_ray.server.node import server as servers
from dynamo_ray.server.node.storage import NodeStorage
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.network import LinkQuality
from tests.sim.guards.scenarios import (
    ONE_COPY,
    REPLACING,
    both,
    down,
    point,
)
from tests.support.guards import MS, Guard, Patch, Roles

# Plans in which one slot moves to another node, or one of three owners is replaced.
MOVING = replace(
    ONE_COPY, nodes=1, newcomers=1, partitions=1, strict_share=1.0, operations=40, repeats=2
)
BUSILY = replace(
    MOVING, clients=4, think_us=10 * MS, operations=30, link_quality=LinkQuality(delay_us=10 * MS)
)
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


def sole_owner_moves_its_slot_and_leaves(roles: Roles) -> list[Fault]:
    """Add a node and remove the only owner, which must transfer all its data."""
    return [Fault("join", "n1", at_us=20 * MS), Fault("leave", "n1", at_us=120 * MS)]


def target_loses_power_after_a_move(roles: Roles) -> list[Fault]:
    """Move the only slot, and cut the target's power right after it becomes the owner."""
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
    """Replace the target while the source publishes it, and keep the news from the source."""
    at = ("n1", "TransferCommitted", 1)
    faults = [Fault("replace", "n2", after=at), Fault("split", "n1", for_us=1500 * MS, after=at)]
    return [*sole_owner_moves_its_slot_and_leaves(roles), *faults]


def source_loses_power_after_a_move(roles: Roles) -> list[Fault]:
    """Cut the source's power after a transfer, and let only an outdated coordinator reach it."""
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
    reaches the new node and the third owner.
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
    """Replace an owner, and delay a write to another until the new node has copied from it."""
    return replaced_owner_is_reached_by_one_coordinator(roles, 1300, 4000)


def owner_is_replaced_while_a_read_is_delayed(roles: Roles) -> list[Fault]:
    """Replace an owner, and delay a read while writes reach only the new and the third owner."""
    links = [pair for other in ("n4", roles[2]) for pair in both(other, roles[1])]
    cuts = [Fault("cut", a, 1000 * MS, 6000 * MS, b) for a, b in links]
    return [*replaced_owner_is_reached_by_one_coordinator(roles, 1950, 6000), *cuts]


def slot_is_moved_and_its_source_replaced(
    roles: Roles, parted: tuple[str, str, int]
) -> list[Fault]:
    """Move the first owner's slot to n4 unnoticed by the others, then replace the source with n5.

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


def cuts_of(
    pairs: Iterable[tuple[str, str]], after: tuple[str, str, int], for_ms: int
) -> list[Fault]:
    return [Fault("cut", a, for_us=for_ms * MS, other=b, after=after) for a, b in pairs]


def owner_crashes_after_its_stand_in_is_removed(roles: Roles) -> list[Fault]:
    """Remove the stand-in, then crash the owner while some members still have the old view."""
    return [Fault("leave", roles[1], at_us=20 * MS), down(roles[0], 352, 4000)]


def epoch_not_checked(patch: Patch) -> None:
    patch.setattr(node, "check_epoch", lambda *args: None)


def published_at_once(patch: Patch) -> None:
    """Publish a slot's new owner as soon as it accepts the offer, before it has the data."""

    def on_peer(
        self: transfer_source.SlotTransfer, request: object, reply: object, now_ms: int
    ) -> object:
        effects = original(self, request, reply, now_ms)
        if isinstance(request, Offer) and isinstance(reply, Offered):
            self.close(now_ms, transfer_source.MAX_CLOSED_MS)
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
    unowned_copies_dropped(patch)  # otherwise the source would send its copy again


def confirmation_not_awaited(patch: Patch) -> None:
    def on_published(
        self: confirmation.Confirmation, target: bytes, commit: CommitTransfer
    ) -> None:
        self._replica.transferred_to[commit.partition] = target

    patch.setattr(confirmation.Confirmation, "on_published", on_published)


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
    def on_tick(self: transfer_target.TransferTarget, *times_ms: int) -> object:
        owned = self._replica.owned
        with pytest.MonkeyPatch.context() as inside:
            inside.setattr(
                transfer_target.TransferTarget, "_may_remove", lambda self, p: p not in owned
            )
            return original(self, *times_ms)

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
        self.is_removed = False

    # A node that leaves is drained first, which would keep copies away from it too.
    patch.setattr(Emptying, "on_placement", lambda *_: None)
    patch.setattr(Ring.drained, "func", lambda _: frozenset())
    original = node.Node.on_placement
    patch.setattr(node.Node, "on_placement", on_placement)


def replacements_are_open(patch: Patch) -> None:
    patch.setattr(Placement, "inherited", lambda self, node: {})


def replacements_continue_the_generations(patch: Patch) -> None:
    patch.setattr(slots, "GENERATION_JUMP", 1)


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


GUARDS = (
    Guard(
        "single-writer",
        "a source records a slot's new owner on disk before announcing it",
        new_owner_not_stored,
        replace(MOVING, operations=100, link_quality=LinkQuality(kept_by_cut=1.0)),
        source_loses_power_after_a_move,
        ("reads_see_writes", "nothing_lost"),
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
        ("reads_see_writes", "nothing_lost"),
    ),
    Guard(
        "synced-transfer",
        "a source announces the new owner only after the target has all the data",
        published_at_once,
        MOVING,
        sole_owner_moves_its_slot_and_leaves,
        ("reads_see_writes", "nothing_lost"),
    ),
    Guard(
        "synced-transfer",
        "a source blocks writes during the last steps of a transfer",
        never_closed,
        MOVING,
        sole_owner_moves_its_slot_and_leaves,
        ("reads_see_writes", "nothing_lost"),
    ),
    Guard(
        "synced-transfer",
        "after blocking writes, a source sends the remaining differences",
        never_compared_again,
        BUSILY,
        sole_owner_moves_its_slot_and_leaves,
        ("reads_see_writes", "nothing_lost"),
    ),
    Guard(
        "synced-transfer",
        "a target fsyncs its copies before it confirms the transfer",
        committed_before_the_fsync,
        replace(MOVING, sync_s=9.0),
        target_loses_power_after_a_move,
        ("nothing_lost", "no_breach"),
    ),
    Guard(
        "synced-transfer",
        "a source keeps its copy until the target confirms that it has taken over",
        confirmation_not_awaited,
        # The clients end before the replacement serves, which may be before the copy reaches it.
        replace(MOVING, newcomers=2, operations=10),
        target_is_replaced_after_the_commit,
        ("nothing_lost",),
    ),
    Guard(
        "synced-transfer",
        "a target keeps the data of a slot that it does not own yet",
        unowned_partitions_deleted,
        BUSILY,
        sole_owner_moves_its_slot_and_leaves,
        ("reads_see_writes", "nothing_lost"),
    ),
    Guard(
        "synced-transfer",
        "a restarted target remembers that it must keep the moved data",
        promises_forgotten,
        replace(MOVING, operations=100, sync_us=20 * MS),
        target_loses_power_and_is_cut_off,
        ("reads_see_writes", "nothing_lost"),
    ),
    Guard(
        "synced-transfer",
        "a replacement node refuses writes until the other owners know that it owns the slot",
        replacements_are_open,
        OUSTING,
        running_owner_is_replaced_while_cut_off,
        ("reads_see_writes",),
    ),
    Guard(
        "synced-transfer",
        "a replacement node gives its slot a generation above all earlier ones",
        replacements_continue_the_generations,
        GIVEN_TWICE,
        network_splits_after_a_replacement_is_announced,
        ("reads_see_writes",),
    ),
    Guard(
        "synced-transfer",
        "a replacement node counts towards R only once the other owners know it owns the slot",
        replacements_open_once_published,
        GIVEN_TWICE,
        network_splits_before_a_replacement_is_announced,
        ("reads_see_writes",),
    ),
    Guard(
        "synced-transfer",
        "a copy at a replaced node does not count towards W",
        copies_of_removed_nodes_count,
        replace(OUSTING_LATE, operations=40, think_us=60 * MS, suspect_s=3.0),
        owner_is_replaced_while_a_write_is_delayed,
        ("reads_see_writes",),
        repairs_late=True,
    ),
    Guard(
        "synced-transfer",
        "a reply from a replaced node does not count towards R",
        answers_of_removed_nodes_count,
        ASKING_LATE,
        owner_is_replaced_while_a_read_is_delayed,
        ("reads_see_writes",),
    ),
    Guard(
        "synced-transfer",
        "a replacement node that never became an owner delivers its copies to the owners",
        unowned_copies_dropped,
        OUSTED_TWICE,
        two_commands_replace_the_same_owner,
        ("no_breach", "nothing_lost"),
    ),
)


@pytest.mark.extended
@pytest.mark.parametrize("guard", GUARDS, ids=str)
def test_simulation_fails_if_a_safeguard_is_removed_and_passes_with_it(
    guard: Guard, short_settling, first_seed
) -> None:
    guard.check(first_seed)
