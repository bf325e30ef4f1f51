"""The `backup` commands, which create, list, verify and restore backups of a cluster."""

from __future__ import annotations

import asyncio
import time
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

from dynamo_ray import __version__
from dynamo_ray.uris import without_secrets

from .. import render
from ..add_ons import redis_databases
from ..attach import internals_of, managed
from ..confirm import UNCHANGED, confirmed
from ..connect import connected
from ..exits import CommandError, Exit, UsageError
from ..options import JSON, NAME, Change, Target, flag, key_bytes, option, required
from . import one_key

if TYPE_CHECKING:
    from dynamo_ray.admin.backup import Backup, Listed
    from dynamo_ray.admin.restore_report import RestoreResult

OVERWRITING = (
    "by overwriting: all later changes to the backup's keys are lost, and counters go back; keys"
    " that were created later stay"
)
ONLY_MISSING = "only where keys are missing: deleted keys come back, and all others stay"
NO_SECRETS = (
    "the backup's URI is shown without credentials; to use it, add them or set them in the"
    " environment"
)
WAYS_BACK = "--overwrite, and --prefix to select keys", "--only-missing"
# The wording for each field of RestoreCounts: after a restore, and in a dry run.
OUTCOMES = {
    "restored": ("restored", "to restore"),
    "overwritten": ("overwritten", "to overwrite"),
    "present": ("there already",) * 2,
    "stay_deleted": ("deleted since and still deleted", "deleted since and to stay deleted"),
    "keep_newer": ("left with a newer value", "to keep a newer value"),
    "merged": ("merged with a concurrent value", "to merge with a concurrent value"),
    "deleted": ("deleted", "to delete"),
    "without_value": ("deleted or expired in the backup",) * 2,
    "only_in_cluster": ("not in the backup and kept",) * 2,
}

FOLDER_HELP = "The backup folder: a path, or an s3://, gs:// or abfs:// URI."
BACKUP = required(
    "URI/NAME", "The backup folder, followed by a backup's name as shown by `backup list`."
)


async def create(
    target: Target,
    uri: str = required("URI", FOLDER_HELP),
    no_exact: bool = flag("Skip exact keys, for example because some are unavailable."),
    as_json: bool = JSON,
) -> None:
    """Back up a running cluster into a new folder under URI.

    The backup contains every write that W nodes acknowledged before the backup began. If W or more
    nodes do not respond, all copies of a write could be on those nodes, so the backup is marked as
    partial, and the exit code is 9. It still has every strict write. The command fails with exit
    code 4 if W owners of a partition do not respond, or if some exact keys cannot be read from a
    majority of their owners.
    """
    from dynamo_ray.admin.backup import backup_in
    from dynamo_ray.admin.backup import create as write_backup

    async with connected(target, members_only=True) as (client, credentials):
        with _Bar("backing up", 1) as bar:
            result = await write_backup(
                client.session, credentials, uri, __version__, bar.draw, exact=not no_exact
            )
    if as_json:
        render.show_result("backup/1", **_backup_as_json(result))
    else:
        render.show(backup_in(without_secrets(uri), result.name))
        if without_secrets(uri) != uri:
            render.log(NO_SECRETS, "yellow")
    render.log(f"backed up {_sizes(result)} in {bar.seconds:.1f} s")
    if result.exact_lost:
        lost = f"{len(result.exact_lost):,} partitions"
        why = "most of their owners lost them or are down"
        render.log(f"exact keys of {lost} may be missing: {why}", "yellow")
    if result.lacking:  # a script must not go on to delete older backups
        text = f"{result.name} can be restored, but is partial; keep the last whole backup"
        raise CommandError(Exit.DEGRADED, text)


