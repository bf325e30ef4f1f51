"""Restores a backup into a running cluster, either merging with or overwriting the current data.

Each key goes to its current owners, so the cluster may differ from the original in size or number
of partitions. Owners merge a restored key just as they merge replicas' copies. So newer data stays,
a deleted key stays deleted while its tombstone exists, and a second restore changes nothing. Where
a tombstone may have left, a dry run comes first, and core/restore_rules.py judges its result.

An overwrite first reads each key from all nodes, and then writes a state that supersedes all the
versions read (admin/restore_states.py). Keys without a value in the backup are left unchanged.
A restore of missing keys does the same, but only for keys in which it has read no value.
"""

import asyncio
from bisect import bisect_left
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Coroutine,
    Iterable,
    Iterator,
    Sequence,
)
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import replace
from functools import partial
from itertools import accumulate, compress, groupby, repeat
from operator import add, not_
from typing import Any, NamedTuple

from dynamo_ray.add_ons.keys import composite_of_root
from dynamo_ray.admin.backup import OnProgress, accessing, verify
from dynamo_ray.admin.backup_settings import (
    LackingSettings,
    lacking_settings,
    settings_in_use,
    status_of,
)
from dynamo_ray.admin.clock import Clock, cluster_clock
from dynamo_ray.admin.exact import Values
from dynamo_ray.admin.node_connections import NodeConnections, is_epoch_mismatch
from dynamo_ray.admin.restore_blocks import Planner, compare
from dynamo_ray.admin.restore_exact import (
    ExactRestorer,
    MissingExactRestorer,
    check_codecs,
    is_selected,
    root_of,
    roots_in,
)
from dynamo_ray.admin.restore_limits import LimitCheck
from dynamo_ray.admin.restore_report import (
    NO_EXACT_KEYS,
    DryRunCounts,
    ExactRestoreResult,
    RestoreResult,
    lacking_in,
    note_on_other_cluster,
)
from dynamo_ray.admin.restore_source import Source
from dynamo_ray.admin.restore_target import (
    differences_in,
    interrupted_s,
    marker,
    refusal,
    target_of,
)
from dynamo_ray.admin.restore_versions import raise_floors
from dynamo_ray.admin.scan import Reader, open_reader
from dynamo_ray.admin.tasks import LimitedTasks
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.epochs import ANY_EPOCH
from dynamo_ray.core.messages.kinds import MISSED
from dynamo_ray.core.messages.messages import (
    TRANSIENT,
    Code,
    Fetch,
    Fetched,
    Merge,
    Merged,
    Refused,
)
from dynamo_ray.core.messages.repair import RestoreFetch, RestoreMerge
from dynamo_ray.core.replica.blocks import BLOCK_BYTES, BLOCK_KEYS
from dynamo_ray.core.restore_rules import MARKER, Differences, Standing, Target, Verdict, judge
from dynamo_ray.core.scan.partition_scan import Rows, merge_rows
from dynamo_ray.core.scan.retries import StaleRingRetries
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.dates import SKEW_MS
from dynamo_ray.core.versions.restoring import restorer_id
from dynamo_ray.errors import BackupRefusedError, RestoreStoppedError, UnavailableError, steps
from dynamo_ray.process import runtime
from dynamo_ray.storage.archive import Backup
from dynamo_ray.storage.disk import Folder
from dynamo_ray.wire.keys import Credentials, client_credentials, client_token, peer_credentials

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
    return NodeConnections(placed(cluster.config, cluster.view), _as_peer(cluster), again_s=0)


def _as_peer(cluster: ClusterInternals) -> Credentials:
    config = cluster.config
    return peer_credentials(cluster.secrets[0], config.cluster_id, config.deployment_id)


