"""Commits the checkpoints and task writes of one graph run to a LangGraph thread, in batches."""

import asyncio
import copy
import os
import threading
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, cast
from weakref import WeakValueDictionary, ref

from dynamo_ray.errors import DynamoError
from dynamo_ray.langgraph import admission, heartbeat
from dynamo_ray.langgraph.activity import Activity, id_for_now
from dynamo_ray.langgraph.admission import NULL_TASK, Position, Refusal, position_of
from dynamo_ray.langgraph.answers import OpenAnswer
from dynamo_ray.langgraph.chains import Chain
from dynamo_ray.langgraph.errors import ThreadMovedOnError
from dynamo_ray.langgraph.threads import ordering, paging, splitting
from dynamo_ray.langgraph.threads.ordering import Name
from dynamo_ray.langgraph.threads.records import (
    ROOT,
    CheckpointEntry,
    Entry,
    Head,
    WritesEntry,
    large_values,
)
from dynamo_ray.langgraph.threads.serializing import Channels, Typed
from dynamo_ray.langgraph.threads.snapshot import StaleSnapshotError
from dynamo_ray.langgraph.threads.thread import Attempts, State, Thread, random_name
from dynamo_ray.langgraph.threads.transcripts import Transcripts
from dynamo_ray.langgraph.turn import Turn, busy

# The checkpoint that ends a step follows the step's last writes at once. They wait this long for
# it, so that one commit stores both.
LINGER_S = 0.002

Reusable = tuple[str, Mapping[str, Any], Channels]  # a checkpoint's id, versions and values
_NOTHING_REUSABLE: Reusable = "", {}, Channels({}, {})

_IMPORTED = id_for_now()  # tells apart processes with the same pid
_graph_runs: WeakValueDictionary[str, GraphRun] = WeakValueDictionary()
_last_begun: ContextVar[str] = ContextVar("dynamo_ray_run", default="")


@dataclass
class Waiting:
    """A checkpoint or a task's writes, queued to be committed."""

    entry: Entry  # a draft at first; after the commit, the entry as it was stored
    is_direct: bool = False  # it comes from the program itself, and not from LangGraph
    may_be_stored: bool = False  # it is a checkpoint that the program may have put before
    is_done: bool = False
    wake: Callable[[], object] | None = None  # ends its caller's wait for the step's checkpoint


