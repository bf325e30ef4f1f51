"""Creating, listing and verifying backups of a running cluster (format: storage/archive.py).

A whole backup contains every write that W nodes acknowledged before it began, and a partial one
every write that W owners did. Each linearizable key, and each object of several such keys, is saved
as it was at some moment during the backup. A value that had expired before is not saved.
admin/restore.py restores backups.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from hashlib import blake2b
from typing import Any, NamedTuple, TypeVar

from dynamo_ray.admin.add_ons import removals_of
from dynamo_ray.admin.backup_exact import ExactScan
from dynamo_ray.admin.backup_retries import ending_retries, retried
from dynamo_ray.admin.backup_settings import settings_in_use, status_of
from dynamo_ray.admin.scan import Reader, open_reader
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.restore_rules import MARKER
from dynamo_ray.core.scan.listing import ExactColumns
from dynamo_ray.core.scan.partition_scan import Rows
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.columns import Shape, rows_where
from dynamo_ray.core.versions.expiry import DELETED_MS
from dynamo_ray.core.versions.garbage import is_live
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.restoring import overwriting, restorer_id
from dynamo_ray.core.versions.version import (
    EMPTY_CLOCK,
    Kind,
    State,
    decode,
    encode,
    hide_expired,
    purged,
    siblings,
)
from dynamo_ray.errors import (
    BackupError,
    BackupNotFoundError,
    BackupRefusedError,
    BackupUnavailableError,
    UnavailableError,
)
from dynamo_ray.native.columns import shapes_of
from dynamo_ray.process import runtime
from dynamo_ray.storage import archive
from dynamo_ray.storage.archive import Backup, BackupWriter, OnFile, Origin
from dynamo_ray.storage.disk import Folder
from dynamo_ray.storage.errors import (
    UNREADABLE,
    MissingFileError,
    NewerFormatError,
    OutageError,
    ReadFailedError,
    StorageError,
)
from dynamo_ray.storage.locations import HERE, LocalFolder, RemoteFolder, open_location
from dynamo_ray.uris import SecretUri, masked
from dynamo_ray.wire.keys import Credentials

CONCURRENCY = 4
COMPLETE, UNFINISHED, NEWER, DAMAGED = "whole", "unfinished", "newer format", "damaged"
PARTIAL = "partial"

T = TypeVar("T", Rows, ExactColumns)

# Called with (steps done, total steps, keys so far, bytes so far).
OnProgress = Callable[[int, int, int, int], None]


__all__ = [
    "Backup",
    "Listed",
    "OnProgress",
    "accessing",
    "backup_in",
    "create",
    "listing",
    "opened",
    "verify",
]


class Listed(NamedTuple):
    name: str
    state: str
    backup: Backup | None = None
    problem: str = ""


async def create(
    session: Session,
    credentials: Credentials,
    where: str,
    version: str,
    on_progress: OnProgress,
    exact: bool = True,
) -> Backup:
    """Back up the cluster to the path or URI `where`; with `exact`, also linearizable keys.

    `version` is the release number to record in the backup. Raises UnavailableError if too few
    nodes answer, and BackupError if writing fails. Either error leaves an unfinished backup.
    """
    with _converting_errors():
        folder = await asyncio.to_thread(open_location, where, new=True, retrying=retried)
        async with open_reader(session, credentials, is_backup=True) as reader:
            name = await asyncio.to_thread(_new_name, folder, reader.config.name)
            clock, watermark = await reader.clock(), await reader.exact_watermark()
            created_ms = clock()
            new = await asyncio.to_thread(BackupWriter, folder, name)
            writing = _BackupWriter(reader, new, on_progress, created_ms)
            await writing.run(session if exact else None)
            origin = _origin(reader, created_ms, version)
        lost, took_ms = sorted(writing.lost), max(0, clock() - created_ms)
        status = await status_of(session.placement(), credentials)
        settings = settings_in_use(reader.config.settings, status)
        rest = settings, reader.is_partial, reader.config.revision
        return await asyncio.to_thread(
            new.finish, origin, lost, not exact, watermark, took_ms, *rest
        )


def _new_name(folder: Folder, cluster: str) -> str:
    """Return a name for a new backup, which one that begins at the same time does not get."""
    while True:
        stamp = _stamp(runtime.wall_s())
        if isinstance(folder, RemoteFolder):  # it has no exclusive creation
            return f"{cluster}-{stamp}-{runtime.rng().randrange(10_000):04}"
        name = archive.unused_name(folder, cluster, stamp)
        try:
            os.mkdir(os.path.join(folder.name, name), 0o700)
        except FileExistsError:
            continue
        except OSError:  # BackupWriter reports it
            pass
        return name


def _stamp(wall_s: float) -> str:
    return time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(wall_s))


def listing(where: str) -> list[Listed]:
    """List the backups at the path or URI `where`. Raises BackupError if it cannot be read."""
    with _converting_errors():
        folder = open_location(where, retrying=retried)
        names = archive.backup_names(folder)
        if isinstance(folder, LocalFolder):  # or a script that keeps K backups would keep fewer
            names = folder.distinct(names)
        if not names and archive.is_backup(folder, HERE):
            names = [HERE]
        # Partial ones come first, or a script that keeps the last K would drop whole ones for them.
        found = (_entry(folder, name) for name in names)
        return sorted(found, key=lambda one: (one.state != PARTIAL, _original_name(one)))


def _original_name(one: Listed) -> str:
    # A script may take the last backup of a cluster for its newest.
    if one.backup is None or archive.NAME.fullmatch(one.name):
        return one.name
    return f"{one.backup.origin.cluster}-{_stamp(one.backup.origin.created_ms / 1000)}"


def opened(where: str) -> tuple[Folder, Backup]:
    """Open the finished backup at a path or URI, and return (its parent folder, its manifest)."""
    with _converting_errors():
        folder, name = open_location(where, retrying=retried).parent_and_name()
        if not archive.is_finished(folder, name):
            if not (folder.exists(name) and archive.is_backup(folder, name)):
                raise BackupNotFoundError(
                    f"there is no backup at {masked(where)} (it has no {archive.MANIFEST});"
                    " `dynamo-ray backup list` shows the backups in a folder"
                )
            raise BackupRefusedError(
                f"the backup {folder.name}/{name} was never finished (it has no"
                f" {archive.MANIFEST}); use another backup"
            )
    try:
        with accessing():
            return folder, archive.read_backup(folder, name)
    except StorageError as error:
        raise BackupRefusedError(str(error), {archive.MANIFEST: str(error)}) from error


def verify(
    folder: Folder, backup: Backup, on_progress: OnProgress, on_file: OnFile | None = None
) -> dict[str, str]:
    """Return {path: damage} for a backup. Raises BackupError if a file cannot be read."""
    damaged, done, keys, size = {}, 0, 0, 0
    files = len(backup.files) + len(backup.exact_files)
    with accessing():
        for path, file, problem in archive.verify(folder, backup, on_file):
            done, keys, size = done + 1, keys + file.records, size + file.size
            on_progress(done, files, keys, size)
            if problem:
                damaged[path] = problem
    return damaged


class _ReadError(Exception):
    """Wraps an error from reading the cluster, so that it is not mistaken for a write error."""


class _BackupWriter:
    def __init__(
        self, reader: Reader, new: BackupWriter, on_progress: OnProgress, began_ms: int
    ) -> None:
        self.lost: set[int] = set()  # partitions whose exact keys are lost or out of reach
        self._reader, self._began_ms = reader, began_ms
        self._new, self._on_progress = new, on_progress
        self._total = self._partitions = reader.config.settings.partitions
        self._done = self._keys = self._bytes = 0
        self._loop = asyncio.get_running_loop()

    async def run(self, session: Session | None) -> None:
        """Write the ordinary keys, and with a `session` the exact ones."""
        self._total *= 2 if session else 1
        if session is None:
            await self._for_each_partition(self._write_ordinary)
            return
        with closing(ExactScan(session, self._reader, self.lost)) as scan:
            await scan.read_tables()
            await self._for_each_partition(self._write_ordinary)
            await self._for_each_partition(partial(self._list_exact, scan))
            await scan.read_objects()
            await self._for_each_partition(partial(self._write_exact, scan))

    async def _for_each_partition(self, work: Callable[[int], Awaitable[None]]) -> None:
        left = iter(range(self._partitions))

        async def worker() -> None:
            for partition in left:
                await work(partition)

        workers = [asyncio.create_task(worker()) for _ in range(CONCURRENCY)]
        try:
            await asyncio.gather(*workers)
        finally:
            for one in workers:
                one.cancel()

    async def _write_ordinary(self, partition: int) -> None:
        pages = (_saved(rows, self._began_ms) async for rows in self._reader.states(partition))
        await self._write(self._new.write, partition, self._pages(x async for x in pages if x.keys))

    async def _list_exact(self, scan: ExactScan, partition: int) -> None:
        try:
            await scan.list_partition(partition)
        except UnavailableError:
            reader, settings = self._reader, self._reader.config.settings
            if await reader.exact_keys() or len(reader.missing) >= settings.w:
                raise
            # The nodes that answered have no exact keys, but a majority may have some.
            if len(reader.missing) > settings.n // 2:
                self.lost.add(partition)

    async def _write_exact(self, scan: ExactScan, partition: int) -> None:
        await self._write(self._new.write_exact, partition, self._pages(scan.columns(partition)))

    async def _write(self, write: Callable[..., None], partition: int, rows: Iterator[Any]) -> None:
        try:
            await asyncio.to_thread(write, partition, rows)
        except _ReadError as failed:
            raise failed.args[0] from None
        self._done += 1
        self._on_progress(self._done, self._total, self._keys, self._bytes)

    def _pages(self, pages: AsyncIterator[T]) -> Iterator[T]:
        """Yield the items of the async iterator `pages` to a worker thread."""
        while (page := runtime.call_in_loop(self._next(pages), self._loop)) is not None:
            yield page

    async def _next(self, pages: AsyncIterator[T]) -> T | None:
        try:
            page = await anext(pages, None)
        except Exception as error:
            raise _ReadError(error) from None
        if page is not None:
            values = page.states if isinstance(page, Rows) else page.values
            self._keys += len(values)
            self._bytes += sum(map(len, values))
            self._on_progress(self._done, self._total, self._keys, self._bytes)
        return page


def _saved(rows: Rows, began_ms: int) -> Rows:
    """Return a page without the values that had expired at `began_ms`, and a restore's marker."""
    # An expired version stays, with a hash for its value, because it may suppress an older one.
    keys, states = list(rows.keys), list(rows.states)
    for row in rows_where(map(Shape.LIVE.__ne__, shapes_of(states, began_ms))):
        states[row] = hide_expired(states[row], began_ms, keeps_deletes=True)
        if siblings(states[row]) > 1:
            states[row] = _without_expired_items(keys[row], states[row], began_ms)
    if MARKER in keys and not is_live(states[at := keys.index(MARKER)], began_ms):
        del keys[at], states[at]
    return Rows(keys, states)


