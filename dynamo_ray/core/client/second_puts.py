"""The second put, with which a client finishes a put without a context that has left a survivor.

The coordinator flags such a put, and its context then covers the survivors. The client makes the
second put, because only it knows that the call has not returned. A coordinator could be serving a
delayed attempt, and would replace what was written since (rule overwrites).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from dynamo_ray.core.client.replies import mark_unknown, refused_reply, select_rows, with_retried
from dynamo_ray.core.messages.messages import ClientPut, Code, Failure, PutDone, Refused

UNFINISHED = "the write was applied, but an older value could not be replaced in time"


def second_put(first: ClientPut, reply: PutDone, rows: Sequence[int]) -> ClientPut:
    """Return the request that repeats these `rows` of `first`, with the contexts of its `reply`."""
    message: ClientPut = select_rows(replace(first, contexts=reply.contexts), rows)
    return message


def still_open(reply: PutDone) -> PutDone:
    """Return a partial reply whose unfinished rows look like those that are being retried."""
    waiting = [Failure(row, Code.OVERLOADED, 0, 0) for row in reply.unfinished]
    return replace(reply, failures=(*reply.failures, *waiting), unfinished=())


def finished(
    reply: PutDone, rows: Sequence[int], second: ClientPut, second_reply: PutDone | Refused
) -> PutDone:
    """Return the first put's `reply`, with the results of the `second` put in these `rows`."""
    if isinstance(second_reply, Refused):
        second_reply = refused_reply(second, second_reply)
    assert isinstance(second_reply, PutDone)
    # Rule known-outcomes: whatever has stopped the second put, the first one was applied.
    failures = [failure._replace(text=UNFINISHED) for failure in second_reply.failures]
    unknown = mark_unknown(replace(second_reply, failures=failures), range(len(rows)))
    whole: PutDone = with_retried(reply, rows, unknown, strict=False)
    # Only the first put has asked the owners for older values.
    return replace(whole, degraded=tuple(sorted({*reply.degraded, *whole.degraded})))
