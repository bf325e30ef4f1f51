"""A checkpointer and a store for LangGraph, on exact keys. See docs/using/langgraph.md."""

from dynamo_ray._compat.moved import keep_submodules

# This comes first, because another thread may unpickle a saver during the slow imports below.
keep_submodules(__name__)
# ruff: noqa: E402

from dynamo_ray.add_ons.langgraph.errors import (
    ThreadBusyError,
    ThreadConflictError,
    ThreadMovedOnError,
    TurnLostError,
    UnreadableDataError,
)
from dynamo_ray.add_ons.langgraph.saver import DynamoRaySaver
from dynamo_ray.add_ons.langgraph.store import DynamoRayStore
from dynamo_ray.add_ons.langgraph.turn import Turn

__all__ = [
    "DynamoRaySaver",
    "DynamoRayStore",
    "ThreadBusyError",
    "ThreadConflictError",
    "ThreadMovedOnError",
    "Turn",
    "TurnLostError",
    "UnreadableDataError",
]
