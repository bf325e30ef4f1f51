"""Finding the run to which a call of the checkpointer belongs.

LangGraph's interface has no notion of a run, so it is derived from the config of the call:

- During an invocation, the config holds LangGraph's `Runtime`. Its `control` is one object for the
  graph and all its subgraphs, and its `stream_writer` lives exactly as long as the invocation.
- `update_state` and direct callers pass on the config that they have read, so the thread id in
  that config carries the run. An extra entry would make configs of one checkpoint unequal.
- Any other call is a run by itself.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from dynamo_ray.langgraph.run import Run
from dynamo_ray.langgraph.thread import Thread

RUNTIME, TASK_ID = "__pregel_runtime", "__pregel_task_id"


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


class Runs:
    """The runs of the invocations that are in progress."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        # stream_writer -> thread id -> (run, control). Holding the control keeps its id unique.
        self._by_writer: WeakKeyDictionary[Any, dict[str, tuple[Run, Any]]] = WeakKeyDictionary()
        self._by_control: WeakValueDictionary[tuple[int, str], Run] = WeakValueDictionary()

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

    def of_invocation(self, thread: Thread, configurable: Mapping[str, Any]) -> Run | None:
        runtime: Any = configurable.get(RUNTIME)
        control = getattr(runtime, "control", None)
        if control is None:
            return None
        with self._mutex:
            runs = self._by_writer.setdefault(runtime.stream_writer, {})
            if thread.id not in runs:
                name = id(control), thread.id
                run = self._by_control.get(name) if is_nested(configurable) else None
                run = self._by_control[name] = run or Run(thread, is_graph=True)
                runs[thread.id] = run, control
            return runs[thread.id][0]


def is_nested(configurable: Mapping[str, Any]) -> bool:
    """Return whether a call comes from within a node, for instance from a subgraph."""
    return TASK_ID in configurable