class GraphRun:
    """Commits the writes of one run, usually an invocation of a graph and its subgraphs.

    Python threads and asyncio tasks may share a run. Once a commit has failed, all later ones fail.
    """

    def __init__(self, thread: Thread, turn: Turn | None) -> None:
        self.thread, self._turn = thread, turn
        self.open_answer: OpenAnswer | None = None
        self.is_answering = False  # it works on an answer, and has stored no checkpoint since
        # Identifies the call of `update_state` that has begun it, until that puts its checkpoint.
        self.update: object | None = None
        self.activity, self.transcripts = Activity.of(thread), Transcripts()
        self._id = _process_name() + random_name()
        self._began = id_for_now()
        self._made_after = self._began  # a checkpoint with an earlier id comes from elsewhere
        self._graph: Chain | None = None
        self._driver: Callable[[], object] = lambda: None  # the task or thread that began it
        self._predecessor = ""  # the run that its caller began before it
        self._rival = ""  # the run that could write when this one read the thread
        self._yields_to_rival = False
        self._stop_heartbeat: Callable[[], object] | None = None
        self._state: State | None = None
        self._seen: Position | None = None
        self._has_acquired = self._has_cleaned_up = False
        self._has_delta_channels = False
        self._failure: DynamoError | None = None
        self._reusable: dict[str, Reusable] = {}  # the latest checkpoint of each namespace
        self._last_reads: list[tuple[str, str | None]] = []  # None if the namespace was empty
        self._old_reads: set[Name] = set()  # checkpoints that had a successor when they were read
        self._is_overtaken = False
        self._parent_of_read: tuple[str, str | None] | None = None
        self._committing = thread.connection.new_lock()
        self._mutex = threading.Lock()  # for the following, never held during a request
        self._queue: deque[Waiting] = deque()
        self._early: dict[Name, list[WritesEntry]] = {}
        # The page area in which each checkpoint was last known to exist; None until it is stored.
        self._known: dict[Name, str | None] = {}

    def begin(self, graph: Chain) -> GraphRun:
        """Record in this process that the run has started, and return self."""
        self._graph = graph
        self._driver = ref(_current_driver())
        self.activity.begin_run(self._id, graph)
        _graph_runs[self._id], self._predecessor = self, _last_begun.get()
        _last_begun.set(self._id)
        return self

    def follow(self, previous: GraphRun) -> None:
        """Treat the last checkpoint that the `previous` run read as if this run had read it too."""
        # `update_state` may read twice before it writes, and create its checkpoint in between.
        if self.update is not None and self.update is previous.update:
            self._made_after = previous._made_after
        for namespace, checkpoint_id in previous._last_reads[-1:]:
            if checkpoint_id is not None:
                self._last_reads.append((namespace, checkpoint_id))
                self._known[namespace, checkpoint_id] = previous._known[namespace, checkpoint_id]

    @property
    def is_followed(self) -> bool:
        """Whether this process has started a newer graph run on the same LangGraph thread."""
        return self.activity.latest_run != self._id

    @property
    def is_working(self) -> bool:
        """Whether this run's graph is still running, and none of its writes has failed."""
        return self._graph is not None and self._graph.is_running and self._failure is None

    def knows_to_be_over(self, run_id: str) -> bool:
        """Return whether another graph run, `run_id`, is known to be finished or abandoned."""
        if not _is_local(run_id):
            return not run_id  # a turn has ended it
        other = _graph_runs.get(run_id)
        driver = other._driver() if other and other.is_working else None
        if isinstance(driver, threading.Thread) and not driver.is_alive():
            return True
        is_done = isinstance(driver, asyncio.Task) and driver.done()
        return is_done or driver in (None, self._driver()) or run_id == self._predecessor

    def has_seen(self, namespace: str, checkpoint_id: str | None) -> bool:
        """Return whether this graph run has read or written the given checkpoint.

        If `checkpoint_id` is None, return whether the run read the namespace and found it empty.
        """
        name = namespace, checkpoint_id
        return name in self._known or name in self._last_reads

    def has_made(
        self, namespace: str, checkpoint_id: str, parent: str | None, is_from_graph: bool
    ) -> bool:
        """Return whether the checkpoint being saved is a new one that this graph run produced.

        Returns False if the caller is saving an existing checkpoint again, or copying one from
        elsewhere, such as another checkpointer.
        """
        if (namespace, checkpoint_id) in self._known:
            return False
        is_child = parent is not None and (namespace, parent) in self._last_reads
        is_copy = (namespace, parent) == self._parent_of_read  # as `update_state` can make
        is_related = is_from_graph or is_child or is_copy
        return is_related and self._made_after < checkpoint_id < id_for_now()

    def observe(self, state: State, namespace: str, checkpoint: CheckpointEntry | None) -> None:
        """Record a read. The run's first read is the baseline for detecting other writers."""
        checkpoint_id = None if checkpoint is None else checkpoint.id
        with self._mutex:
            if self._state is None:
                self._state, self._seen = state, position_of(state.head)
                self._rival = state.head.writer
            self._last_reads = [*self._last_reads[-1:], (namespace, checkpoint_id)]
            if checkpoint is not None:
                self._known[namespace, checkpoint.id] = state.head.page_area
                self._parent_of_read = namespace, checkpoint.parent
                if self._graph is None and admission.is_superseded(state.head, checkpoint):
                    self._old_reads.add((namespace, checkpoint.id))

    def offer_for_reuse(
        self, entry: CheckpointEntry, versions: Mapping[str, Any], small: Mapping[str, Typed]
    ) -> None:
        """Cache a checkpoint's serialized values, to avoid serializing unchanged values again."""
        self._reusable[entry.namespace] = entry.id, dict(versions), Channels(small, entry.channels)

    def reusable(self, namespace: str, parent: str | None, versions: Mapping[str, Any]) -> Channels:
        """Return the serialized channel values that have not changed since checkpoint `parent`.

        Other checkpoints are not used: on another branch, the same version may have another value.
        """
        checkpoint_id, old, channels = self._reusable.get(namespace, _NOTHING_REUSABLE)
        same = {name for name, version in versions.items() if version == old.get(name)}
        return channels.only(same if checkpoint_id == parent else ())

    def share_lists(self, draft: CheckpointEntry, lists: list[str]) -> CheckpointEntry:
        """Shrink the checkpoint `draft` by referring to list items that its parent already stores.

        Do not call this again when retrying a commit. Every attempt must write the same bytes,
        because a write from an earlier attempt may arrive late.
        """
        checkpoint_id, _, parent = self._reusable.get(draft.namespace, _NOTHING_REUSABLE)
        if checkpoint_id != draft.parent or not parent.large:
            return draft
        writes_page = self._state is not None and self._state.is_full
        channels = splitting.split_lists(draft.channels, lists, parent.large, writes_page)
        return draft._replace(channels=channels)

    async def check_turn(self, head: Head) -> None:
        """Raise an error if this run lost the conversation's lock, or another caller holds it.

        The lock is optional. Users take it with `saver.turn(thread_id)` to keep other writers out.
        """
        if self._turn is not None:
            self._turn.check()
            # A head that has expired or was replaced has no token, but the lease still counts.
            if (
                head.turn != self._turn.token
                and await self.thread.turn_holder() != self._turn.token
            ):
                raise self._turn.lost()
        elif head.turn or (head.is_empty and self.thread.ttl_s):
            if await self.thread.turn_holder():
                raise busy(self.thread)

    def refuse(self, reason: Refusal) -> None:
        """Record a conflict, so that this graph run's later writes raise ThreadMovedOnError.

        `Refusal.ANSWERED` (another run already resumed the graph) applies only if that run is still
        alive. For a run in another process this is not known yet, so the first write checks its
        heartbeat.
        """
        with self._mutex:
            if reason is Refusal.ANSWERED and not _is_local(self._rival):
                self._yields_to_rival = True
            else:
                self._failure = ThreadMovedOnError(self.thread.id, reason.value)

    async def add_checkpoint(
        self, entry: CheckpointEntry, is_from_graph: bool, is_direct: bool
    ) -> CheckpointEntry:
        """Commit a checkpoint, and return its stored form, where references replace large values.

        `is_direct` means that user code, not LangGraph, made the call. Such a call may succeed
        even if another run has since written to the conversation.
        """
        may_be_stored = not is_from_graph and self.update is None
        # The update has put its checkpoint, so any further one comes from the program.
        self.update, self._made_after = None, self._began
        name, waiting = (entry.namespace, entry.id), Waiting(entry, is_direct, may_be_stored)
        with self._mutex:
            # One that is put again may be its own parent, whose removal must still be noticed.
            self._known.setdefault(name, None)
            self._has_delta_channels |= bool(entry.replays)
            last = self._enqueue(waiting, *map(Waiting, self._early.pop(name, ())))
        await self._commit_through(last)
        return cast(CheckpointEntry, waiting.entry)

    async def add_writes(
        self, entry: WritesEntry, is_from_graph: bool, is_direct: bool, may_end_step: bool
    ) -> None:
        """Commit a task's writes, or buffer them until LangGraph puts their checkpoint.

        LangGraph may put writes before the checkpoint that they belong to. Storing them at once
        would leave them orphaned if that checkpoint never arrived.
        """
        name = entry.namespace, entry.id
        with self._mutex:
            is_ahead = is_from_graph and entry.id > self._began and name not in self._known
            if is_ahead and self._failure is None:
                self._early.setdefault(name, []).append(entry)
                return
            last = self._enqueue(Waiting(entry, is_direct))
        # With delta channels, LangGraph holds the checkpoint back until the writes are stored.
        if is_from_graph and may_end_step and not self._has_delta_channels:
            async with self._committing:  # the next checkpoint comes only after the previous one
                if last.is_done:
                    return
                sleep, last.wake = self.thread.connection.new_timer(LINGER_S)
            await sleep()
        if not last.is_done:
            await self._commit_through(last)

    def _enqueue(self, *waiting: Waiting) -> Waiting:
        if self._failure is not None:
            raise copy.copy(self._failure)
        self._queue.extend(waiting)
        return waiting[-1]

    async def _commit_through(self, last: Waiting) -> None:
        async with self._committing:
            while not last.is_done:
                if self._failure is not None:
                    raise copy.copy(self._failure)
                try:
                    await self._commit_queue()
                except BaseException as error:
                    self._fail(error)
                    raise

    def _fail(self, error: BaseException) -> None:
        # Keep a copy without the traceback, whose frames would keep the whole graph alive.
        if isinstance(error, DynamoError):
            self._failure = copy.copy(error)
        else:
            self._failure = DynamoError("an earlier write of this run failed; run the graph again")
        with self._mutex:
            self._queue.clear()
            self._early.clear()

    async def _commit_queue(self) -> None:
        """Commit as many of the run's queued checkpoints and writes as fit in one commit."""
        if self._state is None:
            self._state = await self.thread.read()
        if self._yields_to_rival and not self._has_acquired:
            if await heartbeat.is_alive(self.thread, self._rival):
                raise ThreadMovedOnError(self.thread.id, Refusal.ANSWERED.value)
        with self._mutex:
            queued = list(self._queue)
        is_direct = self._graph is None and all(one.is_direct for one in queued)
        state, attempts = self._state, Attempts(self.thread)
        stored: list[Entry] = []
        while not stored:
            await attempts.next()
            try:
                drafts = [await self._draft_of(one, state.head) for one in queued]
                await self._admit(state.head, drafts, is_direct)
                state, stored = await self._attempt(state, drafts)
            except StaleSnapshotError:
                state = await self.thread.read()
        with self._mutex:
            for entry in stored:
                waiting = self._queue.popleft()
                waiting.entry, waiting.is_done = entry, True
                if waiting.wake is not None:
                    waiting.wake()
        self._state = state
        self._update_heartbeat(stored)
        if not self._has_cleaned_up:
            self._has_cleaned_up = True
            with suppress(DynamoError):  # the entries are stored, and the next run tries again
                self._state = await self.thread.clean_up(state)

    async def _draft_of(self, waiting: Waiting, head: Head) -> Entry:
        """Return the queued entry, with `is_unordered` set if it overwrites a stored checkpoint.

        `has_made` goes by ids, and the id of an old checkpoint from a fast clock can look new.
        """
        draft = waiting.entry
        if waiting.may_be_stored and isinstance(draft, CheckpointEntry) and not draft.is_unordered:
            snapshot = self.thread.snapshot(head, draft.namespace)
            if await snapshot.find(draft.namespace, draft.id):
                return draft._replace(is_unordered=True)
        return draft

    def _update_heartbeat(self, stored: list[Entry]) -> None:
        """Start or stop the heartbeat that tells other processes that this graph run is alive.

        The heartbeat keeps them from resuming the same paused graph with different input. It starts
        when a resumed run first saves progress, and stops at the next top-level checkpoint.
        """
        if any(isinstance(one, CheckpointEntry) and one.namespace == ROOT for one in stored):
            self.is_answering = False
            if self._stop_heartbeat is not None:
                self._stop_heartbeat()
        elif self.is_answering and self._stop_heartbeat is None:
            if any(isinstance(one, CheckpointEntry) or one.task_id != NULL_TASK for one in stored):
                run = ref(self)
                self._stop_heartbeat = heartbeat.start(
                    self.thread, self._id, lambda: (one := run()) is not None and one.is_working
                )

    async def _attempt(self, state: State, drafts: list[Entry]) -> tuple[State, list[Entry]]:
        """Try once to append the pending entries `drafts` to a conversation's checkpoint log.

        Returns the conversation's new state and the entries stored, which may be only the first
        few. If none was stored, the caller must try again.
        """
        appended = paging.append(self._acquired(state.head), await self._placed(state.head, drafts))
        if appended.values and not (state.head.writer == self._id and state.head.has_large_values):
            # The head must say that this run may leave pieces behind before it writes any.
            state = await self.thread.commit(
                state, lambda head: self._acquired(head)._replace(has_large_values=True)
            )
            self._note_acquired(state.head)
            return state, []

        def change(head: Head) -> Head:
            grown = appended.head
            if head is state.head:  # no entry has moved to a page
                return grown
            return self._acquired(head)._replace(
                entries=(*head.entries, *appended.entries),
                entry_count=grown.entry_count,
                value_count=grown.value_count,
                is_unordered=grown.is_unordered,
                has_split_values=grown.has_split_values,
            )

        state = await self.thread.commit(state, change, appended.values)
        self._note_acquired(state.head)
        if state.head.writer != self._id or state.head.entry_count != appended.head.entry_count:
            return state, []
        with self._mutex:
            for entry in appended.entries:
                if isinstance(entry, CheckpointEntry):
                    self._known[entry.namespace, entry.id] = appended.head.page_area
        return state, appended.entries

    async def _placed(self, head: Head, drafts: list[Entry]) -> list[Entry]:
        """Return `drafts`, with `drafts[0].is_unordered` cleared if it is the newest checkpoint.

        `drafts` are log entries that await commit. `is_unordered` marks a checkpoint that may be
        out of chronological order, such as an imported one. The input list is not modified.
        """
        first = drafts[0]
        # Imported and overwritten checkpoints start as unordered, since they may belong earlier.
        if head.is_unordered or not isinstance(first, CheckpointEntry) or not first.is_unordered:
            return drafts
        snapshot = self.thread.snapshot(head, first.namespace)
        latest = await snapshot.latest()
        ids = filter(None, (first.id, first.parent))
        stored = [one for one in ids if await snapshot.find(first.namespace, one)]
        is_next = ordering.is_next(first, latest, stored)
        return [first._replace(is_unordered=not is_next), *drafts[1:]]

    def _acquired(self, head: Head) -> Head:
        if head.writer == self._id:
            return head
        token = "" if self._turn is None else self._turn.token
        return admission.acquire(head, self._id, token, self.thread.ttl_s)

    def _note_acquired(self, head: Head) -> None:
        if head.writer == self._id and self._seen is not None:
            self._has_acquired, self._seen = True, position_of(head)

    async def _admit(self, head: Head, drafts: list[Entry], is_direct: bool) -> None:
        await self.check_turn(head)
        reason = admission.refusal(head, self._id, self._seen, self._has_acquired)
        if reason is Refusal.CONTINUED or (reason is None and self._is_overtaken):
            self._is_overtaken = True
            is_safe = is_direct and await self._need_no_latest_state(head, drafts)
            reason = None if is_safe else Refusal.CONTINUED
        if reason is None and not await self._parents_exist(head, drafts):
            reason = Refusal.PRUNED
        if reason is Refusal.CONTINUED and self._has_acquired and _is_local(head.writer):
            reason = Refusal.BESIDE
        if reason is not None:
            raise ThreadMovedOnError(self.thread.id, reason.value)

    async def _need_no_latest_state(self, head: Head, drafts: list[Entry]) -> bool:
        """Return whether `drafts` can be committed even if this run's view of the thread is stale.

        Each draft must be one of these:
        - the output of a LangGraph task;
        - a deliberate fork from an older checkpoint;
        - an update of an existing checkpoint that no other run has changed meanwhile.
        """
        for entry in drafts:
            if isinstance(entry, CheckpointEntry):
                snapshot = self.thread.snapshot(head, entry.namespace)
                stored = await snapshot.find(entry.namespace, entry.id)
                if stored is None and (entry.namespace, entry.parent) not in self._old_reads:
                    return False
                if stored and self._seen and stored.number > self._seen.entry_count:
                    return False
        return True

    async def _parents_exist(self, head: Head, drafts: list[Entry]) -> bool:
        """Return whether the parents of the unsaved checkpoints in `drafts` survived any pruning.

        A checkpoint needs its parent intact, because it may refer to the parent's large values, or
        store only the changes since the parent (LangGraph's `DeltaChannel`).
        """
        for entry in drafts:
            if not isinstance(entry, CheckpointEntry) or entry.parent is None:
                continue
            name = entry.namespace, entry.parent
            if self._known.get(name) not in (None, head.page_area):
                parent = await self.thread.snapshot(head, entry.namespace).find(*name)
                if parent is None or parent.is_hidden:
                    return False
                if not {*large_values(entry)} <= {*large_values(parent)}:  # it was overwritten
                    return False
        return True


def _process_name() -> str:
    return f"{_IMPORTED}{os.getpid():x}-"


def _is_local(run_id: str) -> bool:
    return run_id.startswith(_process_name())


def _current_driver() -> object:
    task = asyncio.current_task() if asyncio._get_running_loop() else None
    return task or threading.current_thread()
