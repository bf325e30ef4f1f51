"""Restores a backup into a running cluster by merging it with the data that is already there.

Each key goes to its current owners, so the cluster may differ from the original in size or number
of partitions. The owners merge the key's state like a copy from another replica. So newer data
stays, a deleted key stays deleted while its tombstone exists, and a second restore changes nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Any, NamedTuple

from dynamo_ray.admin.backup import OnProgress, verify
from dynamo_ray.admin.exact import Values, parts_of
from dynamo_ray.admin.node_connections import NodeConnections, is_epoch_mismatch
from dynamo_ray.client.session import Session
from dynamo_ray.core.membership.charter import Charter
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.messages.epochs import ANY_EPOCH
from dynamo_ray.core.messages.messages import Code, Fetch, Fetched, Merge, Merged, Refused
from dynamo_ray.core.reading.retries import StaleRingRetries
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.errors import BackupRefusedError, RestoreStoppedError, UnavailableError
from dynamo_ray.storage import archive
from dynamo_ray.storage.archive import Backup
from dynamo_ray.storage.disk import Folder
from dynamo_ray.storage.errors import StorageError
from dynamo_ray.wire.keys import client_credentials, client_token, peer_credentials

BATCH_KEYS = 500
BATCH_BYTES = 1024 * 1024
CONCURRENCY = 4
REQUEST_S = 10.0
RETRY_FOR_S = 15.0
RETRY_FIRST_S, RETRY_MAX_S = 0.05, 1.0
TRANSIENT = frozenset({Code.OVERLOADED, Code.NOT_READY, Code.EXPIRED})


class ClusterInternals(NamedTuple):
    """A running cluster's charter, view and secrets."""

    charter: Charter
    view: View
    secrets: list[bytes]


def peer_connections(cluster: ClusterInternals) -> NodeConnections:
    """Return a pool of connections to the cluster's nodes, using member credentials."""
    credentials = peer_credentials(cluster.secrets[0], cluster.charter.cluster_id)
    return NodeConnections(placed(cluster.charter, cluster.view), credentials, again_s=0)


@dataclass(slots=True)
class DryRunCounts:
    new: int = 0
    newer_in_backup: int = 0
    concurrent: int = 0
    covered: int = 0  # the cluster has the same state or a newer one

    def count(self, held: bytes | None, state: bytes) -> None:
        merged = state if held is None else merge(held, state)
        if held is None:
            self.new += 1
        elif merged == held:
            self.covered += 1
        elif merged == state:
            self.newer_in_backup += 1
        else:
            self.concurrent += 1


@dataclass(slots=True)
class ExactRestoreResult:
    keys: int = 0
    written: int = 0
    comparison: DryRunCounts | None = None

    def count(self, held: int, version: int) -> None:
        comparison = self.comparison = self.comparison or DryRunCounts()
        comparison.new += not held
        comparison.newer_in_backup += 0 < held < version
        comparison.covered += held >= version


@dataclass(slots=True)
class RestoreResult:
    keys: int  # the number of ordinary keys
    behind: list[str]  # the owners that did not receive all of their keys
    comparison: DryRunCounts | None = None
    exact: ExactRestoreResult | None = None


async def restore(
    cluster: ClusterInternals,
    folder: Folder,
    backup: Backup,
    on_progress: OnProgress,
    dry_run: bool = False,
) -> RestoreResult:
    """Merge a backup into a cluster. With `dry_run`, compare their keys but write nothing.

    Raises BackupRefusedError, before writing anything, if a backup file is damaged. Raises
    RestoreStoppedError if fewer than W owners accept a key; it is then safe to restore again.
    """
    damaged = await asyncio.to_thread(verify, folder, backup, lambda *_: None)
    if damaged:
        names = ", ".join(sorted(damaged))
        raise BackupRefusedError(
            f"the backup {folder.name}/{backup.name} is damaged (files: {names}), so nothing was"
            " restored; use another backup",
            damaged,
        )
    with closing(peer_connections(cluster)) as nodes:
        restoring = _Restorer(nodes, cluster.charter.settings, folder, backup, on_progress)
        done = await restoring.run(dry_run)
    if backup.exact_files:
        done.exact = await _restore_exact(cluster, folder, backup, on_progress, dry_run)
    return done


