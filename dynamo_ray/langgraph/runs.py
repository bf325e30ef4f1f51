"""Finding the run to which a call of the checkpointer belongs.

LangGraph's interface has no notion of a run, so it is derived from the config of the call:

- During an invocation, the config holds LangGraph's `Runtime`. Its `control` is one object for the
  graph and all its subgraphs, and its `stream_writer` lives exactly as long as the invocation.
  Callers may share a control, so a context variable tells a subgraph's invocation apart.
- `update_state` and direct callers pass on the config that they have read, so the thread id in
  that config carries the run. An extra entry would make configs of one checkpoint unequal.
- Any other call is a run by itself.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any
from weakref import ReferenceType, WeakKeyDictionary, WeakSet, WeakValueDictionary, ref

from dynamo_ray.langgraph.run import Run
from dynamo_ray.langgraph.thread import Thread

RUNTIME, TASK_ID, DURABILITY = "__pregel_runtime", "__pregel_task_id", "__pregel_durability"


class ThreadIdOfRun(str):
    """A thread id that remembers the run that read it. Copies are plain strings."""

    run: Run

    @classmethod
    def of(cls, run: Run) -> ThreadIdOfRun:
        thread_id = cls(run.thread.id)
        thread_id.run = run
        return thread_id

    def __reduce__(self) -> tuple[Any, ...]:
        return str, (str(self),)


@dataclass(eq=False)
class Invocation:
    """A call of a graph or subgraph. Only LangGraph's stream writer keeps it alive."""

    run: Run
    control: Any  # held so that its id stays unique
    on_thread: WeakSet[Invocation] | None = None  # kept alive by its members


# The latest outermost invocation. LangGraph copies the caller's context to the graph's nodes.
_outermost: ContextVar[ReferenceType[Invocation]] = ContextVar("dynamo_ray_invocation")


class Runs:
    """The runs of the invocations that are in progress."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._by_writer: WeakKeyDictionary[Any, dict[str, Invocation]] = WeakKeyDictionary()
        self._by_control: WeakValueDictionary[tuple[int, str], Invocation] = WeakValueDictionary()
        self._by_thread: WeakValueDictionary[str, WeakSet[Invocation]] = WeakValueDictionary()

    def __reduce__(self) -> tuple[Any, ...]:
        return Runs, ()

    def for_reading(self, thread: Thread, configurable: Mapping[str, Any]) -> Run:
        return self.of_invocation(thread, configurable) or Run(thread)

    def for_writing(self, thread: Thread, configurable: Mapping[str, Any]) -> Run:
        if run := self.of_invocation(thread, configurable):
            return run
        thread_id = configurable["thread_id"]
        # A config may have been read from another checkpointer, to be copied to this one.
        if isinstance(thread_id, ThreadIdOfRun) and thread_id.run.thread.is_same(thread):
            return thread_id.run
        return Run(thread)

    def on(self, thread: Thread) -> list[Run]:
        """Return the runs of the outermost invocations that are going on in a thread."""
        with self._mutex:
            return [invocation.run for invocation in self._by_thread.get(thread.id, ())]

    def begin(self, thread: Thread, configurable: Mapping[str, Any]) -> list[Run]:
        """Note that a graph reads the thread. Call this in the context of LangGraph's call.

        If it is an outermost graph, return the runs of earlier ones that are still going on.
        """
        invocation = None if is_nested(configurable) else self._invocation(thread, configurable)
        if invocation is None:
            return []
        _outermost.set(ref(invocation))
        with self._mutex:
            invocation.on_thread = self._by_thread.setdefault(thread.id, WeakSet())
            invocation.on_thread.add(invocation)
        return [run for run in self.on(thread) if run is not invocation.run and run.has_read]

    def of_invocation(self, thread: Thread, configurable: Mapping[str, Any]) -> Run | None:
        invocation = self._invocation(thread, configurable)
        return None if invocation is None else invocation.run

    def _invocation(self, thread: Thread, configurable: Mapping[str, Any]) -> Invocation | None:
        runtime: Any = configurable.get(RUNTIME)
        control = getattr(runtime, "control", None)
        if control is None:
            return None
        with self._mutex:
            invocations = self._by_writer.setdefault(runtime.stream_writer, {})
            if thread.id not in invocations:
                parent = self._parent(thread, control) if is_nested(configurable) else None
                run = Run(thread, is_graph=True) if parent is None else parent.run
                invocations[thread.id] = Invocation(run, control)
                if parent is None:
                    self._by_control[id(control), thread.id] = invocations[thread.id]
            return invocations[thread.id]

    def _parent(self, thread: Thread, control: Any) -> Invocation | None:
        reference = _outermost.get(None)
        outer = None if reference is None else reference()
        if outer is not None and outer.control is control and outer.run.thread.is_same(thread):
            return outer
        return self._by_control.get((id(control), thread.id))


def is_nested(configurable: Mapping[str, Any]) -> bool:
    """Return whether a call comes from within a node, for instance from a subgraph."""
    return TASK_ID in configurable


def writes_only_at_exit(configurable: Mapping[str, Any]) -> bool:
    return configurable.get(DURABILITY) == "exit"
