"""Mutation tests for the safeguards of versions, retried puts and refused puts."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from dynamo_ray.core.client import replies
from dynamo_ray.core.client.call import Call
from dynamo_ray.core.coordination import clock_read, digest_replies, get, minted_keys, put
from dynamo_ray.core.messages.effects import Reply
from dynamo_ray.core.messages.messages import Code, Mint, Refused
from dynamo_ray.core.node import write_admission
from dynamo_ray.core.node.write_admission import WriteAdmission
from dynamo_ray.core.replica import dot_allocator, replica, retried_puts
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.versions import merge as merging
from dynamo_ray.core.versions.clock import Clock
from dynamo_ray.core.versions.tickets import ISSUER_BYTES
from dynamo_ray.core.versions.version import (
    EMPTY_CLOCK,
    State,
    clock_of,
    decode,
    encode,
)
from dynamo_ray.server.node.storage import NodeStorage
from dynamo_ray.sim.faults.schedule import Fault
from dynamo_ray.sim.network import LinkQuality
from tests.sim.guards.scenarios import (
    ONE_COPY,
    STRICT,
    THREE,
    down,
    first_owner_crashes_after_minting,
    first_owner_crashes_three_times,
    no_fault,
    point,
)
from tests.support.guards import MS, Guard, Patch, Roles

# Batches of puts and deletes, so that a full node accepts only part of a message.
SEVERAL = replace(
    ONE_COPY, nodes=1, keys=4, styles=("mixed",) * 4, partitions=1, many_share=1.0, delete_share=0.5
)
LONE = replace(ONE_COPY, nodes=1, repeats=0)
LONGER = replace(ONE_COPY, operations=40)
MIXED = replace(THREE, context_share=0.5, repeats=2)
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
# Clients write one key all the time, so that their reads and puts interleave.
RACING = replace(
    THREE,
    nodes=3,
    clients=4,
    think_us=MS,
    context_share=0.2,
    link_quality=LinkQuality(delay_us=500, tail_us=2 * MS),
)
# Put ids are remembered for three seconds.
FORGETFUL = replace(REPEATED, timeout_ms=300, timeout_max_s=0.3, linger_s=0.1)


def no_marks(patch: Patch) -> None:
    """Stop recording in a key's clock which puts may have been minted twice."""
    for module in (retried_puts, minted_keys):
        patch.setattr(module, "with_mark", lambda state, mark: state)


def parts_of_a_put_are_shown(patch: Patch) -> None:
    """When a put that was minted twice is replaced, hide only the version that was read."""
    patch.setattr(merging, "_replaced_puts", lambda *args: set())


def replaced_puts_forgotten(patch: Patch) -> None:
    """Stop nodes from checking whether they have already replaced a put under another dot."""
    patch.setattr(Replica, "_already_replaced", lambda self, held, state: set())


def first_answer_believed(patch: Patch) -> None:
    """Take the minter's clock for the context, whatever the other owners have answered."""
    patch.setattr(clock_read, "has_seen_all", lambda *_: True)


def all_unseen_replaced(patch: Patch) -> None:
    """Let a put that is not overtaken replace whatever its minter holds."""
    original = replica.with_rivals
    patch.setattr(
        replica, "with_rivals", lambda held, *more: original(held, *more) and clock_of(held)
    )


def rivals_kept(patch: Patch) -> None:
    original = replica.with_rivals
    patch.setattr(
        replica,
        "with_rivals",
        lambda held, context, ticket: original(held, context, ticket) and context,
    )


def later_mint_wins(patch: Patch) -> None:
    def highest(held, context, ticket):
        return original(held, context, ticket[:ISSUER_BYTES].ljust(len(ticket), b"\xff"))

    original = replica.with_rivals
    patch.setattr(replica, "with_rivals", highest)


def tickets_shrink(patch: Patch) -> None:
    original = dot_allocator.ticket_of
    patch.setattr(dot_allocator, "ticket_of", lambda run, number: original(run, 10**9 - number))


def overtaken_needs_no_copies(patch: Patch) -> None:
    def hasty(self, node, minted):
        if EMPTY_CLOCK in minted.contexts:
            self._w = 1
        return original(self, node, minted)

    original = put.Put._first_minted
    patch.setattr(put.Put, "_first_minted", hasty)


def gaps_closed(patch: Patch) -> None:
    """Shorten a context by letting it cover all earlier dots of the minter."""

    def closed(minted, dot):
        vector = {**decode(minted.context).clock.vector, dot.writer: dot.counter}
        return original(minted, dot)._replace(short_context=encode(State(Clock(vector))))

    original = replica.shortened
    patch.setattr(replica, "shortened", closed)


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


