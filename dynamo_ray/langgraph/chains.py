"""Tracks which graphs and nodes are running, through LangChain's callbacks.

LangGraph does not tell a checkpointer when a node ends or a run is cancelled. LangChain does report
the start and end of every graph and node (which it calls *chains*), even of a cancelled one.
"""

from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any
from uuid import UUID
from weakref import WeakValueDictionary

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.runnables.config import var_child_runnable_config
from langchain_core.tracers.context import register_configure_hook

NODE_TAG, NAMESPACE, PATH = "graph:step:", "langgraph_checkpoint_ns", "langgraph_path"


@dataclass(eq=False)
class Chain:
    """One execution of a LangChain runnable, such as a graph or one of its nodes."""

    graph: Chain | None = None  # if it is a node, or a task of the functional API
    namespace: str | None = None  # likewise
    is_running: bool = True
    has_returned: bool = False  # it has ended without an error or a cancellation
    is_graph: bool = False  # known once it has called a checkpointer
    is_unreported: bool = False  # a graph whose id is not known before its first node starts


_running: WeakValueDictionary[UUID, Chain] = WeakValueDictionary()
_nodes: ContextVar[tuple[Chain, ...]] = ContextVar("dynamo_ray_nodes", default=())
_started: ContextVar[Chain | None] = ContextVar("dynamo_ray_chain", default=None)


class Watcher(BaseCallbackHandler):
    """A LangChain callback that tracks the running graphs and nodes in context variables."""

    run_inline = True
    ignore_llm = ignore_chat_model = ignore_agent = ignore_retriever = True
    ignore_retry = ignore_custom_event = True

    def __reduce__(self) -> str:
        return "WATCHER"

    def on_chain_start(self, *_: Any, run_id: UUID, **details: Any) -> None:
        metadata = details.get("metadata") or {}
        if any(str(tag).startswith(NODE_TAG) for tag in details.get("tags") or ()):
            graph = _graph_with_id(details.get("parent_run_id"))
        else:
            graph = _graph_of_task(metadata)
        _running[run_id] = chain = Chain(graph, metadata.get(NAMESPACE))
        if graph is None:
            _started.set(chain)
        else:
            _nodes.set((*running_nodes(), chain))

    def on_chain_end(self, *_: Any, run_id: UUID, **__: Any) -> None:
        if chain := _running.pop(run_id, None):
            chain.is_running, chain.has_returned = False, True

    def on_chain_error(self, *_: Any, run_id: UUID, **__: Any) -> None:
        if chain := _running.pop(run_id, None):
            chain.is_running = False


WATCHER = Watcher()
# A graph chooses its callbacks before it first calls the checkpointer, so this applies to all.
register_configure_hook(ContextVar("dynamo_ray_watcher", default=WATCHER), inheritable=True)


def running_nodes() -> list[Chain]:
    """Return the unfinished graph nodes that enclose the calling code, outermost first."""
    return [node for node in _nodes.get() if node.is_running]


def starting_graph() -> Chain:
    """Find or create the record that tracks the execution of the graph that is now starting."""
    graph = _started.get()
    if graph is None or graph.is_graph or not graph.is_running:
        _started.set(graph := Chain(is_unreported=True))
    graph.is_graph = True
    return graph


def _graph_with_id(run_id: UUID | None) -> Chain | None:
    if run_id is None:
        return None
    if (graph := _started.get()) and graph.is_unreported:
        graph.is_unreported, _running[run_id] = False, graph
    return _running.get(run_id)


def _graph_of_task(metadata: dict[str, Any]) -> Chain | None:
    """If `metadata` marks the start of a LangGraph `@task`, return the calling graph, else None."""
    path = metadata.get(PATH)
    if not isinstance(path, tuple) or path[-1:] != (True,):
        return None
    caller = ((var_child_runnable_config.get() or {}).get("metadata") or {}).get(NAMESPACE)
    if caller == metadata.get(NAMESPACE):  # something within the task, which has its metadata
        return None
    return next((node.graph for node in _nodes.get() if node.namespace == caller), None)
