"""Finding the run to which a call of the checkpointer belongs.

LangGraph's interface has no notion of a run, so it is derived from the call:

- During an invocation, the config holds LangGraph's `Runtime`. Its `stream_writer` lives as long as
  the invocation, and its `control` is one object for the graph and all its subgraphs.
- Whatever a node does with its own thread is part of its run. LangChain keeps the config of the
  node in a context variable.
- `update_state` and direct callers read and then write in one context, which remembers the read
  until something else in it uses the thread.
- Any other call is a run by itself.

Nothing tells that a run has ended, so no decision may depend on being told.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from importlib import metadata
from typing import Any, NamedTuple
from weakref import ReferenceType, WeakKeyDictionary, WeakValueDictionary, ref

from langchain_core.runnables.config import var_child_runnable_config

from dynamo_ray.errors import BadRequestError
from dynamo_ray.langgraph.admission import Refusal
from dynamo_ray.langgraph.errors import ThreadMovedOnError
from dynamo_ray.langgraph.records import ROOT
from dynamo_ray.langgraph.run import Run
from dynamo_ray.langgraph.thread import Thread
from dynamo_ray.langgraph.turn import current_turn

RUNTIME, TASK_ID, DURABILITY = "__pregel_runtime", "__pregel_task_id", "__pregel_durability"
OLDEST_LANGGRAPH = "1.2.0"  # the first whose Runtime has a control
REMEMBERED_READS = 8  # of different threads, in one context

Configurable = Mapping[str, Any]


@dataclass(eq=False)
class Invocation:
    """A call of a graph, with its subgraphs, on one thread."""

    run: Run
    control: Any  # held so that its id stays unique
    caller: Node | None = None  # the node whose run this graph has joined
    newest: str = ""  # the id of the graph's latest checkpoint
    # The tasks that have returned, failed or interrupted since then, with their checkpoints' ids.
    ended: dict[str, str] = field(default_factory=dict)

    def advance(self, checkpoint_id: str) -> None:
        """Note the graph's new checkpoint, which implies the end of all earlier tasks."""
        self.newest = checkpoint_id
        for task, started_at in list(self.ended.items()):
            if started_at < checkpoint_id:
                self.ended.pop(task, None)


class Place(NamedTuple):
    """The place where a graph's node runs, according to its config."""

    writer: ReferenceType[Any]
    control: Any
    checkpoint_id: str  # of the outermost graph, when the node was started
    namespace: str  # holds the ids of its task and of the enclosing ones


class Node(NamedTuple):
    invocation: Invocation
    place: Place

    @property
    def is_over(self) -> bool:
        """Whether it is known to have ended. What it has started may still be going on."""
        if any(part in self.invocation.ended for part in re.split("[:|]", self.place.namespace)):
            return True
        return "" < self.place.checkpoint_id < self.invocation.newest


class Call(NamedTuple):
    """A call of a graph or subgraph."""

    invocations: dict[str, Invocation]  # by thread id
    enclosing: tuple[Place, ...]  # the nodes within which it runs, innermost first


@dataclass
class Read:
    """A direct caller's read. Copies of the context share this object, and so can end it."""

    run: Run | None


_reads: ContextVar[tuple[Read, ...]] = ContextVar("dynamo_ray_reads", default=())


