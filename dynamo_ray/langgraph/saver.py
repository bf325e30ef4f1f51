"""The LangGraph checkpointer. Each sync method runs the same coroutine as its async version."""

import asyncio
import builtins
import math
import sys
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    DeltaChannelHistory,
    get_checkpoint_metadata,
)
from langgraph.checkpoint.serde.base import SerializerProtocol

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.blocking.client import Client
from dynamo_ray.errors import BadRequestError, steps
from dynamo_ray.langgraph import activity, admission
from dynamo_ray.langgraph.activity import Activity
from dynamo_ray.langgraph.admission import ERROR, NULL_TASK, PUSH, RESUME, Refusal
from dynamo_ray.langgraph.answers import OpenAnswer
from dynamo_ray.langgraph.connection import Work, connection_to
from dynamo_ray.langgraph.errors import ThreadBusyError, ThreadMovedOnError
from dynamo_ray.langgraph.layout import check_prefix
from dynamo_ray.langgraph.run import GraphRun
from dynamo_ray.langgraph.runs import (
    Runs,
    check_langgraph,
    forget_read,
    is_direct,
    is_nested,
    writes_only_at_exit,
)
from dynamo_ray.langgraph.threads import garbage, history, rewriting, serializing
from dynamo_ray.langgraph.threads.history import Listing, Query
from dynamo_ray.langgraph.threads.records import ROOT, CheckpointEntry, Entry
from dynamo_ray.langgraph.threads.serializing import Decoder
from dynamo_ray.langgraph.threads.snapshot import Snapshot
from dynamo_ray.langgraph.threads.thread import State, Thread, Threads
from dynamo_ray.langgraph.turn import Turn


