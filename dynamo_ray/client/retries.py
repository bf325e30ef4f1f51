"""Repeats an idempotent call for as long as it fails with temporary errors."""

from collections.abc import Awaitable, Callable

from dynamo_ray.client.time_budget import Stopwatch
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.errors import DynamoError, OperationTimeoutError
from dynamo_ray.process import runtime

# A write that may have been applied is not made anew after this time, because it would undo what
# others have written since. That is how long core/client/call.py resends one by default.
REPEAT_FOR_S = 50.0


def may_have_applied(error: DynamoError) -> bool:
    return isinstance(error, OperationTimeoutError) and error.maybe_applied


async def retried[T](
    call: Callable[[], Awaitable[T]],
    backoff: Backoff,
    for_s: float,
    also: tuple[type[DynamoError], ...] = (),
    sleep: Callable[[float], Awaitable[None]] = runtime.sleep,
) -> T:
    """Await `call`, retrying for `for_s` seconds after retryable errors and those in `also`."""
    unknown: tuple[Stopwatch, DynamoError] | None = None
    while True:
        sent = Stopwatch()
        try:
            return await call()
        except DynamoError as error:
            is_temporary = error.retryable or isinstance(error, also)
            if not is_temporary or backoff.has_lasted(for_s, runtime.monotonic()):
                raise
            if unknown is None and may_have_applied(error):
                unknown = sent, error
        await sleep(backoff.next_s())
        if unknown is not None and unknown[0].age_s > REPEAT_FOR_S:
            raise unknown[1]
