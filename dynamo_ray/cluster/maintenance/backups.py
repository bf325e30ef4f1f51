"""The blocking calls behind `Cluster.backup` and `Cluster.restore`."""

import asyncio
import logging
import os
import warnings
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

from dynamo_ray.add_ons.keys import is_thread_or_set
from dynamo_ray.admin import backup as backups
from dynamo_ray.admin.add_ons import DATABASE_PREFIXES
from dynamo_ray.admin.restore import ClusterInternals
from dynamo_ray.admin.restore import restore as run_restore
from dynamo_ray.admin.restore_report import RestoreResult
from dynamo_ray.admin.restore_selection import described, none_selected
from dynamo_ray.client.arguments import int_of
from dynamo_ray.cluster.arguments import wrong_type_text
from dynamo_ray.cluster.connecting import ConnectArguments, admin_session
from dynamo_ray.core.release import VERSION
from dynamo_ray.errors import BackupNotFoundError, BadRequestError, WrongTypeError

_log = logging.getLogger("dynamo_ray.backup")


def back_up(arguments: ConnectArguments, uri: str | os.PathLike[str], exact: bool) -> str:
    place = _uri_of("uri", uri)

    async def create() -> backups.Backup:
        async with admin_session(arguments) as (session, credentials):
            return await backups.create(session, credentials, place, VERSION, _ignore, exact)

    made = _run_interruptibly(create())
    if made.lacking:
        text = f"the backup {made.name} is partial: it {made.lacking}; keep the last whole one"
        warnings.warn(text, RuntimeWarning, stacklevel=3)
    return backups.backup_in(place, made.name)


def restore(
    cluster: ClusterInternals,
    uri: str | os.PathLike[str],
    overwrite: bool,
    prefix: bytes,
    dry_run: bool,
    only_missing: bool = False,
    database: int | None = None,
) -> RestoreResult:
    folder, backup = backups.opened(_uri_of("backup", uri))
    if is_thread_or_set(prefix) and (warning := described(folder, backup, prefix, database)[1]):
        _log.warning("%s", warning)
    how = {"overwrite": overwrite, "only_missing": only_missing}
    done = _run_interruptibly(
        run_restore(
            cluster, folder, backup, _ignore, dry_run, prefix=prefix, database=database, **how
        )
    )
    if (prefix or database is not None) and not done.selected:
        raise BackupNotFoundError(
            f"{none_selected(backup, prefix, database)};"
            f" {done.lacking or 'check the selection, or use another backup'}"
        )
    for text in () if dry_run else filter(None, (done.advice(), done.note)):
        _log.warning("%s", text)
    return done


def database_number(db: Any) -> int | None:
    """Return the argument `db` of a restore. Raises BadRequestError if it is no Redis database."""
    if db is None:
        return None
    number = int_of("db must be an integer", db)
    if not 0 <= number < len(DATABASE_PREFIXES):
        raise BadRequestError(f"there is no Redis database {number}; pass a db from 0 to 15")
    return number


def _uri_of(argument: str, given: Any) -> str:
    uri = os.fspath(given) if isinstance(given, os.PathLike) else given
    if not isinstance(uri, str) or not uri:
        raise WrongTypeError(wrong_type_text(argument, given, "a path or a URI"))
    return uri


def _ignore(*progress: int) -> None:
    pass


def _run_interruptibly[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in a new thread, and cancel it if the caller gets a KeyboardInterrupt."""
    with ThreadPoolExecutor(1) as thread:
        runner = asyncio.Runner()
        loop = thread.submit(runner.get_loop).result()
        task = loop.create_task(work)
        try:
            running = thread.submit(loop.run_until_complete, task)
            while not running.done():  # an endless wait misses a signal that arrives as it begins
                wait([running], timeout=0.1)
            return running.result()
        finally:
            loop.call_soon_threadsafe(task.cancel)
            thread.submit(runner.close).result()