async def _restore_exact(
    cluster: ClusterInternals,
    folder: Folder,
    backup: Backup,
    on_progress: OnProgress,
    dry_run: bool,
) -> ExactRestoreResult:
    done, size = ExactRestoreResult(), 0
    members = [*serving(cluster.view), *cluster.view.nodes().values()]
    seeds = [(member.host, member.port) for member in members]
    session = Session(seeds, client_credentials(client_token(cluster.secrets[0])))
    try:
        await session.open(REQUEST_S)
        values = Values(session)
        for count, partition in enumerate(sorted(backup.exact_files)):
            rows = await asyncio.to_thread(archive.read_exact_file, folder, backup, partition)
            for part in parts_of(rows, [len(row.value) for row in rows]):
                if dry_run:
                    found = await values.get([row.key for row in part])
                    for one, row in zip(found, part, strict=True):
                        done.count(one.version, row.version)
                else:
                    done.written += await values.restore(part)
                done.keys, size = done.keys + len(part), size + sum(len(row.value) for row in part)
                on_progress(count, len(backup.exact_files), done.keys, size)
    except StorageError as error:  # the file was damaged after it was verified
        raise _unreadable(folder, backup, error) from error
    finally:
        session.close()
    return done


def _unreadable(folder: Folder, backup: Backup, error: StorageError) -> BackupRefusedError:
    return BackupRefusedError(
        f"the restore stopped partway because a file of the backup {folder.name}/{backup.name}"
        f" cannot be read ({error}); restore again from an intact copy"
    )


class _RingChangedError(Exception):
    def __init__(self, nodes: list[bytes]) -> None:
        self.nodes = nodes


class _Batch(NamedTuple):
    owners: tuple[bytes, ...]
    epoch: bytes
    keys: list[bytes]
    partitions: list[int]
    states: list[bytes]

    def part(self, rows: slice) -> _Batch:
        return _Batch(
            self.owners, self.epoch, self.keys[rows], self.partitions[rows], self.states[rows]
        )


