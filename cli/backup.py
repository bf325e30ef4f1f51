"""The `backup` commands, which create, list, verify and restore backups of a cluster."""

from __future__ import annotations

import asyncio
import time
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Any

import typer

from . import render
from .cluster import NAME, check_identity, connect_ray
from .confirm import confirmed
from .exits import CommandError, Exit
from .options import EMPTY, JSON, Change, Target, flag
from .reach import connected, name_of

if TYPE_CHECKING:
    from dynamo_ray.admin.backup import Backup, Listed
    from dynamo_ray.admin.restore import ClusterInternals, ExactRestoreResult, RestoreResult

FolderUri = Annotated[
    str,
    typer.Argument(metavar="URI", help="The backup folder: a path, or an s3:// or gs:// URI."),
]
BackupUri = Annotated[
    str,
    typer.Argument(
        metavar="URI/NAME",
        help="The backup folder, followed by a backup's name as shown by `backup list`.",
    ),
]


async def create(
    uri: FolderUri,
    target: Target,
    no_exact: bool = flag("Skip exact keys, for example because some are unavailable."),
    as_json: bool = JSON,
) -> None:
    """Back up a running cluster into a new folder under URI.

    The backup contains every write that W nodes acknowledged before the backup began. If W or more
    nodes do not respond, all copies of a write could be on those nodes, so the command fails with
    exit code 4. It also fails if some exact keys cannot be read from a majority of their owners.
    """
    import dynamo_ray
    from dynamo_ray.admin.backup import backup_in
    from dynamo_ray.admin.backup import create as write_backup

    async with connected(target, members_only=True) as connection:
        with _Bar("backing up", 1) as bar:
            result = await write_backup(
                connection.client.session,
                connection.credentials,
                uri,
                dynamo_ray.__version__,
                bar.draw,
                exact=not no_exact,
            )
    if as_json:
        render.show_json({"schema": "dynamo_ray.backup/1", **_backup_as_json(result)})
    else:
        render.show(backup_in(uri, result.name))
    missing = result.origin.missing
    render.log(f"backed up {_sizes(result)} in {bar.seconds:.1f} s")
    if missing:
        render.log(f"not all data of {', '.join(missing)} was read; other nodes have copies of it")
    if result.exact_lost:
        lost = f"{len(result.exact_lost):,} partitions"
        render.log(f"without the exact keys of {lost}: most of their owners lost them", "yellow")


def show_list(uri: Annotated[FolderUri, EMPTY], as_json: bool = JSON) -> None:
    """List the backups under URI. Only their manifests are read."""
    from dynamo_ray.admin.backup import listing

    found = listing(uri)
    if as_json:
        backups = [
            {"name": one.name, "state": one.state, "problem": one.problem}
            | (_backup_as_json(one.backup) if one.backup else {})
            for one in found
        ]
        render.show_json({"schema": "dynamo_ray.backups/1", "uri": uri, "backups": backups})
        return
    heads = ["name", "state", "cluster", "made", "keys", "bytes", "exact keys"]
    rows = [_row(one) for one in found]
    if not any(one.backup and one.backup.exact_keys for one in found):
        heads, rows = heads[:-1], [row[:-1] for row in rows]
    # The name contains the cluster and the time, so a narrow terminal can do without these columns.
    for line in render.table(heads, rows, frozenset({4, 5, 6}), spare=(2, 3)):
        render.show(line)


def verify(backup: BackupUri, as_json: bool = JSON) -> None:
    """Check a backup for damage, without restoring it.

    Verifies the checksums, and that each key is well-formed and stored under the right partition.
    If any files are damaged, lists them and exits with code 9.
    """
    from dynamo_ray.admin.backup import opened
    from dynamo_ray.admin.backup import verify as check

    folder, found = opened(backup)
    with _Bar("verifying", 1) as bar:
        damaged = check(folder, found, bar.draw)
    if as_json:
        fields = {
            "schema": "dynamo_ray.backup.verify/1",
            **_backup_as_json(found),
            "damaged": damaged,
        }
        render.show_json(fields)
    for path, problem in damaged.items():
        render.log(f"{path}: {problem}", "red")
    if damaged:
        text = f"{len(damaged)} of {len(found.files)} files are damaged; use another backup"
        raise CommandError(Exit.DEGRADED, text)
    render.log(f"{found.name} is sound: {_sizes(found)}")


