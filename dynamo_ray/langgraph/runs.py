"""Determines which run of a graph made a checkpointer call, since LangGraph does not say.

- During a graph invocation, the call's config holds LangGraph's `Runtime`. Its `stream_writer`
  identifies the invocation, and its `control` links a graph with its subgraphs.
- A call that a running graph node makes on its own conversation belongs to that node's run.
- When no graph is running, a read-modify-write such as `update_state` counts as one run. Its calls
  must share a `contextvars` context. The run ends when that context starts another operation on the
  same conversation.
- Any other call is a run by itself.
"""

import inspect
import re
import threading
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache
from importlib import metadata
from traceback import walk_stack
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from langchain_core.runnables import RunnableConfig

from dynamo_ray.errors import BadRequestError
from dynamo_ray.langgraph.admission import Refusal
from dynamo_ray.langgraph.chains import Chain, running_nodes, starting_graph
from dynamo_ray.langgraph.errors import ThreadMovedOnError
from dynamo_ray.langgraph.run import GraphRun
from dynamo_ray.langgraph.threads.thread import Thread
from dynamo_ray.langgraph.turn import current_turn

RUNTIME, TASK_ID, DURABILITY = "__pregel_runtime", "__pregel_task_id", "__pregel_durability"
OLDEST_LANGGRAPH = "1.3.7"  # as in the extra `langgraph`, which a user may not have installed
UPDATES = "bulk_update_state", "abulk_update_state"  # which `update_state` calls
REMEMBERED_READS = 8  # of different threads, in one context

Configurable = Mapping[str, Any]


@dataclass(eq=False)
class Invocation:
    """One invocation of a graph, including its subgraphs, on one LangGraph thread."""

    run: GraphRun
    control: Any  # this and `graph` are held so that their ids stay unique
    graph: Chain
    caller: Chain | None  # the node whose run this graph has joined


@dataclass
class Read:
    """The read half of a read-modify-write of a checkpoint, such as LangGraph's `update_state`.

    `run` is the object that remembers which version was read. The write uses it to detect
    concurrent changes.
    """

    run: GraphRun | None  # mutable, so that any copy of a `contextvars` context can clear it


_reads: ContextVar[tuple[Read, ...]] = ContextVar("dynamo_ray_reads", default=())


