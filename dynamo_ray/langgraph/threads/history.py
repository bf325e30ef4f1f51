"""Reads a thread's stored checkpoints and channel histories, and returns LangGraph's types."""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import CheckpointTuple, DeltaChannelHistory
from langgraph.checkpoint.serde.base import SerializerProtocol

from dynamo_ray.langgraph import deserializing
from dynamo_ray.langgraph.threads.records import Body, CheckpointEntry, length_of
from dynamo_ray.langgraph.threads.serializing import Decoder
from dynamo_ray.langgraph.threads.snapshot import Snapshot, StaleSnapshotError
from dynamo_ray.langgraph.threads.thread import Attempts, State, Thread, Threads

BATCH_CHECKPOINTS, BATCH_BYTES = 200, 8_000_000  # how much a listing holds in memory at a time

OnRead = Callable[[State, CheckpointEntry], None]


class Query(NamedTuple):
    """The filters for listing LangGraph checkpoints. A filter of None matches everything."""

    thread_id: Any
    namespace: str | None
    checkpoint_id: str | None
    before: str | None
    metadata: dict[str, Any]


def config_of(thread_id: str, namespace: str, checkpoint_id: str) -> RunnableConfig:
    return {
        "configurable": {
            "thread_id": thread_id,
            "checkpoint_ns": namespace,
            "checkpoint_id": checkpoint_id,
        }
    }


async def select(
    snapshot: Snapshot, namespace: str, checkpoint_id: str | None
) -> CheckpointEntry | None:
    """Return the checkpoint with this id. If no id is given, return the latest checkpoint."""
    entry = await (snapshot.find(namespace, checkpoint_id) if checkpoint_id else snapshot.latest())
    return None if entry is None or entry.is_hidden else entry


async def load_tuples(
    serde: SerializerProtocol, snapshot: Snapshot, entries: Sequence[CheckpointEntry]
) -> list[CheckpointTuple]:
    await snapshot.fetch([entry.id for entry in entries])
    await snapshot.load(body for entry in entries for body in _bodies(snapshot, entry))
    decoder, thread_id = Decoder(serde, snapshot), snapshot.head.thread_id
    return [
        CheckpointTuple(
            config_of(thread_id, entry.namespace, entry.id),
            decoder.checkpoint(entry),
            decoder.metadata(entry),
            config_of(thread_id, entry.namespace, entry.parent) if entry.parent else None,
            [
                (w.task_id, w.channel, deserializing.load(serde, w.value))
                for w in decoder.writes(entry)
            ],
        )
        for entry in entries
    ]


@dataclass
class Listing:
    """The checkpoints that match a query, thread by thread, in batches."""

    _serde: SerializerProtocol
    _threads: Threads
    _query: Query
    _left: int  # of the limit
    _on_read: OnRead
    _listings: deque[ThreadListing] = field(default_factory=deque)
    _last: Thread | None = None

    async def next_batch(self) -> list[CheckpointTuple]:
        """Return the next batch of checkpoints, or an empty list at the end."""
        while self._left > 0 and (self._listings or await self._find_threads()):
            if batch := await self._listings[0].next_batch(min(self._left, BATCH_CHECKPOINTS)):
                self._left -= len(batch)
                return batch
            self._listings.popleft()
        return []

    async def _find_threads(self) -> bool:
        if self._query.thread_id is None:
            threads = await self._threads.after(self._last)
        else:
            threads = [] if self._last else [self._threads.named(self._query.thread_id)]
        for thread in threads:
            self._listings.append(ThreadListing(self._serde, thread, self._query, self._on_read))
            self._last = thread
        return bool(threads)


