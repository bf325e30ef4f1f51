"""Restores a backup into a running cluster, either merging with or overwriting the current data.

Each key goes to its current owners, so the cluster may differ from the original in size or number
of partitions. Owners merge a restored key just as they merge replicas' copies. So newer data stays,
a deleted key stays deleted while its tombstone exists, and a second restore changes nothing.

An overwrite first reads each key from all nodes, and then writes a state that supersedes all the
versions read (admin/restore_states.py). Keys without a value in the backup are left unchanged.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

from dynamo_ray.admin import restore_states
from dynamo_ray.admin.backup import OnProgress, verify
from dynamo_ray.admin.exact import Values
from dynamo_ray.admin.node_connections import NodeConnections, is_epoch_mismatch
from dynamo_ray.admin.restore_exact import ExactRestorer, roots_in
from dynamo_ray.admin.restore_report import NO_EXACT_KEYS, DryRunCounts, RestoreResult, lacking_in
from dynamo_ray.admin.restore_source import Source
from dynamo_ray.admin.restore_states import Decision
from dynamo_ray.admin.scan import Reader, open_reader
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.messages.epochs import ANY_EPOCH
from dynamo_ray.core.messages.messages import (
    TRANSIENT,
    Code,
    Fetch,
    Fetched,
    Merge,
    Merged,
    Refused,
)
from dynamo_ray.core.scan.retries import StaleRingRetries
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.restoring import restorer_id
from dynamo_ray.errors import BackupRefusedError, RestoreStoppedError, UnavailableError
from dynamo_ray.process import runtime
from dynamo_ray.storage.archive import Backup
from dynamo_ray.storage.disk import Folder
from dynamo_ray.wire.keys import client_credentials, client_token, peer_credentials

BATCH_KEYS = 500
BATCH_BYTES = 1024 * 1024
CONCURRENCY = 4
REQUEST_S = 10.0
RETRY_FOR_S = 15.0
RETRY_FIRST_S, RETRY_MAX_S = 0.05, 1.0


class ClusterInternals(NamedTuple):
    """A running cluster's config, membership view and authentication secrets."""

    config: ClusterConfig
    view: View
    secrets: list[bytes]


def peer_connections(cluster: ClusterInternals) -> NodeConnections:
    """Return a pool of connections to the cluster's nodes, using member credentials."""
    credentials = peer_credentials(cluster.secrets[0], cluster.config.cluster_id)
    return NodeConnections(placed(cluster.config, cluster.view), credentials, again_s=0)


async def restore(
    cluster: ClusterInternals,
    folder: Folder,
    backup: Backup,
    on_progress: OnProgress,
    dry_run: bool = False,
    *,
    overwrite: bool = False,
    prefix: bytes = b"",
) -> RestoreResult:
    """Restore the backup's keys that begin with `prefix`. With `dry_run`, only report the effect.

    With `overwrite`, their values replace the current ones. Otherwise the two are merged.

    Raises BackupRefusedError, before writing anything, if a backup file is damaged. Raises
    UnavailableError if too few nodes answer; it is then safe to restore again.
    """
    damaged = await asyncio.to_thread(verify, folder, backup, lambda *_: None)
    if damaged:
        names = ", ".join(sorted(damaged))
        raise BackupRefusedError(
            f"the backup {folder.name}/{backup.name} is damaged (files: {names}), so nothing was"
            " restored; use another backup",
            damaged,
        )
    settings = cluster.config.settings
    source = Source(folder, backup, prefix, settings.partitions)
    roots = await roots_in(source, overwrite)
    async with AsyncExitStack() as stack:
        nodes = stack.enter_context(closing(peer_connections(cluster)))
        restorer = _Restorer(nodes, settings, source, on_progress, dry_run)
        if not overwrite and not backup.exact_files:
            return replace(await restorer.run(), lacking=lacking_in(backup))
        session, reader = await stack.enter_async_context(_as_client(cluster, backup))
        done = await restorer.run(reader if overwrite else None)
        done.lacking = lacking_in(backup)
        if backup.exact_files:
            done.exact = await ExactRestorer(
                source, roots, nodes, reader, Values(session), on_progress, overwrite, dry_run
            ).run()
        elif not done.lacking and await reader.exact_keys():
            done.lacking = NO_EXACT_KEYS  # earlier releases did not record --no-exact
        return done


@asynccontextmanager
async def _as_client(
    cluster: ClusterInternals, backup: Backup
) -> AsyncIterator[tuple[Session, Reader]]:
    members = [*serving(cluster.view), *cluster.view.nodes().values()]
    credentials = client_credentials(client_token(cluster.secrets[0]))
    with closing(Session([(one.host, one.port) for one in members], credentials)) as session:
        await session.open(REQUEST_S, members_only=not backup.exact_files)
        async with open_reader(session, credentials) as reader:
            yield session, reader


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