async def restore(
    backup: BackupUri, target: Target, change: Change, name: str | None = NAME, as_json: bool = JSON
) -> None:
    """Merge a backup into a running cluster, which may have a different number of nodes.

    Newer values in the cluster are kept, and deleted keys stay deleted. The whole backup is
    verified before anything is written. Requires access to the Ray cluster.

    Exits with code 9 if some nodes did not store their restored copies. In that case, run the
    restore again, or wait for automatic repair.
    """
    from dynamo_ray.admin.backup import opened
    from dynamo_ray.admin.restore import restore as merge_in

    folder, found = await asyncio.to_thread(opened, backup)
    name = name or name_of(target)
    plan = f"restore {found.name} ({_sizes(found)}) into cluster {name}, by merging"
    if change.dry_run:
        render.log(f"{plan}; comparing")
    elif not confirmed(change, plan):
        return
    internals = await asyncio.to_thread(internals_of, name)
    with _Bar("comparing" if change.dry_run else "restoring", 1) as bar:
        done = await merge_in(internals, folder, found, bar.draw, change.dry_run)
    _report(name, found, done, as_json)


def internals_of(name: str) -> ClusterInternals:
    from dynamo_ray.cluster.lifecycle import internals
    from dynamo_ray.profiles import load_profile

    profile = load_profile(name)
    address = connect_ray(profile)
    found = internals(name, address)
    check_identity(found.charter, name, profile, address)
    return found


def _report(name: str, backup: Backup, done: RestoreResult, as_json: bool) -> None:
    if as_json:
        fields = {"schema": "dynamo_ray.backup.restore/1", "backup": backup.name, "cluster": name}
        render.show_json({**fields, "dry_run": done.comparison is not None, **asdict(done)})
    if done.comparison is not None:
        counts = done.comparison
        render.log(
            f"of {done.keys:,} keys {counts.new:,} are new to {name}, {counts.newer_in_backup:,} "
            f"are newer in the backup, {counts.concurrent:,} are concurrent, {counts.covered:,} "
            "are there already; nothing was changed"
        )
    else:
        render.log(f"restored {done.keys:,} keys into {name}", "green")
    if done.exact is not None:
        _report_exact(name, done.exact)
    if done.behind:
        raise CommandError(
            Exit.DEGRADED,
            f"{', '.join(done.behind)} did not accept all restored copies from backup "
            f"{backup.name}, so some keys have too few replicas; wait for automatic repair, or "
            "run the restore again",
        )


def _report_exact(name: str, done: ExactRestoreResult) -> None:
    if done.comparison is not None:
        counts = done.comparison
        render.log(
            f"of {done.keys:,} exact keys {name} has {counts.covered:,} in the same or a newer "
            f"version, and {counts.newer_in_backup:,} in an older one; {counts.new:,} are not "
            "there, and are restored unless they were deleted recently"
        )
    else:
        render.log(
            f"restored {done.written:,} of {done.keys:,} exact keys"
            + "; the cluster has the others in the same or a newer version"
            * (done.written < done.keys)
        )


def _backup_as_json(backup: Backup) -> dict[str, Any]:
    return {
        "name": backup.name,
        "bytes": backup.bytes,
        **asdict(backup.counts),
        "exact_keys": backup.exact_keys,
        "exact_lost": backup.exact_lost,
        "origin": asdict(backup.origin),
    }


def _row(one: Listed) -> tuple[str, ...]:
    if one.backup is None:
        return (one.name, one.state, "", "", "", "", "")
    origin = one.backup.origin
    created = time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime(origin.created_ms / 1000))
    keys, size = f"{one.backup.counts.keys:,}", render.size(one.backup.bytes)
    exact = f"{one.backup.exact_keys:,}"
    return (one.name, one.state, origin.cluster, created, keys, size, exact)


def _sizes(backup: Backup) -> str:
    counts = backup.counts
    exact = f"{backup.exact_keys:,} exact keys, " if backup.exact_keys else ""
    return (
        f"{counts.keys:,} keys, {counts.values:,} values, {counts.tombstones:,} tombstones, {exact}"
        f"{render.size(backup.bytes)}"
    )


class _Bar(render.Progress):
    def draw(self, done: int, total: int, keys: int, size: int) -> None:
        rate = keys / max(self.seconds, 1e-3)
        self.at(done / max(1, total), f"{keys:,} keys, {render.size(size)}, {rate:,.0f} keys/s")
