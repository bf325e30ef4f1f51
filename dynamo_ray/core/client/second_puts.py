"""The second put, with which a client finishes a put without a context that has left a survivor.

The coordinator flags such a put, and its context then covers the survivors. The client makes the
second put, because only it knows that the call has not returned. A coordinator could be serving a
delayed attempt, and would replace what was written since (rule overwrites).
"""

from dataclasses import replace

from dynamo_ray.core.messages.messages import ClientPut, Code, PutDone, Refused
from dynamo_ray.core.messages.unions import ClientReply, ClientRequest

UNFINISHED = Refused(
    Code.UNKNOWN, "the write was applied, but an older value could not be replaced in time"
)


def second_put(first: ClientRequest, reply: PutDone) -> ClientPut:
    """Return the request `first` with the contexts of its `reply`."""
    assert isinstance(first, ClientPut)
    return replace(first, contexts=reply.contexts)


def finished(first: PutDone, second: ClientReply) -> PutDone:
    """Return the results after the `second` put, corrected by those of the `first`."""
    assert isinstance(second, PutDone)
    # Rule known-outcomes: whatever has stopped the second put, the first one was applied.
    rows, code, text = set(first.unfinished), UNFINISHED.code, UNFINISHED.text
    failures = [f._replace(code=code, text=text) if f.index in rows else f for f in second.failures]
    # Only the first put has asked the owners for older values.
    degraded = sorted({*first.degraded, *second.degraded})
    return replace(second, failures=tuple(failures), degraded=tuple(degraded))