class Runs:
    """Maps each checkpointer call to the GraphRun of the graph invocation that made the call."""

    def __init__(self) -> None:
        self._mutex = threading.RLock()
        self._by_writer: WeakKeyDictionary[Any, dict[str, Invocation]] = WeakKeyDictionary()
        self._by_graph: WeakValueDictionary[tuple[int, str], Invocation] = WeakValueDictionary()
        self._by_control: WeakValueDictionary[tuple[int, str], Invocation] = WeakValueDictionary()

    def __reduce__(self) -> tuple[Any, ...]:
        return Runs, ()

    def is_under_way(self, thread: Thread, configurable: Configurable) -> bool:
        """Return whether the calling graph invocation has already used this LangGraph thread."""
        return self._known(thread, configurable) is not None

    def invocation(self, thread: Thread, config: RunnableConfig) -> Invocation | None:
        """Return the graph invocation that `config` belongs to, or None outside a graph."""
        runtime: Any = config["configurable"].get(RUNTIME)
        if runtime is None or runtime.control is None:
            return None
        with self._mutex:
            if invocation := self._by_writer.get(runtime.stream_writer, {}).get(thread.id):
                return invocation
            invocation = self._known(thread, config["configurable"])
            if invocation is None:
                node, outer = self._calling_node(thread)
                graph = starting_graph()
                run = outer.run if outer else self._new_run(thread, config).begin(graph)
                invocation = Invocation(run, runtime.control, graph, node)
                self._by_control[id(runtime.control), thread.id] = invocation
                if outer is None:
                    self._by_graph[id(graph), thread.id] = invocation
            self._by_writer.setdefault(runtime.stream_writer, {})[thread.id] = invocation
            return invocation

    def for_reading(self, thread: Thread, config: RunnableConfig) -> list[GraphRun]:
        """Return the GraphRuns (optimistic transactions) in which to record a checkpoint read.

        A read by the LangGraph engine belongs to the running graph's transaction. A read by user
        code, such as `get_state`, starts a new one. If that code is in a graph node running on
        `thread`, both are returned, because a later write may use either. The graph's comes first.

        Call this, like the other methods, in the `contextvars` context of the checkpointer call.
        """
        if invocation := self.invocation(thread, config):
            return [invocation.run]
        earlier = _read_of(thread)
        previous = None if earlier is None else earlier.run
        run = self._new_run(thread, config)
        if _is_from_update():
            run.update = config.get("metadata")  # LangGraph copies this dict once for each update
        if previous is not None:
            run.follow(previous)
        others = [read for read in _reads.get() if read.run is not None]
        _reads.set((*others[1 - REMEMBERED_READS :], Read(run)))
        _, outer = self._calling_node(thread)
        return [run] if outer is None else [outer.run, run]  # the node may end before the write

    def for_writing(
        self,
        thread: Thread,
        config: RunnableConfig,
        namespace: str,
        checkpoint_id: str | None,
        child: str = "",
    ) -> GraphRun:
        """Find or create the graph run to which a checkpointer `put` or `put_writes` belongs."""
        invocation = self.invocation(thread, config)
        if invocation and invocation.caller and not invocation.caller.is_running:
            raise ThreadMovedOnError(thread.id, Refusal.OUTLIVED.value)
        if invocation := invocation or self._calling_node(thread)[1]:
            return invocation.run
        read = _read_of(thread)
        if read is not None and (run := read.run) is not None:
            is_made = run.has_made(namespace, child, checkpoint_id, is_from_graph=False)
            if is_made or run.has_seen(namespace, checkpoint_id):
                return run
        return self._new_run(thread, config)

    def has_seen(
        self, thread: Thread, config: RunnableConfig, namespace: str, checkpoint_id: str
    ) -> bool:
        """Return whether the caller's run has read or put this checkpoint."""
        read = _read_of(thread)
        run = self._of_graph(thread, config) or (None if read is None else read.run)
        return run is not None and run.has_seen(namespace, checkpoint_id)

    def _of_graph(self, thread: Thread, config: RunnableConfig) -> GraphRun | None:
        invocation = self.invocation(thread, config) or self._calling_node(thread)[1]
        return None if invocation is None else invocation.run

    def _new_run(self, thread: Thread, config: RunnableConfig) -> GraphRun:
        forget_read(thread)
        return GraphRun(thread, current_turn(thread, config["configurable"]))

    def _known(self, thread: Thread, configurable: Configurable) -> Invocation | None:
        runtime: Any = configurable.get(RUNTIME)
        control = getattr(runtime, "control", None)
        if control is None:
            return None
        with self._mutex:
            invocation = self._by_writer.get(runtime.stream_writer, {}).get(thread.id)
            if invocation is not None or not is_nested(configurable):
                return invocation
            # Callers may share a control, so the context is the better guide to the parent.
            _, outer = self._calling_node(thread)
            if outer is not None and outer.control is control:
                return outer
            return self._by_control.get((id(control), thread.id))

    def _calling_node(self, thread: Thread) -> tuple[Chain, Invocation] | tuple[None, None]:
        """Return the graph node and invocation that the caller runs in, or (None, None)."""
        with self._mutex:
            for node in running_nodes():
                if invocation := self._by_graph.get((id(node.graph), thread.id)):
                    return node, invocation
        return None, None


def forget_read(thread: Thread) -> None:
    """Forget the last read of the LangGraph `thread` made in this `contextvars` context.

    Later writes are then not rejected just because the thread has changed since that read.
    """
    if read := _read_of(thread):
        read.run = None


def is_nested(configurable: Configurable) -> bool:
    """Return whether a checkpointer call comes from inside a graph node, as a subgraph's does."""
    return TASK_ID in configurable


def is_direct(config: RunnableConfig) -> bool:
    """Return whether the caller is user code, not LangGraph (which sets `recursion_limit`)."""
    return "recursion_limit" not in config


def writes_only_at_exit(configurable: Configurable) -> bool:
    return configurable.get(DURABILITY) == "exit"


@cache
def check_langgraph() -> None:
    """Raise an error if the installed LangGraph is older than the checkpointer supports."""
    try:
        installed = metadata.version("langgraph")
    except metadata.PackageNotFoundError:  # a program that only reads or prunes needs none
        return
    if _release(installed) < _release(OLDEST_LANGGRAPH):
        raise BadRequestError(
            f"LangGraph {installed} is too old for DynamoRaySaver; run:"
            f" pip install 'langgraph>={OLDEST_LANGGRAPH}'"
        )


def _is_from_update() -> bool:
    """Return whether the caller is LangGraph's `update_state`.

    Only the call stack shows this. A program that reads twice, and then imports a checkpoint that
    another has made in between, can make the same calls with the same config.
    """
    return any(
        frame.f_code.co_name in UPDATES and frame.f_globals.get("__package__") == "langgraph.pregel"
        for frame, _ in walk_stack(inspect.currentframe())
    )


def _release(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]


def _read_of(thread: Thread) -> Read | None:
    for read in _reads.get():
        if (run := read.run) is not None and run.thread.is_same(thread):
            return read
    return None
