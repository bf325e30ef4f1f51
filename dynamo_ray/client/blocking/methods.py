"""The base class and decorators for synchronous wrappers of the asynchronous clients."""

from collections.abc import Callable, Coroutine, Mapping
from inspect import signature
from typing import Any, Concatenate, Protocol, TypeVar

from dynamo_ray.client.arguments import Key, read_mapping
from dynamo_ray.client.blocking.direct import DirectCalls
from dynamo_ray.client.coding import BYTES, Coding
from dynamo_ray.client.ranges import Range, RowBuffer, ScanCursor
from dynamo_ray.client.results import Found
from dynamo_ray.errors import DynamoError

Sync = TypeVar("Sync")
Method = TypeVar("Method", bound=Callable[..., Any])
Operation = Callable[[Any], Coroutine[Any, Any, Any]]  # takes the asynchronous counterpart
AsyncMethod = Callable[..., Coroutine[Any, Any, Any]]


def wraps_async[Async, **P, T](
    method: Callable[Concatenate[Async, P], Coroutine[Any, Any, T]],
) -> Callable[[Callable[Concatenate[Sync, ...], Any]], Callable[Concatenate[Sync, P], T]]:
    """Return a decorator that copies the signature and docstring of the async `method`."""
    return documented_like(method)


def documented_like(method: Callable[..., Any]) -> Callable[[Method], Method]:
    def document(function: Method) -> Method:
        shown = signature(method)
        # The method's module has `from __future__ import annotations`, so this is text.
        result = shown.return_annotation.removeprefix("Async")
        function.__doc__ = method.__doc__
        function.__annotations__ = {**method.__annotations__, "return": result}
        function.__signature__ = shown.replace(return_annotation=result)  # type: ignore[attr-defined]
        return function

    return document


class BlockingClient(Protocol):
    """The interface that sub-APIs such as `client.exact` need from the synchronous Client."""

    _coding: Coding
    _options: dict[str, Any]

    def get(self, key: Key) -> Found[Any]: ...

    def _direct(self) -> DirectCalls | None: ...

    def _run(self, operation: Operation, timeout_s: float | None = None) -> Any: ...


class BlockingMethods:
    _coding = BYTES

    def _run(self, operation: Operation, timeout_s: float | None = None) -> Any:
        raise NotImplementedError

    def _call(self, method: AsyncMethod, /, *args: Any, **options: Any) -> Any:
        """Run `method` on this object's asynchronous counterpart, and return its result."""

        def begin(client: Any) -> Any:
            try:
                return method(client, *args, **options)
            except TypeError as error:  # a signature mismatch, since the coroutine has not started
                raise TypeError(str(error).removeprefix("Async")) from None

        try:
            return self._run(begin, options.get("timeout_s"))
        except DynamoError as error:
            self._coding.decode_error(error)
            raise

    def _call_many(self, method: AsyncMethod, rows: Any, **options: Any) -> dict[Any, Any]:
        # Copy mappings in the caller's thread, so that slow ones cannot block the event loop.
        copied = {option: read_mapping(value) for option, value in options.items()}
        results: dict[Any, Any] = self._call(method, rows, **copied)
        return results

    def _range(
        self, method: Callable[..., Any], prefix: Key, values: bool, terms: Mapping[str, Any]
    ) -> Range[Any]:
        for name in terms.keys() - signature(method).parameters:
            raise TypeError(f"{method.__qualname__}() got an unexpected keyword argument {name!r}")
        position = ScanCursor(prefix, **terms)

        def fetch_more(rows: RowBuffer[Any]) -> bool:
            has_more: bool = self._run(
                lambda client: rows.fetch_more(client._more_rows if values else client._more_keys),
                position.timeout_s,
            )
            return has_more

        return Range(position, fetch_more, self._coding.decode_row if values else None)