async def restore(
    cluster: ClusterInternals,
    folder: Folder,
    backup: Backup,
    on_progress: OnProgress,
    dry_run: bool = False,
    *,
    overwrite: bool = False,
    only_missing: bool = False,
    prefix: bytes = b"",
    database: int | None = None,
    is_key: bool = False,
) -> RestoreResult:
    """Restore the backup's keys that begin with `prefix`. With `dry_run`, only report the effect.

    With `overwrite`, their values replace the current ones. With `only_missing`, they go only to
    keys that have no value. Otherwise the two are merged. With a Redis `database`, only its keys
    are restored, and `prefix` applies to the names that its clients use. With `is_key`, `prefix` is
    a whole key, and selects no longer ones.

    Raises BackupRefusedError, before writing anything, if a backup file is damaged, the keys exceed
    the cluster's limits, a table has another codec now, or a merge might undo a delete or a later
    write. Raises UnavailableError if too few nodes answer, and BackupError if a file cannot be
    read; it is then safe to restore again.
    """
    settings, undoes = cluster.config.settings, overwrite or only_missing
    source = Source(folder, backup, prefix, settings.partitions, database, is_key)
    roots, lacking, has_values = await _check(cluster, folder, source, undoes)
    async with AsyncExitStack() as stack:
        nodes = stack.enter_context(closing(peer_connections(cluster)))
        clock = await cluster_clock(nodes)
        session = reader = None
        if undoes or backup.exact_files:
            session, reader = await stack.enter_async_context(_as_client(cluster, backup))
            await check_codecs(source, Values(session), only_missing)
        failed: set[bytes] = set()
        ordinary = partial(_Restorer, nodes, settings, source, on_progress, clock, failed)

        async def exact(dry_run: bool, has_floors: bool = False) -> ExactRestoreResult | None:
            if session is None or reader is None or not backup.exact_files:
                return None
            kind = MissingExactRestorer if only_missing else ExactRestorer
            reading = source, roots, nodes, reader, Values(session)
            return await kind(*reading, on_progress, overwrite, dry_run, clock, has_floors).run()

        standing = compared = None
        if not undoes:
            target = await target_of(nodes, cluster.config, backup, clock())
            verdict, compared = await _judge(target, ordinary(dry_run=True), exact, dry_run)
            if verdict.refuses:
                raise refusal(verdict, cluster.config.name)
            standing = verdict.standing
        missed: list[str] = []
        if dry_run and compared:
            done = compared
        else:
            restorer = ordinary(dry_run=dry_run)
            is_marked = has_values and standing is not None and standing.adds_exact
            if not dry_run:
                stack.enter_context(steps.reported())
                steps.note("began the restore, and the keys restored so far are kept")
                if is_marked and standing is Standing.UNUSED:
                    await restorer.mark(is_finished=False)
                # Also without exact keys in the backup, because a free lock has no key.
                missed = await raise_floors(nodes, source, clock)
            restorer.may_add = standing is None or standing.adds_ordinary
            done = await restorer.run(reader if undoes and database is None else None, only_missing)
            if compared is None or standing is None or standing.adds_exact:
                done.exact = await exact(dry_run, not missed)
            else:  # there is nothing to write, and a tombstone may have left since the dry run
                done.exact = compared.exact and replace(compared.exact, comparison=None)
            if is_marked:
                await restorer.mark(is_finished=True)
        done.keys += len(source.omitted)
        done.ordinary.without_value += len(source.omitted)
        done.cluster, done.only_missing = cluster.config.name, only_missing
        done.lacking, done.lacking_settings = lacking_in(backup), lacking
        if backup.origin.cluster_id != cluster.config.cluster_id.hex():
            # A cluster's own numbers rise anyway.
            done.not_raised, done.note = missed, note_on_other_cluster(backup)
        has_told = backup.exact_files or backup.exact_skipped or backup.exact_lost
        if reader is not None and not has_told and await reader.exact_keys():
            # Earlier releases did not record --no-exact.
            done.lacking = ". Also, ".join(filter(None, [done.lacking, NO_EXACT_KEYS]))
        return done


async def _judge(
    target: Target,
    ordinary: _Restorer,
    exact: Callable[[bool], Awaitable[ExactRestoreResult | None]],
    is_dry_run: bool,
) -> tuple[Verdict, RestoreResult]:
    """Judge a merge by as much of a dry run as that needs. Return that dry run's report too."""
    if target.was_used and not target.is_origin:
        target = target._replace(interrupted_s=await ordinary.interrupted_s())
    standing, compared = judge(target, Differences()).standing, RestoreResult(0, [])
    if is_dry_run or standing not in (Standing.UNUSED, Standing.REMEMBERS_ORDINARY):
        compared = await ordinary.run()
    if is_dry_run or standing is not Standing.UNUSED:
        compared.exact = await exact(True)
    return judge(target, differences_in(compared)), compared


async def _check(
    cluster: ClusterInternals, folder: Folder, source: Source, undoes: bool
) -> tuple[dict[bytes, bytes], LackingSettings, bool]:
    """Raise if the backup does not fit the cluster.

    Returns `roots_in(source)`, the lacking settings, and whether any selected key has a value.
    """
    config, backup = cluster.config, source.backup
    with closing(peer_connections(cluster)) as nodes:
        limits = LimitCheck(source, config, (await cluster_clock(nodes))())
    with accessing():
        damaged = await asyncio.to_thread(verify, folder, backup, lambda *_: None, limits.add_file)
    if damaged:
        names = ", ".join(sorted(damaged))
        raise BackupRefusedError(
            f"the backup {folder.name}/{backup.name} is damaged (files: {names}), so nothing was"
            " restored; use another backup",
            damaged,
        )
    roots = await roots_in(source, undoes)
    async for rows in source.other_rows():
        for row in rows:
            if is_selected(row.key, source, roots):
                limits.add_exact(row, composite_of_root(root_of(row.key, roots)) is not None)
    status = await status_of(nodes.placement, _as_peer(cluster))
    limits.finish(status)
    lacking = lacking_settings(backup, settings_in_use(config.settings, status))
    return roots, lacking, limits.has_values