def two_owners_crash_repeatedly(roles: Roles) -> list[Fault]:
    return [
        *first_owner_crashes_three_times(roles),
        *(down(roles[1], at, 20) for at in (480, 1080)),
    ]


def first_owner_is_short_of_memory(roles: Roles) -> list[Fault]:
    """Keep the first owner, which mints, short of memory most of the time."""
    return [replace(down(roles[0], at, 280, "crowded"), other="memory") for at in (20, 320, 620)]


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


def same_incarnation(patch: Patch) -> None:
    patch.setattr(NodeStorage, "new_incarnation", lambda self, now_ms: bytes(14))


def same_key_epoch(patch: Patch) -> None:
    def begin(self: dot_allocator.DotAllocator, incarnation: bytes) -> None:
        original(self, incarnation)
        self.last[0] = 0

    def next_dot(self: dot_allocator.DotAllocator, key: bytes, *more) -> object:
        self.last[0] = 0
        return dotted(self, key, *more)

    original, dotted = dot_allocator.DotAllocator.begin, dot_allocator.DotAllocator.next_dot
    patch.setattr(dot_allocator.DotAllocator, "begin", begin)
    patch.setattr(dot_allocator.DotAllocator, "next_dot", next_dot)


def contexts_replace_nothing(patch: Patch) -> None:
    original = replica.mint
    patch.setattr(
        replica, "mint", lambda state, dot, _, body: original(state, dot, EMPTY_CLOCK, body)
    )


def context_of_the_state(patch: Patch) -> None:
    def wide(state: bytes | None, dot: object, context: bytes, body: object) -> object:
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
    patch.setattr(replies, "mark_unknown", lambda reply, *_: reply)


def unanswered_attempt_ignored(patch: Patch) -> None:
    def careless(self, attempt, maybe_applied=False):
        return original(self, attempt, maybe_applied and not attempt.is_given_up)

    original = Call._end
    patch.setattr(Call, "_end", careless)


GUARDS = (
    Guard(
        "digest-reads",
        "a digest that shows a write which the values lack does not count",
        lambda patch: patch.setattr(digest_replies, "adds_nothing", lambda digest, state: True),
        replace(STRICT, nodes=3, operations=40, digest_above=1),
        first_owner_crashes_three_times,
        ("reads_see_writes",),
        repairs_late=True,
        asks_stale_nodes=True,
    ),
    Guard(
        "overwrites",
        "a put without a context replaces the values that only other owners hold",
        first_answer_believed,
        replace(THREE, nodes=3, partitions=1, clients=1, sessions=16, slow_return=True),
        None,
        ("puts_overwrite",),
        asks_stale_nodes=True,
    ),
    Guard(
        "overwrites",
        "a put without a context replaces no unseen write that had a context",
        all_unseen_replaced,
        RACING,
        says="versions instead of",
    ),
    Guard(
        "overwrites",
        "a put replaces the rivals that have read before it",
        rivals_kept,
        RACING,
        says="versions instead of",
    ),
    Guard(
        "overwrites",
        "of two rivals, the one that has read later wins, whichever is minted later",
        later_mint_wins,
        RACING,
        says="though it held a rival that read later",
    ),
    Guard(
        "overwrites",
        "a node's tickets only grow",
        tickets_shrink,
        RACING,
        says="which began after it had read",
    ),
    Guard(
        "overwrites",
        "an overtaken put is answered only once its rival has W copies",
        overtaken_needs_no_copies,
        RACING,
        says="copies, but W=",
    ),
    Guard(
        "minimal-contexts",
        "a shortened context covers no unseen siblings",
        gaps_closed,
        replace(RACING, operations=20, extra_dots=0),
        caught_by=("contexts_sound",),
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
        "new-dots",
        "a node that does not hold a key mints for it with a new writer id",
        same_key_epoch,
        LONGER,
        first_owner_crashes_three_times,
        ("unique_dots", "nothing_lost"),
    ),
    Guard(
        "put-modes",
        "a put replaces the versions that its context covers",
        contexts_replace_nothing,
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
)


@pytest.mark.extended
@pytest.mark.parametrize("guard", GUARDS, ids=str)
def test_simulation_fails_if_a_safeguard_is_removed_and_passes_with_it(
    guard: Guard, short_settling, first_seed
) -> None:
    guard.check(first_seed)