class DynamoRaySaver(BaseCheckpointSaver[Any]):
    """A LangGraph checkpointer that keeps threads in exact keys.

    If two runs continue a thread at the same time, the second to write gets ThreadMovedOnError.
    Synchronous and asynchronous graphs both work with either a Client or an AsyncClient.

    All keys begin with `prefix`. With `ttl_s`, a thread that this checkpointer creates expires that
    many seconds after its last change.
    """

    def __init__(
        self,
        client: Client[Any] | AsyncClient[Any],
        *,
        prefix: str = "langgraph",
        ttl_s: float | None = None,
        serde: SerializerProtocol | None = None,
    ) -> None:
        super().__init__(serde=serde)
        check_langgraph()
        if ttl_s is not None:
            _check_lifetime(ttl_s)
        # LangGraph makes shallow copies of a checkpointer, which share these objects.
        self._connection = connection_to(client)
        self._threads = Threads(self._connection, check_prefix(prefix), ttl_s)
        self._runs = Runs()

    def turn(self, thread_id: Any, *, ttl_s: float = 30.0, wait_s: float = 0.0) -> Turn:
        """Return a lock on a LangGraph thread, for use in `with` or `async with`.

        While the lock is held, graph runs outside the block fail before any graph node starts.
        Entering raises ThreadBusyError if the thread is still locked after `wait_s`. The lock is a
        lease that is renewed in the background, and expires `ttl_s` after its holder has died. If
        the lease is lost, the runs inside the block fail with TurnLostError.
        """
        _check_lifetime(ttl_s)
        if not isinstance(wait_s, int | float) or not wait_s >= 0:
            raise BadRequestError(f"wait_s must be 0 or more seconds, not {wait_s!r}")
        return Turn(self._threads.named(thread_id), ttl_s, wait_s)

    def get_next_version(self, current: int | float | str | None, channel: None) -> Any:
        """Return a channel's next version: an int, or a padded string if `current` is a string."""
        if isinstance(current, str):
            return f"{int(current.partition('.')[0]) + 1:032}"
        return 1 if current is None else current + 1

    # ---- reading

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Return the checkpoint that the config names, or else the latest of its namespace."""
        self._settle(config)
        return self._connection.run(self._get_tuple(config))

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        await self._asettle(config)
        return await self._connection.arun(self._get_tuple(config))

    def _get_tuple(self, config: RunnableConfig) -> Work[CheckpointTuple | None]:
        thread, namespace, checkpoint_id = self._address(config)
        configurable = config["configurable"]
        runs = self._runs.for_reading(thread, config)
        run, invocation = runs[0], self._runs.invocation(thread, config)
        starts_graph = bool(invocation and not invocation.caller and not is_nested(configurable))

        async def read(state: State) -> CheckpointTuple | None:
            snapshot = thread.snapshot(state.head, namespace)
            entry = await history.select(snapshot, namespace, checkpoint_id)
            tuples = await history.load_tuples(self.serde, snapshot, [entry] if entry else [])
            for one in runs:
                one.observe(state, namespace, entry)
            if starts_graph:
                await run.check_turn(state.head)
            if entry is None:
                return None
            small = Decoder(self.serde, snapshot).small_channels(entry)
            run.offer_for_reuse(entry, tuples[0].checkpoint["channel_versions"], small)
            if starts_graph and (checkpoint_id is None or entry is await snapshot.latest()):
                self._note_answer(run, config, tuples[0], snapshot, entry)
            if run.open_answer is not None:
                run.open_answer.on_read(namespace, entry.id, tuples[0].pending_writes or ())
            return tuples[0]

        return thread.reading(read)

    def _note_answer(
        self,
        run: GraphRun,
        config: RunnableConfig,
        found: CheckpointTuple,
        snapshot: Snapshot,
        entry: CheckpointEntry,
    ) -> None:
        """Handle a `Command(resume=...)` value that an earlier run left in checkpoint `found`.

        If that run may still be active, the value is saved in `run.open_answer`. A later check can
        then detect that the two runs answered the same interrupt differently.

        In two cases the value is instead deleted from `found`, so that LangGraph cannot reuse it:
        - It answered an older interrupt.
        - The check is needed but impossible, because `run` uses `durability="exit"`.
        """
        writes, head = Decoder(self.serde, snapshot).writes(entry), snapshot.head
        answer = admission.stored_answer(writes)
        if answer is None or found.pending_writes is None:
            return
        is_open = admission.is_open(answer, writes)
        # A run that writes only at its end does not show which answers it has used, so a conflict
        # would go undetected.
        is_unwatched = is_open and writes_only_at_exit(config["configurable"])
        if is_unwatched or admission.is_outdated(answer, writes):
            del found.pending_writes[writes.index(answer)]
        elif is_open:
            asked = admission.last_stop(writes)
            has_work = admission.has_work_since_answer(head, snapshot.writes_of(entry), asked)
            is_binding = has_work and not run.knows_to_be_over(head.writer)
            run.open_answer = OpenAnswer(self.serde, answer.value, is_binding)
            run.is_answering = True

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        """Yield the matching checkpoints thread by thread, each thread's newest first."""
        self._settle(config)
        listing = self._listing(config, filter, before, limit)
        while batch := self._connection.run(listing.next_batch()):
            yield from batch

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        await self._asettle(config)
        listing = self._listing(config, filter, before, limit)
        while batch := await self._connection.arun(listing.next_batch()):
            for one in batch:
                yield one

    def _listing(
        self,
        config: RunnableConfig | None,
        metadata: dict[str, Any] | None,
        before: RunnableConfig | None,
        limit: int | None,
    ) -> Listing:
        wanted = (config or {}).get("configurable", {})
        query = Query(
            wanted.get("thread_id"),
            wanted.get("checkpoint_ns"),
            wanted.get("checkpoint_id") or None,
            (before or {}).get("configurable", {}).get("checkpoint_id") or None,
            metadata or {},
        )
        invocation = None
        if config is not None and query.thread_id is not None:
            invocation = self._runs.invocation(self._threads.named(query.thread_id), config)

        def on_read(state: State, entry: CheckpointEntry) -> None:
            # A subgraph that is replayed continues a checkpoint that it has listed.
            if invocation is not None:
                invocation.run.observe(state, entry.namespace, entry)

        most = sys.maxsize if limit is None else limit
        return Listing(self.serde, self._threads, query, most, on_read)

    def get_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        """Return each LangGraph `DeltaChannel`'s last full value, and the writes made after it."""
        return self._connection.run(self._delta_history(config, channels))

    async def aget_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        return await self._connection.arun(self._delta_history(config, channels))

    def _delta_history(
        self, config: RunnableConfig, channels: Sequence[str]
    ) -> Work[Mapping[str, DeltaChannelHistory]]:
        thread, namespace, checkpoint_id = self._address(config)
        was_read = checkpoint_id is not None and self._runs.has_seen(
            thread, config, namespace, checkpoint_id
        )

        async def read(state: State) -> Mapping[str, DeltaChannelHistory]:
            snapshot = thread.snapshot(state.head, namespace)
            entry = await history.select(snapshot, namespace, checkpoint_id)
            if entry is not None:
                return await history.delta_history(self.serde, snapshot, entry, channels)
            if was_read:
                # The caller has just read this checkpoint, and must not take its channels as empty.
                raise ThreadMovedOnError(thread.id, Refusal.PRUNED.value)
            return {channel: {"writes": []} for channel in channels}

        return thread.reading(read)

    # ---- writing

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """Store a checkpoint. Raises ThreadConflictError if this run may not write the thread."""
        self._settle(config)
        run, work = self._put(config, checkpoint, metadata, new_versions)
        return run.activity.write(run.thread, work)

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        await self._asettle(config)
        run, work = self._put(config, checkpoint, metadata, new_versions)
        return await run.activity.awrite(run.thread, work)

    def _put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> tuple[GraphRun, Work[RunnableConfig]]:
        """Serialize a checkpoint now, and prepare its write.

        Returns (the GraphRun that will commit the checkpoint, a coroutine that does the commit).
        """
        # Serializing cannot wait, because graph nodes may mutate the values.
        thread, namespace, parent = self._address(config)
        run = self._runs.for_writing(thread, config, namespace, parent, checkpoint["id"])
        invocation = self._runs.invocation(thread, config)
        versions = checkpoint["channel_versions"]
        old_versions = {name: one for name, one in versions.items() if name not in new_versions}
        draft, small, lists = serializing.checkpoint_entry(
            self.serde,
            namespace,
            parent,
            run.transcripts.resolve(checkpoint),
            get_checkpoint_metadata(config, metadata),
            run.reusable(namespace, parent, old_versions),
        )
        draft = run.share_lists(draft, lists)
        is_from_graph = invocation is not None
        if not run.has_made(namespace, draft.id, parent, is_from_graph):
            draft = draft._replace(is_unordered=True)
        elif invocation is not None:
            run.activity.checkpoint = draft.id

        async def store() -> RunnableConfig:
            stored = await run.add_checkpoint(draft, is_from_graph, is_direct(config))
            run.offer_for_reuse(stored, versions, small)
            return history.config_of(thread.id, namespace, draft.id)

        return run, store()

    def put_writes(
        self,
        config: RunnableConfig,
        writes: Sequence[tuple[str, Any]],
        task_id: str,
        task_path: str = "",
    ) -> None:
        """Store all of a task's writes or none. Raises the same errors as `put`."""
        self._settle(config)
        run, work = self._put_writes(config, writes, task_id, task_path)
        run.activity.write(run.thread, work)

    async def aput_writes(
        self,
        config: RunnableConfig,
        writes: Sequence[tuple[str, Any]],
        task_id: str,
        task_path: str = "",
    ) -> None:
        await self._asettle(config)
        run, work = self._put_writes(config, writes, task_id, task_path)
        await run.activity.awrite(run.thread, work)

    def _put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, path: str
    ) -> tuple[GraphRun, Work[None]]:
        thread, namespace, checkpoint_id = self._address(config)
        if checkpoint_id is None:
            raise BadRequestError("writes belong to a checkpoint; put checkpoint_id in the config")
        run = self._runs.for_writing(thread, config, namespace, checkpoint_id)
        invocation = self._runs.invocation(thread, config)
        special = {channel: value for channel, value in writes if channel in WRITES_IDX_MAP}
        if run.open_answer is not None and RESUME in special:
            task = namespace, checkpoint_id, task_id
            if reason := run.open_answer.refusal(task, special[RESUME]):
                run.refuse(reason)
        if invocation is not None and RESUME in special and task_id == NULL_TASK:
            run.is_answering = True
        # A cancelled node may be slow to end. The note of that must not refuse the next run.
        is_late = isinstance(special.get(ERROR), asyncio.CancelledError) and run.is_followed
        entry = serializing.writes_entry(
            self.serde, namespace, checkpoint_id, writes, task_id, path
        )
        has_results = any(channel not in special for channel, _ in writes) and task_id != NULL_TASK
        # `update_state` adds its pushes with the config that `put` has returned.
        is_own = is_direct(config) and all(channel != PUSH for channel, _ in writes)

        async def store() -> None:
            if writes and not (invocation and is_late):
                await run.add_writes(entry, invocation is not None, is_own, has_results)

        return run, store()

    # ---- deleting and copying

    def delete_thread(self, thread_id: str) -> None:
        """Delete a LangGraph thread and its keys. A run still using it fails at its next write."""
        self._connection.run(rewriting.delete(self._settled(thread_id)))

    async def adelete_thread(self, thread_id: str) -> None:
        thread = await self._asettled(thread_id)
        await Activity.of(thread).awrite(thread, rewriting.delete(thread))

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Copy a thread with its history. Raises ThreadConflictError unless the target is empty."""
        source, target = self._settled(source_thread_id), self._settled(target_thread_id)
        self._connection.run(rewriting.copy(source, target))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        source = await self._asettled(source_thread_id)
        target = await self._asettled(target_thread_id)
        await Activity.of(target).awrite(target, rewriting.copy(source, target))

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Keep the latest checkpoint of each namespace ("keep_latest"), or nothing ("delete")."""
        with steps.reported():
            for thread_id in _ids_to_prune(thread_ids, strategy):
                if strategy == "delete":
                    self.delete_thread(thread_id)
                else:
                    activity.settle(thread := self._threads.named(thread_id))
                    self._connection.run(rewriting.prune(thread, _latest_only))
                steps.note("pruned the thread", repr(thread_id))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        with steps.reported():
            for thread_id in _ids_to_prune(thread_ids, strategy):
                if strategy == "delete":
                    await self.adelete_thread(thread_id)
                else:
                    await activity.asettle(thread := self._threads.named(thread_id))
                    await self._connection.arun(rewriting.prune(thread, _latest_only))
                steps.note("pruned the thread", repr(thread_id))

    def delete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Delete the checkpoints whose metadata has one of these run ids. Reads all threads."""
        self._connection.run(self._delete_for_runs(run_ids))

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        await self._connection.arun(self._delete_for_runs(run_ids))

    async def _delete_for_runs(self, run_ids: Sequence[str]) -> None:
        doomed = set(_ids("run_ids", run_ids))

        async def others(snapshot: Snapshot, entries: builtins.list[Entry]) -> builtins.list[Entry]:
            checkpoints = [one for one in entries if isinstance(one, CheckpointEntry)]
            await snapshot.load(one.metadata for one in checkpoints)
            metadata_of = Decoder(self.serde, snapshot).metadata
            gone = {
                one.number for one in checkpoints if str(metadata_of(one).get("run_id")) in doomed
            }
            if not gone:
                return entries
            return garbage.survivors(entries, lambda one: one.number not in gone)

        threads = await self._threads.after(None) if doomed else []
        busy = None
        with steps.reported():
            while threads:
                for thread in threads:
                    try:
                        await rewriting.prune(thread, others)
                    except ThreadBusyError as error:  # the other threads need not wait for it
                        busy = error
                threads = await self._threads.after(threads[-1])
        if busy is not None:
            raise busy

    # ---- waiting for the writes of a run that was cancelled or left

    def _settle(self, config: RunnableConfig | None) -> None:
        if thread := self._newly_used(config):
            activity.settle(thread)

    async def _asettle(self, config: RunnableConfig | None) -> None:
        if thread := self._newly_used(config):
            await activity.asettle(thread)

    def _newly_used(self, config: RunnableConfig | None) -> Thread | None:
        configurable = (config or {}).get("configurable", {})
        if configurable.get("thread_id") is None:
            return None
        thread = self._threads.named(configurable["thread_id"])
        return None if self._runs.is_under_way(thread, configurable) else thread

    def _settled(self, thread_id: Any) -> Thread:
        forget_read(thread := self._threads.named(thread_id))
        activity.settle(thread)
        return thread

    async def _asettled(self, thread_id: Any) -> Thread:
        forget_read(thread := self._threads.named(thread_id))
        await activity.asettle(thread)
        return thread

    def _address(self, config: RunnableConfig) -> tuple[Thread, str, str | None]:
        """Return the thread, the namespace and the checkpoint id that a config names."""
        configurable = config.get("configurable", {})
        return (
            self._threads.named(configurable.get("thread_id")),
            configurable.get("checkpoint_ns") or ROOT,
            configurable.get("checkpoint_id") or None,
        )


async def _latest_only(_: Snapshot, entries: list[Entry]) -> list[Entry]:
    return garbage.latest_only(entries)


def _ids_to_prune(thread_ids: Sequence[Any], strategy: str) -> list[str]:
    if strategy not in ("keep_latest", "delete"):
        raise BadRequestError(f"strategy must be 'keep_latest' or 'delete', not {strategy!r}")
    return _ids("thread_ids", thread_ids)


def _ids(name: str, ids: Sequence[Any]) -> list[str]:
    if isinstance(ids, str | bytes):  # its characters would be taken for ids
        raise BadRequestError(f"{name} must be a list of ids; pass [{ids!r}]")
    return [str(one) for one in ids]


def _check_lifetime(ttl_s: Any) -> None:
    if not isinstance(ttl_s, int | float) or not 0 < ttl_s < math.inf:
        raise BadRequestError(f"ttl_s must be a positive number of seconds, not {ttl_s!r}")