@asynccontextmanager
async def _as_client(
    cluster: ClusterInternals, backup: Backup
) -> AsyncIterator[tuple[Session, Reader]]:
    members = [*serving(cluster.view), *cluster.view.nodes().values()]
    credentials = client_credentials(client_token(cluster.secrets[0]))
    credentials = replace(credentials, deployment_id=cluster.config.deployment_id)
    with closing(Session([(one.host, one.port) for one in members], credentials)) as session:
        await session.open(REQUEST_S, members_only=not backup.exact_files)
        # A write that a restore has not read would survive it, or be taken for missing.
        async with open_reader(session, credentials, must_be_whole=True) as reader:
            yield session, reader


class _RingChangedError(Exception):
    def __init__(self, nodes: list[bytes]) -> None:
        self.nodes = nodes


class _Batch(NamedTuple):
    partition: int
    keys: list[bytes]
    states: list[bytes]
    owners: tuple[bytes, ...] = ()
    epoch: bytes = b""

    @property
    def partitions(self) -> list[int]:
        return [self.partition] * len(self.keys)

    def part(self, rows: slice) -> _Batch:
        return self._replace(keys=self.keys[rows], states=self.states[rows])

    def states_in(self, held: dict[bytes, bytes]) -> list[bytes]:
        return list(map(held.get, self.keys, repeat(b"")))


_Work = Callable[[_Batch], Coroutine[Any, Any, None]]


