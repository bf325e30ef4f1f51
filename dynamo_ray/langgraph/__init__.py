"""A checkpointer and a store for LangGraph, on exact keys. See docs/using/langgraph.md."""

try:
    import langgraph.checkpoint.base  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "dynamo_ray.langgraph needs the package langgraph-checkpoint; run: pip install langgraph",
        name=error.name,
    ) from error

from dynamo_ray.langgraph.errors import (
    ThreadBusyError,
    ThreadConflictError,
    ThreadMovedOnError,
    TurnLostError,
    UnreadableDataError,
)
from dynamo_ray.langgraph.saver import DynamoRaySaver
from dynamo_ray.langgraph.store import DynamoRayStore
from dynamo_ray.langgraph.turn import Turn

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
