"""A checkpointer and a store for LangGraph, on exact keys. See docs/using/langgraph.md.

Pickles name modules below this one. So it is a package, or a thread could not import them while
another is still importing it.
"""

from dynamo_ray._compat import moved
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

moved.keep_submodules(__name__)
