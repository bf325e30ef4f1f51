"""LangGraph's checkpointer interface. Each operation is a coroutine with two entry points."""

from __future__ import annotations

import builtins
import math
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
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
from dynamo_ray.client.blocking import Client
from dynamo_ray.errors import BadRequestError
from dynamo_ray.langgraph import admission, garbage, history, rewriting, serializing
from dynamo_ray.langgraph.activity import settle_interrupted
from dynamo_ray.langgraph.admission import INTERRUPT, NULL_TASK, RESUME, Refusal, Write
from dynamo_ray.langgraph.answers import OpenAnswer
from dynamo_ray.langgraph.connection import connection_to
from dynamo_ray.langgraph.errors import ThreadBusyError, ThreadMovedOnError
from dynamo_ray.langgraph.history import Listing, Query
from dynamo_ray.langgraph.layout import check_prefix
from dynamo_ray.langgraph.records import ROOT, CheckpointEntry, Entry
from dynamo_ray.langgraph.run import Run
from dynamo_ray.langgraph.runs import Runs, ThreadIdOfRun, is_nested, writes_only_at_exit
from dynamo_ray.langgraph.serializing import Decoder
from dynamo_ray.langgraph.snapshot import Snapshot
from dynamo_ray.langgraph.thread import State, Thread, Threads
from dynamo_ray.langgraph.turn import Turn


