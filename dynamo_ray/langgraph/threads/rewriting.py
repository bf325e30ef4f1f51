"""Operations that replace a LangGraph thread's contents: deleting, pruning and copying.

Each takes effect with one atomic commit, which also flags the thread as having unused keys. If the
operation is interrupted before it has deleted those keys, the thread's next run deletes them.
"""

from collections.abc import Awaitable, Callable, Mapping

from dynamo_ray.errors import steps
from dynamo_ray.langgraph.admission import position_of
from dynamo_ray.langgraph.connection import CALL_BYTES
from dynamo_ray.langgraph.errors import ThreadConflictError
from dynamo_ray.langgraph.threads import paging
from dynamo_ray.langgraph.threads.records import Entry, Head, large_values, length_of
from dynamo_ray.langgraph.threads.snapshot import Snapshot, StaleSnapshotError
from dynamo_ray.langgraph.threads.thread import Attempts, State, Thread, random_name

# Takes a snapshot and all its entries; returns the entries to keep.
Selection = Callable[[Snapshot, list[Entry]], Awaitable[list[Entry]]]


async def delete(thread: Thread) -> None:
    """Delete a LangGraph thread. Graph runs that read it earlier can no longer write to it."""
    state, attempts = await thread.read(), Attempts(thread)
    area = state.head.value_area
    while state.version and state.head.value_area == area:
        await attempts.next()
        state = await thread.commit(state, lambda head: _emptied(thread, head))
    with steps.reported():
        if state.head.value_area != area:
            steps.note("emptied the thread", repr(thread.id))
        await thread.finish_removal()


async def prune(thread: Thread, select: Selection) -> None:
    """Rewrite a LangGraph thread, keeping only the log entries that `select` returns.

    A live run is not disturbed: if it commits meanwhile, the prune starts again.
    """
    rewrite = Rewrite(thread)

    async def attempt(state: State) -> None:
        snapshot = thread.snapshot(state.head)
        entries = await snapshot.all_entries()
        kept = await select(snapshot, entries)
        if kept == entries:
            return
        area = rewrite.new_area()
        blank = state.head if kept else _emptied(thread, state.head)
        head, pages = paging.rebuild(blank, area, kept, thread.keys)
        if pages:
            state = await rewrite.stage(state, head, pages)
        await rewrite.switch(state, head)

    await rewrite.perform(attempt)


async def copy(source: Thread, target: Thread) -> None:
    """Copy the LangGraph thread `source`, with its history, to the empty thread `target`."""
    rewrite = Rewrite(target)

    async def attempt(state: State) -> None:
        if state.head.value_area in rewrite.areas:  # an earlier attempt has succeeded after all
            return
        snapshot = source.snapshot((await source.read()).head)
        entries = await snapshot.all_entries()
        if not entries:
            return
        if not state.head.is_empty:
            raise ThreadConflictError(
                target.id, "already has checkpoints; copy to a new thread, or delete this one first"
            )
        area = rewrite.new_area()
        blank = Head(
            target.id,
            area,
            area,
            target.ttl_s,
            turn=state.head.turn,
            epoch=snapshot.head.epoch + 1,  # so that the large values can keep their names
            has_large_values=snapshot.head.has_large_values,
            entry_count=snapshot.head.entry_count,
            is_unordered=snapshot.head.is_unordered,
            has_split_values=snapshot.head.has_split_values,
        )
        head, pages = paging.rebuild(blank, area, entries, target.keys)
        state = await rewrite.stage(state, head, pages)
        values = sorted({one for entry in entries for one in large_values(entry)})
        for batch in paging.batches(values, length_of, CALL_BYTES):
            await snapshot.load(batch)
            pieces: dict[bytes, bytes] = {}
            for large in batch:
                pieces |= target.keys.split(area, large, snapshot.bytes_of(large))
            await target.store(pieces, head)
        await rewrite.switch(state, head)

    await rewrite.perform(attempt)


class Rewrite:
    """Replaces a LangGraph thread's history: writes a new copy, then switches to it atomically."""

    def __init__(self, thread: Thread) -> None:
        self._thread = thread
        self.areas: set[str] = set()

    def new_area(self) -> str:
        area = random_name()
        self.areas.add(area)
        return area

    async def perform(self, attempt: Callable[[State], Awaitable[None]]) -> None:
        """Call `attempt` to rewrite a LangGraph thread, retrying on conflicts; then clean up."""
        try:
            await self._thread.reading(attempt)
        except ThreadConflictError:
            await self._clean_up()
            raise
        with steps.reported():
            if self.areas:
                steps.note("rewrote the thread", repr(self._thread.id))
            await self._clean_up()

    async def stage(self, state: State, head: Head, pages: Mapping[bytes, bytes]) -> State:
        """Store a LangGraph thread's new history. Readers do not see it until `switch` is called.

        `pages` holds the keys and values to write, and `head` is the thread's future metadata.
        Garbage collection leaves the staged keys alone.
        """
        staged = await self._thread.commit(
            state, lambda old: old._replace(staging_area=head.page_area, has_garbage=True)
        )
        is_unchanged = position_of(staged.head) == position_of(state.head)
        if staged.head.staging_area != head.page_area or not is_unchanged:
            raise StaleSnapshotError
        await self._thread.store(pages, head)
        return staged

    async def switch(self, state: State, head: Head) -> None:
        """Atomically publish a LangGraph thread's new history by committing its metadata `head`.

        Raises StaleSnapshotError if the thread has changed since `state` was read.
        """
        switched = head._replace(staging_area="", has_garbage=True)
        if (await self._thread.commit(state, lambda _: switched)).head.page_area != head.page_area:
            raise StaleSnapshotError

    async def _clean_up(self) -> None:
        state = await self._thread.read()
        if state.head.staging_area in self.areas:
            await self._thread.commit(state, lambda head: head._replace(staging_area=""))
        await self._thread.finish_removal()


def _emptied(thread: Thread, head: Head) -> Head:
    return thread.empty_head()._replace(turn=head.turn, has_garbage=True)