class Runs:
    """The runs of the invocations that are in progress."""

    def __init__(self) -> None:
        self._mutex = threading.RLock()
        self._by_writer: WeakKeyDictionary[Any, Call] = WeakKeyDictionary()
        self._by_control: WeakValueDictionary[tuple[int, str], Invocation] = WeakValueDictionary()

    def __reduce__(self) -> tuple[Any, ...]:
        return Runs, ()

    def is_under_way(self, thread: Thread, configurable: Configurable) -> bool:
        """Return whether the call comes from an invocation that has used the thread before."""
        return self._known(thread, configurable) is not None

    def invocation(self, thread: Thread, configurable: Configurable) -> Invocation | None:
        """Return the invocation that makes a call, or None if the caller is no graph."""
        runtime: Any = configurable.get(RUNTIME)
        if runtime is None:
            return None
        if not hasattr(runtime, "control"):
            raise _too_old("the LangGraph that runs this graph")
        if runtime.control is None:
            return None
        with self._mutex:
            invocation = self._known(thread, configurable)
            if invocation is None:
                node = self._calling_node(thread)
                run = node.invocation.run if node else self._new_run(thread, configurable).begin()
                invocation = Invocation(run, runtime.control, node)
                self._by_control[id(runtime.control), thread.id] = invocation
            if runtime.stream_writer not in self._by_writer:
                self._by_writer[runtime.stream_writer] = Call({}, self._places())
            self._by_writer[runtime.stream_writer].invocations[thread.id] = invocation
            return invocation

    def for_reading(self, thread: Thread, configurable: Configurable) -> Run:
        """Return the run for a read. Call it in the caller's context, like the other methods."""
        if run := self._of_graph(thread, configurable):
            return run
        earlier = _read_of(thread)
        previous = None if earlier is None else earlier.run
        run = self._new_run(thread, configurable)
        if previous is not None:
            run.follow(previous)
        others = [read for read in _reads.get() if read.run is not None]
        _reads.set((*others[1 - REMEMBERED_READS :], Read(run)))
        return run

    def for_writing(
        self,
        thread: Thread,
        configurable: Configurable,
        namespace: str,
        checkpoint_id: str | None,
        child: str = "",
    ) -> Run:
        """Return the run that adds writes, or the checkpoint `child`, to this checkpoint."""
        invocation = self.invocation(thread, configurable)
        if invocation and invocation.caller and invocation.caller.is_over:
            raise ThreadMovedOnError(thread.id, Refusal.OUTLIVED.value)
        if run := self._of_graph(thread, configurable):
            return run
        read = _read_of(thread)
        if read is not None and (run := read.run) is not None:
            is_made = run.has_made(namespace, child, checkpoint_id, is_from_graph=False)
            if is_made or run.has_seen(namespace, checkpoint_id):
                return run
        return self._new_run(thread, configurable)

    def has_seen(
        self, thread: Thread, configurable: Configurable, namespace: str, checkpoint_id: str
    ) -> bool:
        """Return whether the caller's run has read or put this checkpoint."""
        read = _read_of(thread)
        run = self._of_graph(thread, configurable) or (None if read is None else read.run)
        return run is not None and run.has_seen(namespace, checkpoint_id)

    def _of_graph(self, thread: Thread, configurable: Configurable) -> Run | None:
        if invocation := self.invocation(thread, configurable):
            return invocation.run
        node = self._calling_node(thread)
        return None if node is None else node.invocation.run

    def _new_run(self, thread: Thread, configurable: Configurable) -> Run:
        forget_read(thread)
        return Run(thread, current_turn(thread, configurable))

    def _known(self, thread: Thread, configurable: Configurable) -> Invocation | None:
        runtime: Any = configurable.get(RUNTIME)
        control = getattr(runtime, "control", None)
        if control is None:
            return None
        with self._mutex:
            call = self._by_writer.get(runtime.stream_writer)
            if call is not None and thread.id in call.invocations:
                return call.invocations[thread.id]
            if not is_nested(configurable):
                return None
            # Callers may share a control, so the context is the better guide to the parent.
            node = self._enclosing_node(thread)
            if node is not None and node.invocation.control is control:
                return node.invocation
            return self._by_control.get((id(control), thread.id))

    def _calling_node(self, thread: Thread) -> Node | None:
        """Return the node of a graph on this thread within which the caller runs."""
        node = self._enclosing_node(thread)
        return None if node is None or node.is_over else node

    def _enclosing_node(self, thread: Thread) -> Node | None:
        with self._mutex:
            for place in self._places():
                writer = place.writer()
                call = None if writer is None else self._by_writer.get(writer)
                if call is not None:
                    invocation = call.invocations.get(thread.id)
                else:  # a subgraph without checkpoints makes no calls, but has its parent's control
                    invocation = self._by_control.get((id(place.control), thread.id))
                if invocation is not None:
                    return Node(invocation, place)
        return None

    def _places(self) -> tuple[Place, ...]:
        """Return the nodes within which the caller runs, innermost first."""
        ambient = (var_child_runnable_config.get() or {}).get("configurable") or {}
        runtime: Any = ambient.get(RUNTIME)
        if getattr(runtime, "control", None) is None:
            return ()
        checkpoint_id = (ambient.get("checkpoint_map") or {}).get(ROOT, "")
        namespace = ambient.get("checkpoint_ns") or ROOT
        place = Place(ref(runtime.stream_writer), runtime.control, checkpoint_id, namespace)
        call = self._by_writer.get(runtime.stream_writer)
        return place, *(() if call is None else call.enclosing)


def forget_read(thread: Thread) -> None:
    """Note that the caller uses the thread anew, so that it knows its last read to be outdated."""
    if read := _read_of(thread):
        read.run = None


def is_nested(configurable: Configurable) -> bool:
    """Return whether a call comes from within a node, for instance from a subgraph."""
    return TASK_ID in configurable


def writes_only_at_exit(configurable: Configurable) -> bool:
    return configurable.get(DURABILITY) == "exit"


@cache
def check_langgraph() -> None:
    """Raise an error if the installed LangGraph is too old for its runs to be told apart."""
    try:
        installed = metadata.version("langgraph")
    except metadata.PackageNotFoundError:  # a program that only reads or prunes needs none
        return
    if _release(installed) < _release(OLDEST_LANGGRAPH):
        raise _too_old(f"LangGraph {installed}")


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


def _too_old(what: str) -> BadRequestError:
    return BadRequestError(
        f"{what} is too old for DynamoRaySaver; run: pip install 'langgraph>={OLDEST_LANGGRAPH}'"
    )


def _read_of(thread: Thread) -> Read | None:
    for read in _reads.get():
        if (run := read.run) is not None and run.thread.is_same(thread):
            return read
    return None
