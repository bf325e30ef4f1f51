"""The arguments of `with_options`, for a client that applies them only once it has connected."""

from collections.abc import Callable, Sequence
from typing import Any, cast

from dynamo_ray.client.arguments import quorum_of, timeout_of
from dynamo_ray.client.tracing.requests import check_trace
from dynamo_ray.client.tracing.traces import Trace
from dynamo_ray.resolvers import Resolver


def checked_overrides(
    r: int | None,
    w: int | None,
    strict: bool | None,
    timeout_s: float | None,
    resolver: Resolver[Any] | None,
    trace: Callable[[Trace], Any] | None,
) -> dict[str, Any]:
    """Return the options that were given, by name. Raises BadRequestError for an invalid one."""
    overrides = {
        "r": None if r is None else quorum_of("r", r),
        "w": None if w is None else quorum_of("w", w),
        "strict": strict,
        "timeout_s": None if timeout_s is None else timeout_of(timeout_s),
        "resolver": resolver,
        "trace": None if trace is None else check_trace(trace),
    }
    return {name: value for name, value in overrides.items() if value is not None}


def restored[T](function: Callable[..., T], args: Sequence[Any], options: dict[str, Any]) -> T:
    """Return the client that was pickled as a call of `function`, and its options."""
    client: Any = function(*args)
    return cast(T, client.with_options(**options) if options else client)