_Work = Callable[[_Batch], Coroutine[Any, Any, None]]


class _Restorer:
    """Restores a backup's eventually consistent keys, including CRDTs."""

    def __init__(
        self,
        nodes: NodeConnections,
        settings: Settings,
        source: Source,
        on_progress: OnProgress,
        dry_run: bool,
    ) -> None:
        self._nodes, self._settings, self._source = nodes, settings, source
        self._on_progress, self._dry_run = on_progress, dry_run
        self._result = RestoreResult(0, [], DryRunCounts() if dry_run else None)
        self._writer = restorer_id(runtime.wall_ms(), runtime.random_bytes(8))
        self._failed: set[bytes] = set()  # nodes that missed a batch, and get no further ones
        self._partition = self._bytes = 0

    async def run(self, reader: Reader | None = None) -> RestoreResult:
        """Restore the backup's keys into the cluster, and return a report.

        By default, the backup is merged with the current values. To overwrite them instead, pass a
        `reader` of the live cluster: an overwrite must read the versions that it supersedes.
        """
        tasks: set[asyncio.Task[None]] = set()
        try:
            async for partition, saved in self._source.states():
                self._partition = partition
                work: _Work = self._merge_batch
                if reader is not None:
                    work = partial(self._overwrite_batch, await self._read_all(reader, saved))
                for batch in self._batches(list(saved), list(saved.values())):
                    tasks.add(asyncio.create_task(work(batch)))
                    tasks = await _limit_pending(CONCURRENCY - 1, tasks)
                self._report()
            await _limit_pending(0, tasks)
        finally:
            for task in tasks:
                task.cancel()
        self._result.behind = self._failed_names()
        return self._result

    async def _read_all(self, reader: Reader, saved: Collection[bytes]) -> dict[bytes, bytes]:
        """Return the current states of the backed-up keys `saved`, read from all nodes.

        The restore report counts any other live keys that the scan finds as ONLY_IN_CLUSTER.
        """
        # Asking the owners is not enough: a write that only a stand-in has would outlast ours.
        held = {}
        async for rows in reader.states(self._partition, self._source.prefix):
            now_ms = runtime.wall_ms()
            for key, state in zip(rows.keys, rows.states, strict=True):
                if key in saved:
                    held[key] = state
                elif decision := restore_states.unsaved(state, now_ms):
                    self._count(decision)
        return held

    async def _merge_batch(self, batch: _Batch) -> None:
        held: dict[bytes, bytes] = {}
        await self._at_owners(batch, partial(self._fetch, held))
        now_ms, rows = runtime.wall_ms(), zip(batch.keys, batch.states, strict=True)
        decisions = [restore_states.merging(held.get(key), saved, now_ms) for key, saved in rows]
        await self._carry_out(batch, held, decisions)

    async def _overwrite_batch(self, held: dict[bytes, bytes], batch: _Batch) -> None:
        now_ms = runtime.wall_ms()
        decisions = [
            restore_states.overwrite(key, held.get(key), saved, self._writer, now_ms)
            for key, saved in zip(batch.keys, batch.states, strict=True)
        ]
        await self._carry_out(batch, held, decisions)

    async def _carry_out(
        self, batch: _Batch, held: dict[bytes, bytes], decisions: Sequence[Decision]
    ) -> None:
        if self._result.comparison is not None:
            for key, saved in zip(batch.keys, batch.states, strict=True):
                self._result.comparison.count(held.get(key), saved)
        else:
            # The new states may be much larger than the saved ones, so they are batched anew.
            for part in self._batches(batch.keys, [decision.state for decision in decisions]):
                await self._at_owners(part, self._merge)
        for decision in decisions:
            self._count(decision)
        self._result.keys += len(batch.keys)
        self._bytes += sum(map(len, batch.states))
        self._report()

    def _count(self, decision: Decision) -> None:
        (self._result.shared if decision.is_shared else self._result.ordinary).add(decision.outcome)

    def _batches(self, keys: Sequence[bytes], states: Sequence[bytes]) -> Iterator[_Batch]:
        batches: dict[tuple[bytes, ...], _Batch] = {}
        sizes: dict[tuple[bytes, ...], int] = {}
        # The key that fills a batch may take another half of a frame.
        max_bytes = min(BATCH_BYTES, self._settings.limits.frame_bytes // 4)
        for key, state in zip(keys, states, strict=True):
            ring = self._nodes.ring
            partition = partition_of(key, ring.partitions)
            owners = ring.owners(partition)
            new = _Batch(owners, ring.epoch_of(partition), [], [], [])
            batch = batches.setdefault(owners, new)
            batch.keys.append(key)
            batch.partitions.append(partition)
            batch.states.append(state)
            sizes[owners] = sizes.get(owners, 0) + len(key) + len(state)
            if len(batch.keys) >= BATCH_KEYS or sizes[owners] >= max_bytes:
                yield batches.pop(owners)
                sizes[owners] = 0
        yield from batches.values()

    async def _at_owners(self, batch: _Batch, work: _Work) -> None:
        """Await `work(batch)`. If the ring changes, regroup the keys by their owners and retry."""
        retries, left = StaleRingRetries(), [batch]
        while left:
            part = left.pop()
            try:
                await work(part)
            except _RingChangedError as stale:
                pause_s = retries.pause_s(part.epoch)
                if pause_s is None:
                    self._failed.update(stale.nodes)
                else:
                    await asyncio.sleep(pause_s)
                    await self._nodes.reach(stale.nodes)
                    await self._nodes.learn(stale.nodes)
                left += self._batches(part.keys, part.states)

    def _report(self) -> None:
        self._on_progress(self._partition, self._source.partitions, self._result.keys, self._bytes)

    def _failed_names(self) -> list[str]:
        members = self._nodes.ring.members
        return sorted(member.name for member in members if member.node in self._failed)

    async def _merge(self, batch: _Batch) -> None:
        """Send a batch to its owners. Raises RestoreStoppedError if fewer than W accept it."""
        # New dots cannot collide with restored ones, because nodes never mint under a writer id
        # from a backup (core/replica/dot_allocator.py).
        message = Merge(batch.keys, batch.partitions, batch.states, b"", True)
        answers = await self._ask_all(batch.owners, ANY_EPOCH, message)
        accepted = sum(isinstance(answer, Merged) for answer in answers)
        if accepted < self._settings.w:
            raise RestoreStoppedError(self._settings.w, accepted, self._failed_names())

    async def _fetch(self, held: dict[bytes, bytes], batch: _Batch) -> None:
        """Read the current states of a batch of keys from their owners, into the dict `held`."""
        message = Fetch(batch.keys, batch.partitions)
        answers = await self._ask_all(batch.owners, batch.epoch, message)
        fetched = [answer for answer in answers if isinstance(answer, Fetched)]
        if len(batch.keys) > 1 and any(_is_too_long(answer) for answer in answers):
            middle = len(batch.keys) // 2
            for half in (slice(None, middle), slice(middle, None)):
                await self._fetch(held, batch.part(half))
            return
        if self._dry_run and len(fetched) < self._settings.r:  # a real restore needs only W owners
            raise UnavailableError(self._settings.r, len(fetched))
        for answer in fetched:
            for key, state in zip(batch.keys, answer.states, strict=True):
                if state:
                    held[key] = merge(held.get(key, state), state)

    async def _ask_all(self, owners: Sequence[bytes], epoch: bytes, message: Any) -> list[Any]:
        answers = await asyncio.gather(*(self._ask(node, epoch, message) for node in owners))
        replies = zip(owners, answers, strict=True)
        if stale := [node for node, answer in replies if is_epoch_mismatch(answer)]:
            raise _RingChangedError(stale)
        return answers

    async def _ask(self, node: bytes, epoch: bytes, message: Any) -> Any:
        """Send a message to a node, with retries. Return the reply, or None if there is none."""
        loop = asyncio.get_running_loop()
        deadline, backoff = loop.time() + RETRY_FOR_S, Backoff(RETRY_FIRST_S, RETRY_MAX_S)
        while node not in self._failed:
            await self._nodes.reach([node])
            answer = await self._nodes.ask_owner(node, epoch, message, REQUEST_S)
            if is_epoch_mismatch(answer) or _is_too_long(answer):
                return answer  # the caller regroups or splits the batch
            is_refused = isinstance(answer, Refused)
            if answer is not None and not (is_refused and answer.code in TRANSIENT):
                if is_refused:
                    self._failed.add(node)
                return answer
            if loop.time() + (wait_s := backoff.next_s()) > deadline:
                self._failed.add(node)
                break
            await asyncio.sleep(wait_s)
        return None


def _is_too_long(answer: Any) -> bool:
    return isinstance(answer, Refused) and answer.code == Code.TOO_LONG


async def _limit_pending(limit: int, tasks: set[asyncio.Task[None]]) -> set[asyncio.Task[None]]:
    while len(tasks) > limit:
        done, tasks = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    return tasks
