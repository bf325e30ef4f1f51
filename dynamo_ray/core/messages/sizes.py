"""The size of a client's request, as a measure of the work that it causes."""

from dynamo_ray.core.messages.messages import ClientPut, Mint
from dynamo_ray.core.messages.unions import ClientRequest
from dynamo_ray.core.versions.mint import PUT_ID_BYTES

# Handling one key costs the cluster as much as handling this many bytes of a value (measured).
KEY_COST = 1024
MAX_HEDGED_SIBLINGS = 8


def size_of(request: ClientRequest) -> int:
    """Return the size in bytes by which a request is given more time."""
    values = getattr(request, "values", ())
    return KEY_COST * len(request.keys) + sum(map(len, filter(None, values)))


def adds_many_siblings(puts: ClientPut | Mint) -> bool:
    """Return whether a batch has many puts without a ticket for the same keys.

    Such a batch is not hedged. It is slow at any member, and its duplicates would fill those keys.
    """
    if len(puts.keys) <= MAX_HEDGED_SIBLINGS:
        return False
    rows = zip(puts.keys, puts.put_ids, strict=True)
    keys = [key for key, put_id in rows if len(put_id) == PUT_ID_BYTES]
    return len(keys) - len(set(keys)) > MAX_HEDGED_SIBLINGS