def list_(uri: str = required("URI", FOLDER_HELP, empty=True), as_json: bool = JSON) -> None:
    """List the backups under URI. Only their manifests are read."""
    from dynamo_ray.admin.backup import listing

    found = listing(uri)
    if as_json:
        backups = [
            {"name": one.name, "state": one.state, "problem": one.problem}
            | (_backup_as_json(one.backup) if one.backup else {})
            for one in found
        ]
        render.show_result("backups/1", uri=without_secrets(uri), backups=backups)
        return
    heads = ["name", "state", "cluster", "made", "keys", "bytes", "exact keys"]
    rows = [_row(one) for one in found]
    if not any(one.backup and one.backup.exact_keys for one in found):
        heads, rows = heads[:-1], [row[:-1] for row in rows]
    # The name contains the cluster and the time, so a narrow terminal can do without these columns.
    for line in render.table(heads, rows, right=(4, 5, 6), spare=(2, 3)):
        render.show(line)
    for one in found:
        _warn_if_partial(one.backup)


def verify(backup: str = BACKUP, as_json: bool = JSON) -> None:
    """Check a backup for damage, without restoring it.

    Verifies the checksums, and that each key is well-formed and stored under the right partition.
    If any files are damaged, lists them and exits with code 9. If the object store is unavailable,
    exits with code 4.
    """
    from dynamo_ray.admin.backup import opened
    from dynamo_ray.admin.backup import verify as check

    folder, found = opened(backup)
    with _Bar("verifying", 1) as bar:
        damaged = check(folder, found, bar.draw)
    if as_json:
        render.show_result("backup.verify/1", **_backup_as_json(found), damaged=damaged)
    for path, problem in damaged.items():
        render.log(f"{path}: {problem}", "red")
    if damaged:
        files = len(found.files) + len(found.exact_files)
        text = f"{len(damaged)} of {files} files are damaged; use another backup"
        raise CommandError(Exit.DEGRADED, text)
    render.log(f"{found.name} is sound: {_sizes(found)}")
    _warn_if_partial(found)


def _warn_if_partial(backup: Backup | None) -> None:
    if backup and backup.lacking:
        render.log(f"{backup.name} is partial: it {backup.lacking}", "yellow")


async def restore(
    target: Target,
    change: Change,
    backup: str = BACKUP,
    name: str | None = NAME,
    overwrite: bool = flag("Undo later changes and deletes: the backup's values replace them."),
    only_missing: bool = flag("Undo only deletes: keys that have a value keep it."),
    prefix: str | None = option("Restore only the keys that begin with this.", metavar="TEXT"),
    key: list[str] | None = option(
        "Restore only this key. A dry run shows its value now and in the backup.", metavar="KEY"
    ),
    db: int | None = redis_databases.DB,
    as_json: bool = JSON,
) -> None:
    """Restore a backup into a running cluster, which may have a different number of nodes.

    By default the backup is merged in: later changes and deletes are kept, and counted in the
    report. If the cluster cannot tell whether a key was deleted or changed later, nothing is
    written, and the exit code is 8. With --overwrite, later changes and deletes are undone. With
    --only-missing, only the deletes are. A new, empty cluster needs neither. Keys created after the
    backup are always kept. Before anything is written, the backup is verified and compared with
    the cluster's limits. Requires access to the Ray cluster.

    Exits with code 9 if some nodes did not store their restored copies. In that case, run the
    restore again, or wait for automatic repair.
    """
    from dynamo_ray.admin.backup import accessing, opened
    from dynamo_ray.admin.restore import restore as run_restore
    from dynamo_ray.admin.restore_selection import described, none_selected

    if overwrite and only_missing:
        raise UsageError("--overwrite replaces the values that --only-missing keeps; give only one")
    if len(key or ()) + bool(prefix) > 1:  # an earlier --key must not be ignored
        raise UsageError("give one --key or one --prefix, and repeat the command for others")
    only = key[0] if key else None
    with accessing():
        folder, found = await asyncio.to_thread(opened, backup)
    name = managed(target, name).name
    internals = await asyncio.to_thread(internals_of, name)
    keys = f"the keys that begin with {prefix!r} from " if prefix else ""
    keys += f"the key {render.quoted(only)} from " if only else ""
    keys += "" if db is None else f"Redis database {db} of "
    how = OVERWRITING if overwrite else ONLY_MISSING if only_missing else "by merging"
    plan = f"restore {keys}{found.name} ({_sizes(found)}) into cluster {name}, {how}"
    start, of_key = key_bytes(only or prefix or ""), dict[str, Any]()
    if only:
        saved = await one_key.saved_values(folder, found, only, db)
        of_key |= render.named("key", start)
        if change.dry_run:
            values = await one_key.compared(replace(target, cluster=name), only, db, saved)
            values.show(only)
            of_key["values"] = values.as_json()
    elif start:
        with accessing():
            selection, warning = await asyncio.to_thread(described, folder, found, start, db)
        render.log(selection)
        if warning:
            render.log(warning, "yellow")
    if found.lacking:
        plan += f"; the backup {found.lacking}"
    if change.dry_run:
        render.log(f"{plan}; comparing")
    elif not confirmed(change, plan):
        return
    with _Bar("comparing" if change.dry_run else "restoring", 1) as bar:
        done = await run_restore(
            internals,
            folder,
            found,
            bar.draw,
            change.dry_run,
            overwrite=overwrite,
            only_missing=only_missing,
            prefix=start,
            database=db,
            is_key=bool(only),
        )
    ways_back = ("--overwrite", "--only-missing") if only else WAYS_BACK
    if as_json:
        fields = {"backup": found.name, "cluster": name, "dry_run": change.dry_run, "db": db}
        fields = done.to_dict() | fields | {"overwrite": overwrite, "prefix": prefix or ""}
        render.show_result("backup.restore/1", **fields, **of_key, advice=done.advice(*ways_back))
    _report(name, found, done, done.advice(*ways_back))
    if (prefix or db is not None) and not done.selected:
        redis_databases.check_prefix(prefix, True, db)
        text = none_selected(found, prefix, db)
        raise CommandError(Exit.NOT_FOUND, f"{text}; check the selection, or use another backup")


