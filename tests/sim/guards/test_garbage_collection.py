"""Mutation tests for the safeguards of tombstones, expiry and clock pruning."""

from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest

from dynamo_ray.core.anti_entropy.base import Comparison
from dynamo_ray.core.coordination import coordinator, requests
from dynamo_ray.core.messages.effects import Send
from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.messages.repair import (
    Confirm,
    Reap,
)
from dynamo_ray.core.node import repair_requests
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica import replica
from dynamo_ray.core.tombstones import collector, local_steps
from dynamo_ray.core.versions.version import (
    State,
    decode,
    encode,
    is_expired,
)
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.network import LinkQuality
from tests.sim.guards.scenarios import (
    THREE,
    both,
    down,
    no_fault,
    point,
)
from tests.support.guards import MS, Guard, Patch, Roles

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


def third_owner_crashes_three_times(roles: Roles) -> list[Fault]:
    return [down(roles[2], at, 500) for at in (400, 1500, 2600)]


def hint_cannot_be_delivered(roles: Roles) -> list[Fault]:
    """Cut an owner off from its stand-in, and briefly from coordinators, so that a hint stays."""
    link = [Fault("cut", a, 300 * MS, 30_000 * MS, b) for a, b in both(roles[1], roles[3])]
    away = [pair for name in ("c1", "c2") for pair in both(roles[1], name)]
    return [*link, *(Fault("cut", a, 300 * MS, 2000 * MS, b) for a, b in away)]


def second_owner_is_cut_off_from_coordinators(roles: Roles) -> list[Fault]:
    """Cut the second owner off from coordinators but not from nodes, so that it misses writes."""
    return [
        Fault("cut", a, at_us=1200 * MS, for_us=9000 * MS, other=b)
        for name in ("c1", "c2")
        for a, b in ((roles[1], name), (name, roles[1]))
    ]


def one_owner_crashes_and_another_is_cut_off(roles: Roles) -> list[Fault]:
    return [down(roles[0], 300, 400), *second_owner_is_cut_off_from_coordinators(roles)]


def stand_in_crashes_with_a_hint(roles: Roles) -> list[Fault]:
    return [*hint_cannot_be_delivered(roles), down(roles[3], 2400, 30_000)]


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
        def holds(self: replica.Replica, key: bytes, partition: int, *known) -> bool:
            return always(self, partition) or original(self, key, partition, *known)

        def confirm(self: replica.Replica, to: object, message: Confirm, *more) -> object:
            with pytest.MonkeyPatch.context() as inside:
                inside.setattr(local_steps, "_holds", holds)
                return confirmed(self, to, message, *more)

        original, confirmed = local_steps._holds, local_steps.confirm
        patch.setattr(repair_requests, "confirm", confirm)

    return remove


owners_not_asked = _holding(lambda self, partition: partition in self.owned)
others_not_asked = _holding(lambda self, partition: partition not in self.owned)


def changed_state_reaped(patch: Patch) -> None:
    def reap(self: replica.Replica, to: object, message: Reap, *more) -> object:
        with pytest.MonkeyPatch.context() as inside:
            inside.setattr(local_steps, "_holds", lambda self, key, p, *known: key in self.maps[p])
            return original(self, to, message, *more)

    original = local_steps.reap
    patch.setattr(repair_requests, "reap", reap)


def unreachable_nodes_not_asked(patch: Patch) -> None:
    def on_time(self, wall_ms, passed_ms, unreachable):
        self._members = [one.node for one in self._ring.members if one.node not in unreachable]
        original(self, wall_ms, passed_ms, frozenset())

    original = collector.Reaper.on_time
    patch.setattr(collector.Reaper, "on_time", on_time)


def unconfirmed_state_reaped(patch: Patch) -> None:
    def patched_reap(self: collector.Reaper, batch: collector.ReapBatch) -> object:
        for row, (partition, key) in enumerate(zip(batch.partitions, batch.keys, strict=True)):
            if state := self._replica.maps[partition].get(key):
                batch.digests[row] = collector.digest(state)
        return original(self, batch)

    original = collector.Reaper._reap
    patch.setattr(collector.Reaper, "_reap", patched_reap)


def operations_never_end(patch: Patch) -> None:
    patch.setattr(coordinator.Operation, "end", property(lambda self: 1e9, lambda *_: None))


def purged_too_soon(patch: Patch) -> None:
    patch.setattr(collector, "DROP_AFTER_S", -1000)


def asked_once(patch: Patch) -> None:
    def on_confirmed(self: collector.Reaper, *arguments) -> object:
        if self._round is not None:
            self._round.batch.is_confirmed = True
        return original(self, *arguments)

    original = collector.Reaper.on_confirmed
    patch.setattr(collector.Reaper, "on_confirmed", on_confirmed)


def confirmed_before_the_fsync(patch: Patch) -> None:
    def confirm(self: replica.Replica, to: object, message: Confirm, *more) -> object:
        (reply,) = original(self, to, message, *more)
        return [replace(reply, durable=False)]

    original = local_steps.confirm
    patch.setattr(repair_requests, "confirm", confirm)


def fetched_states_merged_late(patch: Patch) -> None:
    """Keep the states fetched by anti-entropy and merge them again 1.5 seconds later."""

    def receive(self: Comparison, keys: Sequence[bytes], states: Sequence[bytes]) -> object:
        if keys:
            late = Merge(keys[:1], [self.task.partition], states[:1])
            kept.setdefault(id(self.traffic), []).append((self.began_ms, late))
        return original_receive(self, keys, states)

    def on_tick(self: Node, now_ms: int, *more) -> list[object]:
        effects: list[object] = list(original_on_tick(self, now_ms, *more))
        for at_ms, late in kept.get(id(self.background.sync.traffic), []):
            if at_ms + 1_500 <= now_ms and late.keys[0] not in self.replica.maps[0]:
                effects += self.finish([Send(self.replica.node, late)])
        return effects

    kept: dict[int, list[tuple[int, Merge]]] = {}
    original_receive, original_on_tick = Comparison.receive, Node.on_tick
    patch.setattr(Comparison, "receive", receive)
    patch.setattr(Node, "on_tick", on_tick)


GUARDS = (
    Guard(
        "joint-removal",
        "a tombstone is removed only if all owners hold the same state",
        owners_not_asked,
        replace(REAPING, nodes=3, strict_share=1.0, operations=20),
        one_owner_crashes_and_another_is_cut_off,
        ("no_breach", "nothing_revived"),
        repairs_late=True,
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
        stand_in_crashes_with_a_hint,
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
        ("values_expire",),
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
        "a value is kept until it has expired",
        purged_too_soon,
        replace(THREE, ttl_share=0.9, purge_s=0.05, strict_share=1.0),
        no_fault,
        ("values_kept", "no_breach"),
    ),
    Guard(
        "bounded-clocks",
        "a writer id is pruned from a key's clock only if all owners hold the same state",
        owners_not_asked,
        replace(PRUNING, nodes=3, strict_share=1.0),
        one_owner_crashes_and_another_is_cut_off,
        ("no_breach", "nothing_revived"),
        repairs_late=True,
    ),
)


@pytest.mark.extended
@pytest.mark.parametrize("guard", GUARDS, ids=str)
def test_simulation_fails_if_a_safeguard_is_removed_and_passes_with_it(
    guard: Guard, short_settling, first_seed
) -> None:
    guard.check(first_seed)