def _without_expired_items(key: bytes, state: bytes, began_ms: int) -> bytes:
    """Replace the expired siblings that a shared value still needs by one with their removals."""
    held = decode(state)
    expired = [
        x for x in held.versions if x.kind == Kind.VALUE and DELETED_MS < x.expiry_ms <= began_ms
    ]
    if (payload := removals_of(expired)) is None:
        return state
    # The new sibling has its own dot, because the cluster may still hold the others' values. It is
    # the same in each backup of this state.
    last = max(expired, key=lambda one: one.expiry_ms)
    name = blake2b(repr([one.dot for one in expired]).encode(), digest_size=8).digest()
    dot, removals = Dot(restorer_id(last.wall_ms, name), 1), last._replace(payload=payload)
    rest = State(held.clock, tuple(purged(x) if x in expired else x for x in held.versions))
    return merge(encode(rest), overwriting(key, EMPTY_CLOCK, [removals], dot, last.wall_ms))


def _origin(reader: Reader, created_ms: int, version: str) -> Origin:
    config, settings = reader.config, reader.config.settings
    return Origin(
        config.name,
        config.cluster_id.hex(),
        settings.n,
        settings.r,
        settings.w,
        settings.partitions,
        created_ms,
        version,
        [member.name for member in reader.members if member.node not in reader.missing],
        reader.missing_names,
    )


