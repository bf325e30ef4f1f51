"""The AsyncClient that connects at its first call, as `async_client` and unpickling return it.

It holds no session. Each of its coroutines runs on an ordinary AsyncClient of the running loop.
"""

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any

from dynamo_ray.client.add_ons import LazyClientAddOns
from dynamo_ray.client.arguments import Key, bool_of, closing_s_of, timeout_of
from dynamo_ray.client.async_client import AsyncClient, Restore, described
from dynamo_ray.client.coding import coding_of
from dynamo_ray.client.exact.api import AsyncExactKeys
from dynamo_ray.client.exact.arguments import wait_limit_of
from dynamo_ray.client.exact.lock_driver import CONNECT_S
from dynamo_ray.client.lazy_connections import MIN_CONNECT_S, LoopConnections, Opener
from dynamo_ray.client.overrides import checked_overrides
from dynamo_ray.client.ranges import ScanCursor
from dynamo_ray.client.results import ExactFound
from dynamo_ray.client.tracing.traces import Trace
from dynamo_ray.client.transport.session import LOOSE_SETTINGS, Session
from dynamo_ray.errors import BadRequestError
from dynamo_ray.resolvers import Resolver, resolver_of


def _connecting[Class: type[Any]](cls: Class) -> Class:
    """Make each coroutine that `cls` inherits run on the result of its method `_connected`."""

    def forwarded(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        async def call(self: Any, /, *args: Any, **options: Any) -> Any:
            is_page = args and isinstance(args[0], ScanCursor)
            timeout_s = args[0].timeout_s if is_page else options.get("timeout_s")
            return await getattr(await self._connected(timeout_s), name)(*args, **options)

        return call

    for name, method in inspect.getmembers(cls, inspect.iscoroutinefunction):
        if name not in vars(cls) and not name.startswith("__"):
            setattr(cls, name, forwarded(name, method))
    return cls


@_connecting
class LazyAsyncClient(LazyClientAddOns, AsyncClient[Any]):
    __doc__ = AsyncClient.__doc__

    def __init__(self, opener: Opener, restore: Restore, timeout_s: float | None) -> None:
        """`timeout_s` is the default time-out of the clients that `opener` returns, if given."""
        self._connections = LoopConnections(opener)
        self._restore = restore
        self._given_s = timeout_s
        self._overrides: dict[str, Any] = {}
        self._last: tuple[AsyncClient, AsyncClient] | None = None  # a client, and its copy

    def with_options(
        self,
        *,
        r: int | None = None,
        w: int | None = None,
        strict: bool | None = None,
        timeout_s: float | None = None,
        resolver: Resolver[Any] | None = None,
        trace: Callable[[Trace], Any] | None = None,
        codec: Any = None,
    ) -> AsyncClient[Any]:
        strict = None if strict is None else bool_of("strict", strict)
        overrides = checked_overrides(r, w, strict, timeout_s, resolver_of(resolver), trace)
        other = LazyAsyncClient.__new__(LazyAsyncClient)
        other.__dict__.update(self.__dict__)
        other._overrides, other._last = self._overrides | overrides, None
        other._coding = self._coding if codec is None else coding_of(codec)
        return other

    async def _connected(self, timeout_s: float | None = None) -> AsyncClient[Any]:
        """Return the running loop's client with this one's options, and connect it if necessary."""
        if (client := self._connections.current()) is None:
            timeout_s = self._overrides.get("timeout_s") if timeout_s is None else timeout_s
            limit_s = None if timeout_s is None else max(MIN_CONNECT_S, timeout_of(timeout_s))
            client = await self._connections.connect(limit_s)
        return self._with_own_options(client)

    def _with_own_options(self, client: AsyncClient) -> AsyncClient[Any]:
        last = self._last
        if last is None or last[0] is not client:
            copy = client.with_options(**self._overrides)
            copy._coding = self._coding
            last = self._last = client, copy
        return last[1]

    def _current(self) -> AsyncClient[Any]:
        if (client := self._connections.current()) is None:
            self._connections.check_open()
            raise BadRequestError(
                "the client has not connected in this event loop yet; make a call first"
            )
        return self._with_own_options(client)

    @property
    def session(self) -> Session:
        """The session that holds this client's connections in the running event loop."""
        return self._current().session

    @property
    def timeout_s(self) -> float:
        """The default time-out in seconds. The cluster's own is known only after the first call."""
        if self._connections.current() is not None:
            return self._current().timeout_s
        given_s = self._overrides.get("timeout_s", self._given_s)
        return float(given_s or LOOSE_SETTINGS.times.timeout_s)

    @property
    def exact(self) -> AsyncExactKeys[Any]:
        """The API for exact keys, which are linearizable and have a separate namespace."""
        return LazyExactKeys(self)

    def _prepare_exact(self, timeout_s: float | None) -> Any:
        return self._current()._prepare_exact(timeout_s)

    def _check_usable(self) -> None:
        self._connections.check_open()

    def _own_options(self) -> dict[str, Any]:
        return self._overrides

    async def close(self, wait_s: float = 1.0) -> None:
        await self._connections.close(closing_s_of(wait_s))

    def __repr__(self) -> str:
        connections = self._connections
        return described("AsyncClient", connections.current(), self._coding, connections.is_closed)


@_connecting
class LazyExactKeys(AsyncExactKeys[Any]):
    __doc__ = AsyncExactKeys.__doc__

    def __init__(self, client: LazyAsyncClient) -> None:
        super().__init__(client._prepare_exact, client._coding)
        self._client = client

    @property
    def _raw(self) -> AsyncExactKeys:
        return self._client._raw.exact

    async def _connected(self, timeout_s: float | None = None) -> AsyncExactKeys[Any]:
        return (await self._client._connected(timeout_s)).exact

    async def wait(self, key: Key, *, after: int, timeout_s: float | None = None) -> ExactFound:
        exact = await self._connected(min(wait_limit_of(timeout_s), CONNECT_S))
        return await exact.wait(key, after=after, timeout_s=timeout_s)
