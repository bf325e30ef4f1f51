"""Mutation tests for the rules that let dead keys leave within minutes."""

from dataclasses import replace

import pytest

from dynamo_ray.core.membership.cluster_time import ClusterTime
from dynamo_ray.core.replica import dot_allocator
from dynamo_ray.core.tombstones import collector, local_steps
from dynamo_ray.core.tombstones.backed_up import BackedUp
from dynamo_ray.core.versions import garbage, self_contained
from dynamo_ray.process import runtime
from dynamo_ray.server.node.backup_driver import BackupDriver
from dynamo_ray.sim.faults.schedule import Fault
from tests.sim.guards.scenarios import both, down
from tests.sim.guards.test_garbage_collection import (
    REAPING,
)
from tests.support.guards import MS, Guard

EARLY = replace(REAPING, nodes=3, partitions=1, grace_s=9.0, purge_s=0.05, operations=8)
SESSIONS = replace(EARLY, ttl_share=1.0, delete_share=0.0, think_us=200 * MS, operations=16)
# Lasting and expiring values replace each other, with pauses in which a key can expire.
MIXED = replace(
    EARLY, styles=("blind",), ttl_share=0.6, delete_share=0.0, clients=1, think_us=1500 * MS
)
BACKUP = Fault("backup", "", 1000 * MS)


def wrong_clock(error_s):
    return lambda roles: [Fault("clock", roles[0], 500 * MS, 9000 * MS, str(error_s))]


def all_clocks_are_behind(roles):
    return [Fault("clock", node, 500 * MS, 1500 * MS, "-7200") for node in roles]


def third_owner_is_away(roles):
    return [down(roles[2], 3000, 30_000)]


def first_owner_misses_writes(roles):
    return [down(roles[0], 0, 3000), down(roles[2], 3000, 30_000)]


def second_owner_keeps_a_replaced_version(roles):
    links = [pair for name in ("c1", "c2") for pair in both(roles[1], name)]
    cuts = [Fault("cut", a, 1000 * MS, 30_000 * MS, b) for a, b in links]
    return [*cuts, down(roles[0], 1000, 50)]


def backup_then_crash(roles):
    return [BACKUP, *(down(node, 1500, 100) for node in roles)]


def backup_then_new_writers(roles):
    return [BACKUP, down(roles[0], 1200, 600)]


def own_clock_dates(patch):
    patch.setattr(ClusterTime, "wall_ms", lambda self, system_ms, now_s: system_ms)


def own_clock_removes(patch):
    patch.setattr(ClusterTime, "passed_ms", lambda self, now_s: runtime.wall_ms())


def jumps_followed_at_once(patch):
    patch.setattr(ClusterTime, "_settle", lambda self, _, now: setattr(self, "settled", now))


def replaced_versions_ignored(patch):
    patch.setattr(self_contained, "replaced_expiry_ms", lambda held, context: 0)


def writer_id_kept(patch):
    def next_dot(self, key, held, lifetime):
        return original(self, key, held, self_contained.FOREVER if held else lifetime)

    original = dot_allocator.DotAllocator.next_dot
    patch.setattr(dot_allocator.DotAllocator, "next_dot", next_dot)


def context_ignored(patch):
    original = self_contained.replaced_expiry_ms
    patch.setattr(self_contained, "replaced_expiry_ms", lambda held, context: original(held, None))


def backups_not_recorded(patch):
    patch.setattr(BackedUp, "on_page", lambda *_: None)


def record_not_saved(patch):
    def content(self):
        return original(self)[0], (1).to_bytes(8, "big")

    original = BackupDriver._content
    patch.setattr(BackupDriver, "_content", content)


def entries_dated_too_early(patch):
    patch.setattr(garbage, "idle_since_ms", lambda clock, writer: 1)


def entries_not_compared(patch):
    for module in collector, local_steps:
        patch.setattr(module, "digest_of_writers", lambda state, writers: b"same")


GUARDS = (
    Guard(
        "majority-time",
        "an expiry is computed from the cluster's time",
        own_clock_dates,
        SESSIONS,
        wrong_clock(-7200),
        ("values_kept", "values_expire"),
    ),
    Guard(
        "majority-time",
        "a key is removed only once most clocks have passed its expiry",
        own_clock_removes,
        SESSIONS,
        wrong_clock(7200),
        ("no_breach",),
    ),
    Guard(
        "majority-time",
        "a jump of most clocks counts only once it has lasted",
        jumps_followed_at_once,
        replace(SESSIONS, purge_s=3600.0),
        all_clocks_are_behind,
        ("values_kept", "values_expire"),
    ),
    Guard(
        "expired-alone",
        "a version that replaces a longer-lived one is not self-contained",
        replaced_versions_ignored,
        MIXED,
        third_owner_is_away,
        ("no_breach", "nothing_revived"),
    ),
    Guard(
        "expired-alone",
        "a version that is not self-contained gets an unflagged writer id",
        writer_id_kept,
        MIXED,
        third_owner_is_away,
        ("no_breach", "nothing_revived"),
    ),
    Guard(
        "expired-alone",
        "a version that replaces one that its node lacks is not self-contained",
        context_ignored,
        replace(
            MIXED,
            styles=("mixed",),
            context_share=0.9,
            clients=3,
            keys=3,
            ttl_share=0.9,
            think_us=300 * MS,
            operations=16,
        ),
        first_owner_misses_writes,
        ("no_breach", "nothing_revived"),
        repairs_late=True,
        asks_stale_nodes=True,
    ),
    Guard(
        "backup-grace",
        "the tombstone of a key in a backup is kept for `times.grace_s`",
        backups_not_recorded,
        EARLY,
        [BACKUP],
        ("backups_harmless",),
    ),
    Guard(
        "backup-grace",
        "the record of backups survives a restart",
        record_not_saved,
        EARLY,
        backup_then_crash,
        ("backups_harmless",),
    ),
    Guard(
        "backup-grace",
        "the clock entry of a value in a backup is kept for `times.grace_s`",
        entries_dated_too_early,
        replace(EARLY, delete_share=0.0),
        backup_then_new_writers,
        ("backups_harmless",),
    ),
    Guard(
        "bounded-clocks",
        "an entry of a busy key is pruned only if no owner has a version of it",
        entries_not_compared,
        replace(
            EARLY, delete_share=0.0, styles=("blind",), clients=1, think_us=1000 * MS, operations=12
        ),
        second_owner_keeps_a_replaced_version,
        ("no_breach", "nothing_revived"),
        repairs_late=True,
    ),
)


@pytest.mark.extended
@pytest.mark.parametrize("guard", GUARDS, ids=str)
def test_simulation_fails_if_a_safeguard_is_removed_and_passes_with_it(
    guard, short_settling, first_seed
):
    guard.check(first_seed)
