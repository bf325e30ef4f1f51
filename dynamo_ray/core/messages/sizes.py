"""The size of a client's request, as a measure of the work that it causes."""

from __future__ import annotations

from dynamo_ray.core.messages.unions import ClientRequest

# Handling one key costs the cluster as much as handling this many bytes of a value (measured).
KEY_COST = 1024


def size_of(request: ClientRequest) -> int:
    """Return the size in bytes by which a request is given more time."""
    values = getattr(request, "values", ())
    return KEY_COST * len(request.keys) + sum(map(len, filter(None, values)))
