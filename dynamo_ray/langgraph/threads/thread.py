"""Stores one LangGraph thread in the cluster: atomic commits, expiry and garbage collection."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple, TypeVar

from dynamo_ray.errors import BadRequestError
from dynamo_ray.langgraph.connection import ExactConnection, new_backoff
from dynamo_ray.langgraph.errors import ThreadBusyError
from dynamo_ray.langgraph.layout import ThreadKeys, heads_prefix
from dynamo_ray.langgraph.threads import garbage, paging
from dynamo_ray.langgraph.threads.heads import PackedEntries, decode_head, encode_head
from dynamo_ray.langgraph.threads.records import BlobRef, Head
from dynamo_ray.langgraph.threads.snapshot import Snapshot, StaleSnapshotError
from dynamo_ray.process import runtime

T = TypeVar("T")

# Pages and large values must outlive the head, so they get an extra life. A commit renews them once
# half of that has passed, and the rest is a margin. Nodes take up to 13 more hours to erase them,
# and the sum must stay below a day (rule erased-values).
MOST_EXTRA_S = 8 * 3600.0
MARKER_SLACK_S = 600.0  # a key may report a little more time than its TTL
# A run that was paused may write pieces after its epoch has ended, so several later runs look.
WATCHED_EPOCHS = 4
LISTED_THREADS = 100

_keys_of = lru_cache(maxsize=256)(ThreadKeys)  # each call of the checkpointer needs them


class State(NamedTuple):
    """A LangGraph thread's main record, with its version for compare-and-set (0 if absent)."""

    head: Head
    version: int
    packed: PackedEntries = PackedEntries()

    @property
    def is_full(self) -> bool:
        """True if the thread's root record is so large that history must move to other keys."""
        return self.packed.size > paging.FLUSH_BYTES and bool(paging.divide(self.head)[1])


def extra_life_s(ttl_s: float) -> float:
    return min(ttl_s, MOST_EXTRA_S)


def random_name() -> str:
    return runtime.random_bytes(10).hex()


