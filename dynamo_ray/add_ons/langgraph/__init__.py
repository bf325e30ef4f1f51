"""A checkpointer and a store for LangGraph, on exact keys.

Its public names are in the package dynamo_ray.langgraph.
"""

try:
    import langgraph.checkpoint.base  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "dynamo_ray.langgraph needs the package langgraph-checkpoint; run: pip install langgraph",
        name=error.name,
    ) from error
