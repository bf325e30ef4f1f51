"""Repeats an idempotent call for as long as it fails with temporary errors."""

from collections.abc import Awaitable, Callable

from dynamo_ray.core.backoff import Backoff
from dynamo_ray.errors import DynamoError
from dynamo_ray.process import runtime


async def retried[T](
    call: Callable[[], Awaitable[T]],
    backoff: Backoff,
    for_s: float,
    also: tuple[type[DynamoError], ...] = (),
    sleep: Callable[[float], Awaitable[None]] = runtime.sleep,
) -> T:
    """Await `call`, retrying for `for_s` seconds after retryable errors and those in `also`."""
    while True:
        try:
            return await call()
        except DynamoError as error:
            is_temporary = error.retryable or isinstance(error, also)
            if not is_temporary or backoff.has_lasted(for_s, runtime.monotonic()):
                raise
        await sleep(backoff.next_s())