class DynamoRaySaver(BaseCheckpointSaver[Any]):
    """A LangGraph checkpointer that keeps threads in exact keys.

    Of two runs that continue a thread at the same time, the second to write is refused with
    ThreadMovedOnError. Both kinds of client serve synchronous and asynchronous graphs.

    All keys begin with `prefix`. With `ttl_s`, a thread that this checkpointer creates expires that
    many seconds after its last change.
    """

    def __init__(
        self,
        client: Client | AsyncClient,
        *,
        prefix: str = "langgraph",
        ttl_s: float | None = None,
        serde: SerializerProtocol | None = None,
    ) -> None:
        super().__init__(serde=serde)
        if ttl_s is not None:
            _check_lifetime(ttl_s)
        # LangGraph makes shallow copies of a checkpointer, which share these objects.
        self._connection = connection_to(client)
        self._threads = Threads(self._connection, check_prefix(prefix), ttl_s)
        self._runs = Runs()

    def turn(self, thread_id: Any, *, ttl_s: float = 30.0, wait_s: float = 0.0) -> Turn:
        """Return a context manager that reserves a thread, for `with` or `async with`.

        Within it, runs elsewhere are refused before any of their nodes starts. Entering raises
        ThreadBusyError if another turn still holds the thread after `wait_s`. The lease is renewed
        in the background, and expires `ttl_s` after its holder has died. If it is lost, the runs
        within the turn are refused with TurnLostError.
        """
        _check_lifetime(ttl_s)
        if not isinstance(wait_s, int | float) or not wait_s >= 0:
            raise BadRequestError(f"wait_s must be 0 or more seconds, not {wait_s!r}")
        thread = self._threads.named(thread_id)

        async def settle() -> None:
            for run in self._runs.on(thread):
                await run.activity.settle(self._connection.sleep)

        return Turn(thread, ttl_s, wait_s, settle)

    def get_next_version(self, current: int | float | str | None, channel: None) -> Any:
        """Count a channel's versions from 1, or continue the text that other checkpointers use."""
        if isinstance(current, str):
            return f"{int(current.partition('.')[0]) + 1:032}"
        return 1 if current is None else current + 1

    # ---- reading

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        """Return the checkpoint that the config names, or else the latest of its namespace."""
        return self._connection.run(self._get_tuple(config, self._begin(config)))

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return await self._connection.arun(self._get_tuple(config, self._begin(config)))

    def _begin(self, config: RunnableConfig) -> Sequence[Run]:
        return self._runs.begin(self._address(config)[0], config["configurable"])

    async def _get_tuple(
        self, config: RunnableConfig, earlier: Sequence[Run]
    ) -> CheckpointTuple | None:
        if earlier:  # this may be the answer to an interrupt that one of them is still storing
            await settle_interrupted([run.activity for run in earlier], self._connection.sleep)
        thread, namespace, checkpoint_id = self._address(config)
        run = self._runs.for_reading(thread, config["configurable"])
        starts_graph = run.is_graph and not is_nested(config["configurable"])

        async def read(state: State) -> CheckpointTuple | None:
            snapshot = thread.snapshot(state.head, namespace)
            entry = await history.select(snapshot, namespace, checkpoint_id)
            entries = [] if entry is None else [entry]
            tuples = await history.load_tuples(self.serde, snapshot, entries, ThreadIdOfRun.of(run))
            run.observe(state, entry)
            if starts_graph:
                await run.check_turn(state.head)
            if entry is None:
                return None
            run.offer_for_reuse(entry, tuples[0].checkpoint["channel_versions"])
            if starts_graph and (checkpoint_id is None or entry is await snapshot.latest()):
                writes = Decoder(self.serde, snapshot).writes(entry)
                self._note_answer(run, config, tuples[0], writes)
            if run.open_answer is not None:
                run.open_answer.on_read(namespace, entry.id, tuples[0].pending_writes or ())
            return tuples[0]

        return await thread.reading(read)

    def _note_answer(
        self, run: Run, config: RunnableConfig, found: CheckpointTuple, writes: Sequence[Write]
    ) -> None:
        """Watch the run's use of the answer that it has found, or withhold that answer from it."""
        answer = admission.stored_answer(writes)
        if answer is None or found.pending_writes is None:
            return
        is_open = admission.is_open(answer, writes)
        # A run that writes only at its end does not show which answers it has used.
        is_unwatched = is_open and writes_only_at_exit(config["configurable"])
        if is_unwatched or admission.is_outdated(answer, writes):
            del found.pending_writes[writes.index(answer)]
        elif is_open:
            run.open_answer = OpenAnswer(self.serde, answer.value)

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        """Yield the matching checkpoints thread by thread, each thread's newest first."""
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

        def on_read(thread: Thread, state: State, entry: CheckpointEntry) -> None:
            # A subgraph that is replayed continues a checkpoint that it has listed.
            if run := self._runs.of_invocation(thread, wanted):
                run.observe(state, entry)

        return Listing(self.serde, self._threads, query, limit, on_read)

    def get_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        """Return for each delta channel its last snapshot and the writes since."""
        return self._connection.run(self._delta_history(config, channels))

    async def aget_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        return await self._connection.arun(self._delta_history(config, channels))

    async def _delta_history(
        self, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        thread, namespace, checkpoint_id = self._address(config)

        async def read(state: State) -> Mapping[str, DeltaChannelHistory]:
            snapshot = thread.snapshot(state.head, namespace)
            entry = await history.select(snapshot, namespace, checkpoint_id)
            if entry is not None:
                return await history.delta_history(self.serde, snapshot, entry, channels)
            if isinstance(config["configurable"]["thread_id"], ThreadIdOfRun):
                # The caller has just read this checkpoint, and must not take its channels as empty.
                raise ThreadMovedOnError(thread.id, Refusal.PRUNED.value)
            return {channel: {"writes": []} for channel in channels}

        return await thread.reading(read)

    # ---- writing

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        """Store a checkpoint. Raises a ThreadConflictError if the run is refused."""
        with self._writing(config):
            return self._connection.run(self._put(config, checkpoint, metadata, new_versions))

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        with self._writing(config):
            work = self._put(config, checkpoint, metadata, new_versions)
            return await self._connection.arun(work)

    async def _put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        thread, namespace, parent = self._address(config)
        run = self._runs.for_writing(thread, config["configurable"])
        versions = checkpoint["channel_versions"]
        old_versions = {name: one for name, one in versions.items() if name not in new_versions}
        draft = serializing.checkpoint_entry(
            self.serde,
            namespace,
            parent,
            checkpoint,
            get_checkpoint_metadata(config, metadata),
            run.reusable(namespace, parent, old_versions),
        )
        run.offer_for_reuse(await run.add_checkpoint(draft), versions)
        return history.config_of(thread.id, namespace, checkpoint["id"])

    def put_writes(
        self,
        config: RunnableConfig,
        writes: Sequence[tuple[str, Any]],
        task_id: str,
        task_path: str = "",
    ) -> None:
        """Store all of a task's writes or none. Raises the same errors as `put`."""
        with self._writing(config, writes):
            self._connection.run(self._put_writes(config, writes, task_id, task_path))

    async def aput_writes(
        self,
        config: RunnableConfig,
        writes: Sequence[tuple[str, Any]],
        task_id: str,
        task_path: str = "",
    ) -> None:
        with self._writing(config, writes):
            await self._connection.arun(self._put_writes(config, writes, task_id, task_path))

    async def _put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, path: str
    ) -> None:
        thread, namespace, checkpoint_id = self._address(config)
        if checkpoint_id is None:
            raise BadRequestError("writes belong to a checkpoint; put checkpoint_id in the config")
        run = self._runs.for_writing(thread, config["configurable"])
        if run.open_answer is not None:
            task = namespace, checkpoint_id, task_id
            for answers in (value for channel, value in writes if channel == RESUME):
                if not run.open_answer.permits(task, answers):
                    run.refuse(Refusal.ANSWERED)
        if writes:
            entry = serializing.writes_entry(
                self.serde, namespace, checkpoint_id, writes, task_id, path
            )
            has_results = any(channel not in WRITES_IDX_MAP for channel, _ in writes)
            await run.add_writes(entry, may_end_step=has_results and task_id != NULL_TASK)

    def _writing(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]] = ()
    ) -> AbstractContextManager[None]:
        run = self._runs.of_invocation(self._address(config)[0], config["configurable"])
        interrupts = any(channel == INTERRUPT for channel, _ in writes)
        return nullcontext() if run is None else run.activity.writing(interrupts)

    # ---- deleting and copying

    def delete_thread(self, thread_id: str) -> None:
        """Delete a thread with all its keys. A run that is continuing it is refused."""
        self._connection.run(rewriting.delete(self._threads.named(thread_id)))

    async def adelete_thread(self, thread_id: str) -> None:
        await self._connection.arun(rewriting.delete(self._threads.named(thread_id)))

    def copy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        """Copy a thread with its history. Raises ThreadConflictError unless the target is empty."""
        self._connection.run(self._copy_thread(source_thread_id, target_thread_id))

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        await self._connection.arun(self._copy_thread(source_thread_id, target_thread_id))

    async def _copy_thread(self, source: str, target: str) -> None:
        await rewriting.copy(self._threads.named(source), self._threads.named(target))

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """Keep the latest checkpoint of each namespace ("keep_latest"), or nothing ("delete")."""
        self._connection.run(self._prune(thread_ids, strategy))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        await self._connection.arun(self._prune(thread_ids, strategy))

    async def _prune(self, thread_ids: Sequence[str], strategy: str) -> None:
        if strategy not in ("keep_latest", "delete"):
            raise BadRequestError(f"strategy must be 'keep_latest' or 'delete', not {strategy!r}")

        async def latest(_: Snapshot, entries: builtins.list[Entry]) -> builtins.list[Entry]:
            return garbage.latest_only(entries)

        for thread in map(self._threads.named, _ids("thread_ids", thread_ids)):
            if strategy == "delete":
                await rewriting.delete(thread)
            else:
                await rewriting.prune(thread, latest)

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
        while threads:
            for thread in threads:
                try:
                    await rewriting.prune(thread, others)
                except ThreadBusyError as error:  # the other threads need not wait for it
                    busy = error
            threads = await self._threads.after(threads[-1])
        if busy is not None:
            raise busy

    def _address(self, config: RunnableConfig) -> tuple[Thread, str, str | None]:
        """Return the thread, the namespace and the checkpoint id that a config names."""
        configurable = config.get("configurable", {})
        return (
            self._threads.named(configurable.get("thread_id")),
            configurable.get("checkpoint_ns") or ROOT,
            configurable.get("checkpoint_id") or None,
        )


def _ids(name: str, ids: Sequence[Any]) -> list[str]:
    if isinstance(ids, str | bytes):  # its characters would be taken for ids
        raise BadRequestError(f"{name} must be a list of ids; pass [{ids!r}]")
    return [str(one) for one in ids]


def _check_lifetime(ttl_s: Any) -> None:
    if not isinstance(ttl_s, int | float) or not 0 < ttl_s < math.inf:
        raise BadRequestError(f"ttl_s must be a positive number of seconds, not {ttl_s!r}")