def _entry(folder: Folder, name: str) -> Listed:
    try:
        if not archive.is_finished(folder, name):
            return Listed(name, UNFINISHED, None, f"it has no {archive.MANIFEST}")
        backup = archive.read_backup(folder, name)
        if backup.lacking:
            return Listed(name, PARTIAL, backup, f"it {backup.lacking}")
        return Listed(name, COMPLETE, backup)
    except UNREADABLE:
        raise  # or a program that looks for the newest whole backup would take an older one
    except NewerFormatError as error:
        return Listed(name, NEWER, None, str(error))
    except StorageError as error:
        return Listed(name, DAMAGED, None, str(error))


def backup_in(place: str, name: str) -> str:
    path, options = _split(place)
    where = f"{path.rstrip('/')}/{name}{options}"
    return where if masked(where) == where else SecretUri(where)


def _split(where: str) -> tuple[str, str]:
    path, mark, options = where.partition("?") if "://" in where else (where, "", "")
    return path, mark + options


@contextmanager
def accessing(outcome: str = "") -> Iterator[None]:
    """Raise BackupError, prefixed with `outcome`, if the block cannot get at a backup's files.

    Other storage errors pass through, and mean damage. Retries end when the block is left.
    """
    try:
        with ending_retries():
            yield
    except OutageError as error:
        raise BackupUnavailableError(f"{outcome}{error}") from error
    except ReadFailedError as error:
        raise BackupError(f"{outcome}{error}") from error


@contextmanager
def _converting_errors() -> Iterator[None]:
    try:
        with accessing():
            yield
    except MissingFileError as error:
        raise BackupNotFoundError(
            f"there is no backup to read, because {error}; check the backup's path or URI"
        ) from error
    except StorageError as error:
        raise BackupError(str(error)) from error