def _report(name: str, backup: Backup, done: RestoreResult, advice: str) -> None:
    is_dry_run = done.comparison is not None
    kinds = {"keys": done.ordinary, "shared values": done.shared}
    kinds |= {"exact keys": done.exact.counts} if done.exact else {}
    for kind, counts in kinds.items():
        numbers = {OUTCOMES[what][is_dry_run]: n for what, n in asdict(counts).items() if n}
        if numbers:
            told = ", ".join(f"{count:,} {what}" for what, count in numbers.items())
            render.log(f"{kind}: {told}", "yellow" if counts.not_restored else "")
    if done.exact and done.exact.locks:
        render.log(f"locks: {done.exact.locks:,} left as they are")
    if advice:
        render.log(advice, "yellow")
    if done.note:
        render.log(done.note)
    if is_dry_run:
        render.log(UNCHANGED)
    elif not replace(done, lacking_settings={}).advice() and not done.behind and done.selected:
        render.log(f"restored {backup.name} into {name}", "green")
    if done.behind:
        raise CommandError(
            Exit.DEGRADED,
            f"{', '.join(done.behind)} did not accept all restored copies from backup "
            f"{backup.name}, so some keys have too few copies; wait for automatic repair, or "
            "run the restore again",
        )


def _backup_as_json(backup: Backup) -> dict[str, Any]:
    return {
        "name": backup.name,
        "bytes": backup.bytes,
        **asdict(backup.counts),
        "exact_keys": backup.exact_keys,
        "exact_lost": backup.exact_lost,
        "exact_skipped": backup.exact_skipped,
        "partial": bool(backup.lacking),
        "origin": asdict(backup.origin),
        "settings": backup.settings,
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
    exact += "made without exact keys, " * backup.exact_skipped
    return (
        f"{counts.keys:,} keys, {counts.values:,} values, {counts.tombstones:,} tombstones, {exact}"
        f"{render.size(backup.bytes)}"
    )


class _Bar(render.Progress):
    def draw(self, done: int, total: int, keys: int, size: int) -> None:
        rate = keys / max(self.seconds, 1e-3)
        self.at(done / max(1, total), f"{keys:,} keys, {render.size(size)}, {rate:,.0f} keys/s")