class ThreadListing:
    """The checkpoints of one thread that match a query, newest first, in batches."""

    def __init__(
        self, serde: SerializerProtocol, thread: Thread, query: Query, on_read: OnRead
    ) -> None:
        self._on_read = on_read
        self._serde, self._thread, self._query = serde, thread, query
        self._opened: tuple[State, Snapshot] | None = None
        self._matches: deque[CheckpointEntry] = deque()
        self._below: CheckpointEntry | None = None  # the listing continues with older ones
        self._before_id = query.before

    async def next_batch(self, most: int) -> list[CheckpointTuple]:
        """Return up to `most` further checkpoints, or an empty list at the end."""
        attempts = Attempts(self._thread)
        while True:
            await attempts.next()
            try:
                return await self._read_batch(*(self._opened or await self._open()), most)
            except StaleSnapshotError:
                self._opened = None
                self._matches.clear()

    async def _open(self) -> tuple[State, Snapshot]:
        namespace, before = self._query.namespace, self._query.before
        state = await self._thread.read()
        snapshot = self._thread.snapshot(state.head, namespace)
        # Ids follow the writers' clocks, so the history's order is used wherever the id is in it.
        if before and namespace is not None and (bound := await snapshot.find(namespace, before)):
            self._below, self._before_id = self._below or bound, None
        self._opened = state, snapshot
        return self._opened

    async def _read_batch(
        self, state: State, snapshot: Snapshot, most: int
    ) -> list[CheckpointTuple]:
        wanted = most
        while not self._matches and (candidates := await snapshot.older(wanted)):
            self._matches.extend(await self._matching(snapshot, candidates))
            wanted = min(4 * wanted, BATCH_CHECKPOINTS)
        await snapshot.fetch([entry.id for entry in self._matches][:most])
        batch: list[CheckpointEntry] = []
        values: set[Body] = set()
        size = 0
        while self._matches and len(batch) < most and size < BATCH_BYTES:
            batch.append(self._matches.popleft())
            large = {one for one in _bodies(snapshot, batch[-1]) if not isinstance(one, bytes)}
            size += sum(map(length_of, large - values))
            values |= large
        tuples = await load_tuples(self._serde, snapshot, batch)
        for entry in batch:
            self._on_read(state, entry)
            self._below = entry
        return tuples

    async def _matching(
        self, snapshot: Snapshot, candidates: list[CheckpointEntry]
    ) -> list[CheckpointEntry]:
        matches = [
            entry
            for entry in candidates
            if (self._below is None or snapshot.is_before(entry, self._below))
            and self._query.checkpoint_id in (None, entry.id)
            and (self._before_id is None or entry.id < self._before_id)
        ]
        if not self._query.metadata:
            return matches
        await snapshot.load(entry.metadata for entry in matches)
        decoder, wanted = Decoder(self._serde, snapshot), self._query.metadata.items()
        return [
            entry
            for entry, metadata in zip(matches, map(decoder.metadata, matches), strict=True)
            if all(metadata.get(name) == value for name, value in wanted)
        ]


async def delta_history(
    serde: SerializerProtocol, snapshot: Snapshot, child: CheckpointEntry, channels: Sequence[str]
) -> dict[str, DeltaChannelHistory]:
    """Return each channel's last full value before checkpoint `child`, and the writes after it."""
    histories: dict[str, DeltaChannelHistory] = {channel: {"writes": []} for channel in channels}
    decoder, remaining = Decoder(serde, snapshot), set(channels)
    while remaining and child.parent is not None:
        parent = await snapshot.find(child.namespace, child.parent, reads_ahead=True)
        if parent is None:
            if remaining.intersection(child.replays):
                await snapshot.report_missing("a checkpoint")
            break
        seeds = {name: body for name, body in parent.channels.items() if name in remaining}
        writes = snapshot.writes_of(parent)
        await snapshot.load([parent.body, *seeds.values(), *(entry.body for entry in writes)])
        for write in reversed(decoder.writes(parent)):
            if write.channel in remaining:
                value = deserializing.load(serde, write.value)
                histories[write.channel]["writes"].append((write.task_id, write.channel, value))
        small = decoder.small_channels(parent)
        for name in remaining & seeds.keys():
            histories[name]["seed"] = decoder.value(seeds[name])
        for name in remaining & small.keys():
            histories[name]["seed"] = deserializing.load(serde, small[name])
        remaining -= {*seeds, *small}
        child = parent
    for history in histories.values():
        history["writes"].reverse()
    return histories


def _bodies(snapshot: Snapshot, entry: CheckpointEntry) -> list[Body]:
    writes = [one.body for one in snapshot.writes_of(entry)]
    return [entry.metadata, entry.body, *entry.channels.values(), *writes]