class Thread:
    """Reads and writes one LangGraph thread (conversation).

    The constructor's `ttl_s` sets the TTL of a new thread. An existing thread keeps its stored TTL.
    """

    def __init__(
        self, connection: ExactConnection, prefix: str, thread_id: str, ttl_s: float | None
    ) -> None:
        self.connection, self.id, self.ttl_s = connection, thread_id, ttl_s
        self.keys = _keys_of(prefix, thread_id)
        self._renewed = "", 0.0  # a value area, and until when its keys need no renewal

    def is_same(self, other: Thread) -> bool:
        return self.connection is other.connection and self.keys.head == other.keys.head

    def empty_head(self) -> Head:
        return Head(self.id, random_name(), random_name(), self.ttl_s)

    async def read(self) -> State:
        found = await self.connection.get(self.keys.head)
        if found.value is None:
            return State(self.empty_head(), found.version)
        head, packed = decode_head(found.value)
        return State(head, found.version, packed)

    def snapshot(self, head: Head, namespace: str | None = None) -> Snapshot:
        return Snapshot(self.connection, self.keys, head, namespace)

    async def reading(self, work: Callable[[State], Awaitable[T]]) -> T:
        """Run `work` on a LangGraph thread's state, retrying if a concurrent write interferes."""
        attempts = Attempts(self)
        while True:
            await attempts.next()
            with suppress(StaleSnapshotError):
                return await work(await self.read())

    async def commit(
        self,
        state: State,
        change: Callable[[Head], Head],
        values: Mapping[BlobRef, bytes] | None = None,
    ) -> State:
        """Apply `change` to a LangGraph thread's root record atomically; return the latest state.

        The large `values` are stored first. A failed compare-and-set raises no error, so callers
        must check whether the returned state includes their change.
        """
        flushed, items = paging.flush(state.head, self.keys) if state.is_full else (state.head, {})
        head = change(flushed)
        if head.page_area != flushed.page_area:
            items = {}
        for large, value in (values or {}).items():
            items |= self.keys.split(head.value_area, large, value)
        if head.value_area == flushed.value_area:
            await self._renew_data(state)
        if items:
            await self.store(items, head)
        packed = state.packed.updated(head.entries)
        encoded = encode_head(head, packed)
        version = await self.connection.put_if(self.keys.head, encoded, state.version, head.ttl_s)
        if version is not None:
            return State(head, version, packed)
        # The write may still have succeeded: a resent write can conflict with its first attempt.
        return await self.collect_garbage() if items else await self.read()

    async def store(self, items: Mapping[bytes, bytes], head: Head) -> None:
        """Write key-value `items` of a LangGraph thread, with a TTL that outlasts the thread."""
        await self.connection.put_many(items, head.ttl_s and head.ttl_s + extra_life_s(head.ttl_s))

    async def turn_holder(self) -> str:
        """Return the token of the current holder of the thread's lock, or "" if it is free."""
        return ((await self.connection.get(self.keys.turn)).value or b"").decode()

    async def collect_garbage(self) -> State:
        """Delete the LangGraph thread's unreferenced keys, and return its freshly read state."""
        listed = await self.connection.keys(self.keys.data)

        async def delete(state: State) -> State:
            head = state.head
            has_values = listed and head.has_large_values
            entries = await self.snapshot(head).all_entries() if has_values else []
            await self.connection.delete_many(
                garbage.unreferenced_keys(listed, head, entries, self.keys)
            )
            return state

        return await self.reading(delete)

    async def finish_removal(self) -> State:
        """Garbage-collect after a LangGraph thread was deleted, pruned or copied."""
        state = await self.collect_garbage()
        if await self.delete_if_vacant(state):
            return State(self.empty_head(), 0)
        if state.head.has_garbage and not state.head.staging_area:
            return await self.commit(state, lambda head: head._replace(has_garbage=False))
        return state

    async def delete_if_vacant(self, state: State) -> bool:
        """Delete this LangGraph conversation if it is empty and unused. Return True if deleted.

        Unused means that no run owns it, nobody holds its lease, and no prune or copy is under way.
        Call `collect_garbage` first, to remove the data of its deleted checkpoints.
        """
        head = state.head
        if not state.version or not head.is_empty or head.writer or head.staging_area:
            return False
        if head.turn and await self.turn_holder():
            return False
        return await self.connection.delete_if(self.keys.head, state.version)

    async def clean_up(self, state: State) -> State:
        """Delete the orphaned keys of interrupted writes, if the thread may have any."""
        if state.head.has_garbage:
            return await self.finish_removal()
        head = state.head
        if head.ended:
            first = self.keys.value(head.value_area, *head.ended[0])
            pieces = await self.connection.keys(self.keys.values(head.value_area), after=first)
            await self.connection.delete_many(garbage.abandoned_pieces(pieces, head))
        if len(head.ended) >= 2 * WATCHED_EPOCHS:
            return await self.commit(
                state, lambda head: head._replace(ended=head.ended[-WATCHED_EPOCHS:])
            )
        return state

    async def _renew_data(self, state: State) -> None:
        """Extend the TTLs of a LangGraph thread's data, so that none expires before the thread."""
        head = state.head
        if head.ttl_s is None or not (head.flush_count or head.has_large_values):
            return
        now = runtime.monotonic()
        if self._renewed[0] == head.value_area and now < self._renewed[1]:
            return
        marker = self.keys.renewal(head.value_area)
        left_s = (await self.connection.get(marker)).left_s
        extra_s = extra_life_s(head.ttl_s)
        # A marker of release 0.11 or earlier can outlast the extra life of the keys written now.
        if not left_s or left_s > MOST_EXTRA_S / 2 + MARKER_SLACK_S:
            listed = await self.connection.keys(self.keys.data)
            if (await self.connection.get(self.keys.head)).version != state.version:
                return  # the commit will fail, and the thread may have other areas by now
            # Other areas hold garbage, such as an expired thread that had the same id.
            own = [key for key in listed if key != marker and self.keys.area_of(key) in head.areas]
            await self.connection.renew_many(own, head.ttl_s + extra_s)
            left_s = extra_s / 2
            await self.connection.put_many({marker: b""}, left_s)
        self._renewed = head.value_area, now + left_s


class Threads:
    """Access to all LangGraph threads that are stored under one key prefix."""

    def __init__(self, connection: ExactConnection, prefix: str, ttl_s: float | None) -> None:
        self._connection, self._prefix, self._ttl_s = connection, prefix, ttl_s

    def named(self, thread_id: Any) -> Thread:
        if thread_id is None:
            raise BadRequestError("the thread is not named; pass a thread_id")
        if isinstance(thread_id, Mapping):
            raise BadRequestError("a thread id cannot be a dict; pass the config's thread_id")
        return Thread(self._connection, self._prefix, str(thread_id), self._ttl_s)

    async def after(self, last: Thread | None) -> list[Thread]:
        """List the next batch of LangGraph threads after `last`, in key order; [] at the end."""
        after = None if last is None else last.keys.head
        while keys := await self._connection.keys(
            heads_prefix(self._prefix), after, LISTED_THREADS
        ):
            found = await self._connection.get_many(keys, lambda _: paging.FLUSH_BYTES)
            heads = [decode_head(found[key].value or b"")[0] for key in keys if key in found]
            if heads:
                return [self.named(head.thread_id) for head in heads]
            after = keys[-1]
        return []


class Attempts:
    """The back-off for retrying conflicts on a LangGraph thread. Gives up with ThreadBusyError."""

    WITHOUT_PAUSE = 3

    def __init__(self, thread: Thread) -> None:
        self._thread_id = thread.id
        self._connection, self._backoff = thread.connection, new_backoff()
        self._count = 0

    async def next(self) -> None:
        self._count += 1
        if self._count > self.WITHOUT_PAUSE and not await self._connection.pause(self._backoff):
            raise ThreadBusyError(
                self._thread_id, "is being changed without a pause; try again when it is idle"
            )