class _Restorer:
    """Restores a backup's eventually consistent keys, including CRDTs."""

    def __init__(
        self,
        nodes: NodeConnections,
        settings: Settings,
        source: Source,
        on_progress: OnProgress,
        clock: Clock,
        failed: set[bytes],
        dry_run: bool,
    ) -> None:
        self.may_add = True
        """Whether a merge may give a key a value that it lacks."""
        self._clock = clock
        self._nodes, self._settings, self._source = nodes, settings, source
        self._on_progress, self._dry_run = on_progress, dry_run
        self._result = RestoreResult(0, [], DryRunCounts() if dry_run else None)
        self._began_ms = clock()
        writer = restorer_id(self._clock(), runtime.random_bytes(8))
        self._planner = Planner(self._result, writer)
        self._failed = failed  # nodes that missed a batch, and get no further ones
        self._partition = self._bytes = 0

    async def run(self, reader: Reader | None = None, only_missing: bool = False) -> RestoreResult:
        """Restore the backup's keys into the cluster, and return a report.

        By default, the backup is merged with the current values. To overwrite them instead, pass a
        `reader` of the live cluster: an overwrite must read the versions that it supersedes.
        So must a restore with `only_missing`, which supersedes only deletes and expired values.
        """
        try:
            async with LimitedTasks(CONCURRENCY) as tasks:
                async for partition, saved in self._source.states():
                    self._partition = partition
                    work: _Work = self._merge_batch
                    if reader is not None:
                        found = await self._read_all(reader, saved, counts_others=not only_missing)
                        undo = self._missing_batch if only_missing else self._overwrite_batch
                        work = partial(undo, found)
                    for batch in self._batches(partition, list(saved), list(saved.values())):
                        await tasks.start(work(batch))
                    self._report()
                    await self._report_missed(range(max(0, partition - CONCURRENCY), partition + 1))
        finally:
            await self._report_missed(range(self._settings.partitions))
        self._result.behind = self._failed_names()
        return self._result

    async def interrupted_s(self) -> float | None:
        """Return the time since an unfinished restore of the backup found the cluster unused."""
        grace_s = self._settings.times.grace_s
        return interrupted_s(await self._marker(), self._source.backup, grace_s, self._clock())

    async def mark(self, is_finished: bool) -> None:
        """Record that the restore into an unused cluster has begun, or has finished."""
        held, grace_s = await self._marker(), self._settings.times.grace_s
        state = marker(held, self._source.backup, grace_s, self._clock(), is_finished)
        await self._at_owners(self._marker_batch(state), self._merge)

    async def _marker(self) -> bytes:
        found: dict[bytes, bytes] = {}
        await self._at_owners(self._marker_batch(b""), partial(self._fetch, found))
        return found.get(MARKER, b"")

    def _marker_batch(self, state: bytes) -> _Batch:
        return _Batch(partition_of(MARKER, self._settings.partitions), [MARKER], [state])

    async def _report_missed(self, partitions: range) -> None:
        """Have the nodes that missed batches catch up. The cluster is not healthy until then."""
        for failed in () if self._dry_run else sorted(self._failed):
            # Several owners are told, because they pass the report on only from their memory.
            told = sorted({failed, *self._nodes.ring.owners(partitions[-1])})
            fields = failed, list(partitions)
            await self._nodes.reach([node for node in told if node not in self._failed] or told)
            await asyncio.gather(*(self._nodes.ask(node, MISSED, fields) for node in told))

    async def _read_all(
        self, reader: Reader, saved: Collection[bytes], counts_others: bool
    ) -> dict[bytes, bytes]:
        """Return the current states of the backed-up keys `saved`, read from all nodes.

        With `counts_others`, the report counts the other live keys of the scan as ONLY_IN_CLUSTER.
        """
        # Asking the owners is not enough: a write that only a stand-in has would outlast ours.
        held: dict[bytes, bytes] = {}
        if self._source.is_key and not saved:
            return held
        async for rows in reader.states(self._partition, self._source.prefix):
            is_saved = list(map(saved.__contains__, rows.keys))
            held.update(compress(zip(rows.keys, rows.states, strict=True), is_saved))
            if counts_others and not self._source.is_key:
                others = list(compress(rows.states, map(not_, is_saved)))
                self._planner.unsaved(others, self._clock())
        return held

    async def _merge_batch(self, batch: _Batch) -> None:
        found: dict[bytes, bytes] = {}
        await self._at_owners(batch, partial(self._fetch, found))
        held = batch.states_in(found)
        self._planner.merging(held, batch.states, self._clock())
        if not self.may_add and differences_in(self._result).ordinary:
            raise BackupRefusedError(
                "the restore stopped because it could have undone a delete, whose tombstone has"
                " just left; it has brought nothing back, so restore again to see the options"
            )
        await self._carry_out(batch, held, [batch])

    async def _overwrite_batch(self, found: dict[bytes, bytes], batch: _Batch) -> None:
        held = batch.states_in(found)
        states = self._planner.overwrite(batch.keys, held, batch.states, self._clock())
        # The new states may be much larger than the saved ones, so they are batched anew.
        await self._carry_out(batch, held, self._batches(batch.partition, batch.keys, states))

    async def _missing_batch(self, found: dict[bytes, bytes], batch: _Batch) -> None:
        await self._at_owners(batch, partial(self._fetch, found))  # the scan may be seconds old
        held = batch.states_in(found)
        # A write from now on becomes a sibling. It has the later date, for `last_write_wins`.
        dated_ms = self._began_ms - SKEW_MS
        new = self._planner.missing(batch.keys, held, batch.states, self._clock(), dated_ms)
        await self._carry_out(batch, held, self._batches(batch.partition, [*new], [*new.values()]))

    async def _carry_out(self, batch: _Batch, held: list[bytes], writes: Iterable[_Batch]) -> None:
        if self._result.comparison is not None:
            compare(self._result.comparison, held, batch.states)
        else:
            for part in writes:
                await self._at_owners(part, self._merge)
        self._result.keys += len(batch.keys)
        self._bytes += sum(map(len, batch.states))
        self._report()

    def _batches(self, partition: int, keys: list[bytes], states: list[bytes]) -> Iterator[_Batch]:
        # The key that fills a batch may take another half of a frame.
        max_bytes = min(BLOCK_BYTES, self._settings.limits.frame_bytes // 4)
        sizes = [0, *accumulate(map(add, map(len, keys), map(len, states), strict=False))]
        start = 0
        while start < len(keys):
            end = min(start + BLOCK_KEYS, bisect_left(sizes, sizes[start] + max_bytes))
            yield _Batch(partition, keys[start:end], states[start:end])
            start = end

    async def _at_owners(self, batch: _Batch, work: _Work) -> None:
        """Await `work` for the batch with its owners filled in. Retry if the ring changes."""
        retries, partition = StaleRingRetries(), batch.partition
        while True:
            ring = self._nodes.ring
            batch = batch._replace(owners=ring.owners(partition), epoch=ring.epoch_of(partition))
            try:
                return await work(batch)
            except _RingChangedError as stale:
                pause_s = retries.pause_s(batch.epoch)
                if pause_s is None:
                    self._failed.update(stale.nodes)
                else:
                    await asyncio.sleep(pause_s)
                    await self._nodes.reach(stale.nodes)
                    await self._nodes.learn(stale.nodes)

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
        for states, _ in groupby(answer.states for answer in fetched):  # most copies are equal
            merge_rows(held, Rows(list(compress(batch.keys, states)), list(filter(None, states))))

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
        # This form of the message gives way to clients.
        request = (RestoreFetch if isinstance(message, Fetch) else RestoreMerge)(
            *to_fields(message)
        )
        while node not in self._failed:
            await self._nodes.reach([node])
            answer = await self._nodes.ask_owner(node, epoch, request, REQUEST_S)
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
