"""Optimistic concurrency control for LangGraph threads: decides which graph run may write.

A run *acquires* a thread with its first commit, which fails if the thread changed since it was
read. That increments the thread's *epoch*, and the run may commit until the epoch changes again.
"""

from collections.abc import Iterable, Sequence
from enum import Enum
from typing import NamedTuple

from dynamo_ray.langgraph.threads.records import CheckpointEntry, Head, WritesEntry

# LangGraph's names for a caller's input, and for its special channels.
NULL_TASK = "00000000-0000-0000-0000-000000000000"
RESUME, INTERRUPT, ERROR = "__resume__", "__interrupt__", "__error__"
PUSH = "__pregel_push"


class Refusal(Enum):
    """The reasons to reject a graph run's write. Each value is text for the error message."""

    CONTINUED = (
        "was continued by another run, so this run is refused;"
        " read the thread's state, and run again if that is still needed"
    )
    BESIDE = (
        "was continued by another run of this process, so this run is refused; run again if that is"
        " still needed, or if a node started the other in a thread, use contextvars.copy_context"
    )
    DELETED = "was deleted or has expired, so this run is refused; start the thread again"
    PRUNED = (
        "no longer has the checkpoint that this run continues, so the run is refused;"
        " run again from the latest checkpoint"
    )
    ANSWERED = (
        "already has another answer to its interrupt, with steps of a run that is still alive, so"
        " this answer is refused; answer within saver.turn(thread_id) to end that run"
    )
    MIXED = (
        "already has another answer to its interrupt, which the next interrupt would get, so this"
        " answer is refused; replace it by answering with Command(resume=value), without an id"
    )
    OUTLIVED = (
        "was in use by a node that started this graph and has ended, so this graph is refused;"
        " wait for it within the node, or give it a thread of its own"
    )


class Position(NamedTuple):
    """The version of a LangGraph thread, which is compared to detect another run's writes."""

    # Pruning changes none of these.
    value_area: str
    epoch: int
    entry_count: int
    is_empty: bool


class Write(NamedTuple):
    """A pending write of a task, with its value still serialized."""

    task_path: str
    task_id: str
    slot: int  # the position among the task's writes; negative for LangGraph's special channels
    channel: str
    value: tuple[str, bytes]
    epoch: int


def position_of(head: Head) -> Position:
    return Position(head.value_area, head.epoch, head.entry_count, head.is_empty)


def refusal(head: Head, run_id: str, seen: Position | None, has_acquired: bool) -> Refusal | None:
    """Return why the graph run `run_id` may not write to a LangGraph thread, or None if it may.

    A run is refused if the thread was deleted or changed by another run since version `seen`, the
    last that this run saw. `head` is the thread's current metadata. `has_acquired` is True if this
    run has ever held the exclusive right to write, which a run takes with its first write.
    """
    # A run that never read the thread (`seen` is None) may always write.
    if head.writer == run_id or seen is None:
        return None
    if not has_acquired and (seen == position_of(head) or (seen.is_empty and head.is_empty)):
        return None
    has_existed = has_acquired or not seen.is_empty
    is_gone = has_existed and head.value_area != seen.value_area
    return Refusal.DELETED if is_gone else Refusal.CONTINUED


def is_superseded(head: Head, checkpoint: CheckpointEntry) -> bool:
    """Return whether the thread metadata `head` lists a newer checkpoint in the same namespace."""
    return any(
        isinstance(one, CheckpointEntry)
        and (one.namespace, one.is_unordered) == (checkpoint.namespace, False)
        and one.number > checkpoint.number
        for one in head.entries
    )


def acquire(head: Head, run_id: str, turn: str, ttl_s: float | None) -> Head:
    """Return a LangGraph thread's metadata (`head`), updated so that only `run_id` may write.

    This also cancels any pruning or copying of the thread that is in progress.
    """
    return end_epoch(head)._replace(
        writer=run_id, turn=turn, staging_area="", ttl_s=ttl_s if head.is_empty else head.ttl_s
    )


def end_epoch(head: Head) -> Head:
    """Return the thread metadata `head` with a new epoch, which fences off all current runs."""
    ended = head.ended
    if head.writer and head.has_large_values:
        ended = (*ended, (head.epoch, head.value_count))
    return head._replace(epoch=head.epoch + 1, writer="", value_count=0, ended=ended)


def effective_writes(writes: Iterable[Write]) -> list[Write]:
    """Return a checkpoint's pending writes, deduplicated, in the order LangGraph applies them.

    `writes` are oldest first. Duplicates share a task id and index. The oldest duplicate wins,
    except in LangGraph's special channels (such as errors and interrupts), where the newest wins.
    """
    slots: dict[tuple[str, int], Write] = {}
    for write in writes:
        if write.slot < 0 or (write.task_id, write.slot) not in slots:
            slots[write.task_id, write.slot] = write
    return sorted(slots.values(), key=lambda write: (write.task_path, write.task_id, write.slot))


def stored_answer(writes: Iterable[Write]) -> Write | None:
    """Return the pending write that holds the caller's `Command(resume=...)` value, or None."""
    return next((one for one in writes if one.channel == RESUME and one.task_id == NULL_TASK), None)


def is_open(answer: Write, writes: Sequence[Write]) -> bool:
    """Return whether the graph invocation that resumed a LangGraph interrupt may still be running.

    `answer` is the write that stored its `Command(resume=...)` value. The invocation has ended if
    `writes` include an interrupt or error from it or from a later invocation.
    """
    # Writes may be stored out of order, so compare their run numbers (epochs).
    # A run that has stopped at a subgraph's breakpoint stores nothing, so it counts as working.
    return 0 < last_stop(writes) < answer.epoch


def has_work_since_answer(head: Head, entries: Sequence[WritesEntry], asked: int) -> bool:
    """Return whether an interrupted LangGraph graph has saved any progress since it was resumed.

    `head` is the thread's metadata, `entries` are the writes of its latest checkpoint, and `asked`
    is the sequence number of the run that was interrupted.
    """
    inputs = [one.number for one in entries if one.task_id == NULL_TASK and one.epoch > asked]
    return bool(inputs) and head.entry_count - min(inputs) >= len(inputs)


def last_stop(writes: Iterable[Write]) -> int:
    """Return the sequence number of the last graph run that was interrupted or failed, or 0."""
    return max((one.epoch for one in writes if one.channel in (INTERRUPT, ERROR)), default=0)


def is_outdated(answer: Write, writes: Sequence[Write]) -> bool:
    """Return whether the stored `Command(resume=...)` value `answer` is stale.

    It is stale if `writes` show that a later run of the graph was interrupted again.
    """
    return any(write.channel == INTERRUPT and write.epoch > answer.epoch for write in writes)
