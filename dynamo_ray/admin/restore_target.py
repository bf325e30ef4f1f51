"""Finds out what core/restore_rules.py needs to know about a cluster, and words a refusal.

A restore into an unused cluster first stores a marker, by which it is recognised if it is
interrupted and repeated. The marker is a tombstone, so no read, listing or dump shows it, and it
leaves by itself. Its writer id names the backup.
"""

from hashlib import blake2b
from typing import Any

from dynamo_ray.admin.node_connections import NodeConnections
from dynamo_ray.admin.restore_report import RestoreResult, counted
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.restore_rules import AHEAD_S, MARKER, Differences, Standing, Target, Verdict
from dynamo_ray.core.versions.clock import KEY_EPOCH_BYTES, Dot
from dynamo_ray.core.versions.restoring import overwriting, restorer_id
from dynamo_ray.core.versions.self_contained import SELF_CONTAINED
from dynamo_ray.core.versions.version import EMPTY_CLOCK, Kind, Version, decode
from dynamo_ray.errors import BackupRefusedError, UnavailableError
from dynamo_ray.storage.archive import Backup

_REASONS = {
    Standing.RESTARTED: "nodes have restarted or left since this restore was interrupted, and no"
    " longer know whether keys were deleted",
    Standing.REMEMBERS_ORDINARY: "deletes of exact keys are remembered for only a minute",
    Standing.TOO_OLD: "the backup may be older than the time for which deletes are remembered"
    " (times.grace_s)",
    Standing.IN_USE: "the backup is of another cluster, and this one has been used",
}


async def target_of(
    nodes: NodeConnections, config: ClusterConfig, backup: Backup, now_ms: int
) -> Target:
    """Describe a cluster, without its marker. Raises UnavailableError if too few nodes answer."""
    settings, origin = config.settings, backup.origin
    target = Target(
        is_origin=origin.cluster_id == config.cluster_id.hex(),
        age_s=(now_ms - origin.created_ms) / 1000,
        grace_s=settings.times.grace_s,
        saved_grace_s=backup.settings.get("times.grace_s"),
        changes=config.revision - backup.revision,
        was_used=True,
        interrupted_s=None,
        has_forgotten=True,
    )
    if target.is_origin:
        return target
    asked = [one.node for one in nodes.ring.members if one.node not in nodes.placement.empty]
    await nodes.reach(asked)
    found = [one for one in (await nodes.statuses(asked)).values() if one]
    needed = len(asked) - min(settings.w, settings.n // 2 + 1) + 1
    if len(found) < needed:
        text = (
            f"{len(found)} of {len(asked)} nodes answered; with fewer than {needed}, a restore"
            " cannot tell whether the cluster has keys"
        )
        raise UnavailableError(needed, len(found), text)
    has_collected = any(one["exact"].get("has_collected") for one in found)
    has_keys = any(one["keys"] or one.get("has_logged") or one["exact"]["keys"] for one in found)
    # The backup's own tombstones leave too, so a removal counts only if programs have written.
    has_removed = any(one["garbage"]["removed"] for one in found)
    has_minted = any(one.get("has_minted") for one in found)
    # One node mints a write, and at least W remove its tombstone. Only their own runs are counted.
    unheard = len(nodes.ring.members) - len(found) + len(nodes.placement.view.removals)
    runs_s = sorted([0.0] * unheard + [_run_s(one, now_ms) for one in found])
    without_mints_s = 0 if has_minted else runs_s[0]
    without_removals_s = 0 if has_removed else runs_s[min(settings.w, len(runs_s)) - 1]
    return target._replace(
        was_used=has_keys or has_collected,
        has_forgotten=has_collected or (has_removed and has_minted),
        known_s=max(without_mints_s, without_removals_s),
    )


def _run_s(status: dict[str, Any], now_ms: int) -> float:
    """Return a time for which a node has certainly had its incarnation, whose id is dated."""
    began_ms = int.from_bytes(bytes.fromhex(status["incarnation"])[:6]) or now_ms
    return (now_ms - began_ms) / 1000 - (AHEAD_S if status["had_data"] else 0)


def marker(held: bytes, backup: Backup, grace_s: float, now_ms: int, is_finished: bool) -> bytes:
    """Return the marker of a restore of `backup`, which replaces the marker's state `held`."""
    writer = _writer(backup, grace_s, now_ms, is_finished)
    expiry_ms = now_ms + (0 if is_finished else int(grace_s * 1000))
    version = Version(Dot(writer, 1), Kind.TOMBSTONE, now_ms, expiry_ms, b"", b"")
    return overwriting(MARKER, held or EMPTY_CLOCK, [version], version.dot, now_ms)


def interrupted_s(held: bytes, backup: Backup, grace_s: float, now_ms: int) -> float | None:
    """Return the age of the marker `held`, if it is that of an unfinished restore of `backup`."""
    versions = decode(held or EMPTY_CLOCK).versions
    if versions and all(x.dot.writer == _writer(backup, grace_s, x.wall_ms) for x in versions):
        return (now_ms - min(one.wall_ms for one in versions)) / 1000
    return None


def _writer(backup: Backup, grace_s: float, wall_ms: int, is_finished: bool = False) -> bytes:
    origin = backup.origin
    name = repr((origin.cluster_id, origin.created_ms, float(grace_s), is_finished)).encode()
    writer = restorer_id(wall_ms, blake2b(name, digest_size=8).digest())
    return writer[:-KEY_EPOCH_BYTES] + SELF_CONTAINED.to_bytes(KEY_EPOCH_BYTES)


def differences_in(report: RestoreResult) -> Differences:
    """Return what the merge of a report changes. Only a dry run finds the disputed keys."""
    ordinary = sum(one.restored + one.merged for one in (report.ordinary, report.shared))
    disputed = report.comparison.concurrent if report.comparison else 0
    if (exact := report.exact) is None:
        return Differences(ordinary, 0, disputed)
    older = exact.comparison.newer_in_backup if exact.comparison else 0
    return Differences(
        ordinary, exact.counts.restored, disputed + exact.counts.stay_deleted + older
    )


def refusal(verdict: Verdict, cluster: str) -> BackupRefusedError:
    kinds = (verdict.ordinary, "ordinary key"), (verdict.exact, "exact key")
    keys = " and ".join(counted(count, noun) for count, noun in kinds if count)
    return BackupRefusedError(
        f"{keys} of the backup may have been deleted or changed in {cluster} since, so nothing was"
        f" restored: {_REASONS[verdict.standing]}; to bring back the keys that have no value, even"
        " deleted ones, restore with --only-missing (only_missing=True), and to replace newer"
        " values too, with --overwrite (overwrite=True)"
    )