class _Restorer:
    def __init__(
        self,
        nodes: NodeConnections,
        settings: Settings,
        folder: Folder,
        backup: Backup,
        on_progress: OnProgress,
    ) -> None:
        self._nodes, self._settings = nodes, settings
        self._folder, self._backup, self._on_progress = folder, backup, on_progress
        self._comparison = DryRunCounts()
        self._failed: set[bytes] = set()  # nodes that missed a batch, and get no further ones
        self._done = self._keys = self._bytes = 0

    async def run(self, dry_run: bool) -> RestoreResult:
        tasks: set[asyncio.Task[None]] = set()
        try:
            for partition in sorted(self._backup.files):
                for batch in await asyncio.to_thread(self._read, partition):
                    tasks.add(asyncio.create_task(self._handle(batch, dry_run)))
                    tasks = await _limit_pending(CONCURRENCY - 1, tasks)
                self._done += 1
                self._report()
            await _limit_pending(0, tasks)
        finally:
            for task in tasks:
                task.cancel()
        return RestoreResult(
            self._keys, self._failed_names(), self._comparison if dry_run else None
        )

    def _read(self, partition: int) -> list[_Batch]:
        try:
            columns = archive.read_file(self._folder, self._backup, partition)
        except StorageError as error:  # the file was damaged after it was verified
            raise _unreadable(self._folder, self._backup, error) from error
        return list(self._batches(columns.keys, columns.states))

    def _batches(self, keys: Sequence[bytes], states: Sequence[bytes | None]) -> Iterator[_Batch]:
        batches: dict[tuple[bytes, ...], _Batch] = {}
        sizes: dict[tuple[bytes, ...], int] = {}
        for key, state in zip(keys, states, strict=True):
            ring = self._nodes.ring
            partition = partition_of(key, ring.partitions)
            owners = ring.owners(partition)
            new = _Batch(owners, ring.epoch_of(partition), [], [], [])
            batch = batches.setdefault(owners, new)
            batch.keys.append(key)
            batch.partitions.append(partition)
            batch.states.append(state or b"")
            sizes[owners] = sizes.get(owners, 0) + len(key) + len(state or b"")
            if len(batch.keys) >= BATCH_KEYS or sizes[owners] >= BATCH_BYTES:
                yield batches.pop(owners)
                sizes[owners] = 0
        yield from batches.values()

    async def _handle(self, batch: _Batch, dry_run: bool) -> None:
        retries, left = StaleRingRetries(), [batch]
        while left:
            part = left.pop()
            try:
                if dry_run:
                    held = await self._fetch(part)
                    for key, state in zip(part.keys, part.states, strict=True):
                        self._comparison.count(held[key], state)
                else:
                    await self._merge(part)
            except _RingChangedError as stale:
                pause_s = retries.pause_s(part.epoch)
                if pause_s is None:
                    self._failed.update(stale.nodes)
                else:
                    await asyncio.sleep(pause_s)
                    await self._nodes.reach(stale.nodes)
                    await self._nodes.learn(stale.nodes)
                left += self._batches(part.keys, part.states)
        self._keys += len(batch.keys)
        self._bytes += sum(map(len, batch.states))
        self._report()

    def _report(self) -> None:
        self._on_progress(self._done, len(self._backup.files), self._keys, self._bytes)

    def _failed_names(self) -> list[str]:
        members = self._nodes.ring.members
        return sorted(member.name for member in members if member.node in self._failed)

    async def _merge(self, batch: _Batch) -> None:
        """Send keys to their owners. Raises RestoreStoppedError unless W owners fsync them."""
        # New dots cannot collide with restored ones, because nodes never mint under a writer id
        # from a backup (core/replica/lives.py).
        message = Merge(batch.keys, batch.partitions, batch.states, b"", True)
        answers = await self._ask_all(batch.owners, ANY_EPOCH, message)
        accepted = sum(isinstance(answer, Merged) for answer in answers)
        if accepted < self._settings.w:
            raise RestoreStoppedError(self._settings.w, accepted, self._failed_names())

    async def _fetch(self, batch: _Batch) -> dict[bytes, bytes | None]:
        message = Fetch(batch.keys, batch.partitions)
        answers = await self._ask_all(batch.owners, batch.epoch, message)
        fetched = [answer for answer in answers if isinstance(answer, Fetched)]
        if len(batch.keys) > 1 and any(_is_too_long(answer) for answer in answers):
            middle = len(batch.keys) // 2
            halves = (slice(None, middle), slice(middle, None))
            first, second = [await self._fetch(batch.part(half)) for half in halves]
            return first | second
        if len(fetched) < self._settings.r:
            raise UnavailableError(self._settings.r, len(fetched))
        held: dict[bytes, bytes | None] = dict.fromkeys(batch.keys)
        for answer in fetched:
            for key, state in zip(batch.keys, answer.states, strict=True):
                other = held[key]
                held[key] = merge(other, state) if other and state else other or state
        return held

    async def _ask_all(self, owners: Sequence[bytes], epoch: bytes, message: Any) -> list[Any]:
        answers = await asyncio.gather(*(self._ask(node, epoch, message) for node in owners))
        replies = zip(owners, answers, strict=True)
        if stale := [node for node, answer in replies if is_epoch_mismatch(answer)]:
            raise _RingChangedError(stale)
        return answers

    async def _ask(self, node: bytes, epoch: bytes, message: Any) -> Any:
        """Send a message to a node, with retries. Return the reply, or None if there is none."""
        loop = asyncio.get_running_loop()
        deadline, wait_s = loop.time() + RETRY_FOR_S, RETRY_FIRST_S
        while node not in self._failed:
            await self._nodes.reach([node])
            answer = await self._nodes.ask_owner(node, epoch, message, REQUEST_S)
            refused_for_now = isinstance(answer, Refused) and answer.code in TRANSIENT
            if answer is not None and not refused_for_now:
                is_refused = isinstance(answer, Refused) and not _is_too_long(answer)
                if is_refused and not is_epoch_mismatch(answer):
                    self._failed.add(node)
                return answer
            if loop.time() + wait_s > deadline:
                self._failed.add(node)
                break
            await asyncio.sleep(wait_s)
            wait_s = min(2 * wait_s, RETRY_MAX_S)
        return None


def _is_too_long(answer: Any) -> bool:
    return isinstance(answer, Refused) and answer.code == Code.TOO_LONG


async def _limit_pending(limit: int, tasks: set[asyncio.Task[None]]) -> set[asyncio.Task[None]]:
    while len(tasks) > limit:
        done, tasks = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    return tasks
