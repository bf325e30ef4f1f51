"""A blocking client's fast path: single operations, sent and received in the caller's own thread.

This saves the two thread switches to and from the background loop. Many threads can have operations
in flight on one connection. If anything unusual happens, the loop continues the same requests on
the same connection (single_requests.py, native/client/direct.c).
"""

from __future__ import annotations

import asyncio
from _queue import SimpleQueue  # unlike `queue`, not patched by gevent
from collections.abc import Container, Mapping, Set
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from dynamo_ray.client.arguments import Key, Row, key_bytes, put_row, value_bytes
from dynamo_ray.client.blocking.detours import Detours
from dynamo_ray.client.exact.operations import ExactResult, ForgottenError, found_of, new_result
from dynamo_ray.client.results import ExactFound, Found, Written, as_written
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.client.transport.keyed_senders import KeyedSenders
from dynamo_ray.client.transport.reading_first import after_read, left_of, read_of, result_after
from dynamo_ray.client.transport.single_requests import SingleRequests
from dynamo_ray.core.client.exact import ExactWrite
from dynamo_ray.core.client.ids import IdGenerator
from dynamo_ray.errors import UnavailableError
from dynamo_ray.process import runtime
from dynamo_ray.resolvers import Resolver, resolver_of

if TYPE_CHECKING:
    from dynamo_ray.client.blocking.background import BackgroundLoop, Call, User
    from dynamo_ray.native._compiled import Sender
    from dynamo_ray.wire.connections import Connection

Arguments = Mapping[str, Any]
# The keyword arguments that the fast path supports. A call with any other takes the slow path.
GET_ARGUMENTS = frozenset({"r", "strict", "timeout_s"})
DELETE_ARGUMENTS = frozenset({"w", "strict", "timeout_s"})
PUT_ARGUMENTS = DELETE_ARGUMENTS | {"ttl_s"}
DEFAULTS = GET_ARGUMENTS | DELETE_ARGUMENTS | {"resolver"}


@dataclass(eq=False)
class DirectCalls:
    """The blocking client's fast path: sends single-key operations from the calling thread.

    A method returns None if the operation must go through the background event loop instead.
    `arguments` are a call's keyword arguments, and `defaults` are those of `Client.with_options`.
    """

    requests: SingleRequests
    exact_ids: IdGenerator
    get_options: BatchOptions
    put_options: BatchOptions
    resolver: Resolver | None
    opened: Container[bytes]  # the keys that this client uses as shared values
    background: BackgroundLoop
    user: User
    reading_first: set[object] = field(default_factory=set)  # the calls that make two requests
    _detours: Detours = field(default_factory=Detours)
    _spare: list[_Waiter] = field(default_factory=list)

    def get(self, key: Key, arguments: Arguments, defaults: Arguments) -> Found[Any] | None:
        options, resolver = self.get_options, self.resolver
        if arguments or defaults:
            if not _are_supported(arguments, GET_ARGUMENTS, defaults):
                return None
            options = _overridden(options, "r", defaults, arguments)
            resolver = resolver_of(defaults.get("resolver")) or resolver
        result = self._send((key_bytes(key),), options)
        if result is None:
            return None
        state, mac, degraded = result
        return Found(state, mac, degraded, resolver)

    def get_exact(
        self, key: Key, arguments: Arguments, defaults: Arguments
    ) -> ExactFound[Any] | None:
        options = self.get_options
        if arguments or defaults:
            if not _are_supported(arguments, {"timeout_s"}, defaults):
                return None
            options = _overridden(options, "r", defaults, arguments)
        result = self._send((key_bytes(key),), BatchOptions(options.timeout_s), is_exact=True)
        return None if result is None else found_of(result)

    def write_exact(
        self, write: ExactWrite, timeout_s: float | None, defaults: Arguments
    ) -> ExactResult | None:
        options = self.get_options
        if timeout_s is not None or defaults:
            if not defaults.keys() <= DEFAULTS:
                return None
            options = _overridden(options, "r", defaults, {"timeout_s": timeout_s})
        ids, caller = self.exact_ids, object()
        try:
            row = (*write, ids.begin_in_thread(runtime.wall_ms(), caller), ids.settled_ms)
            result = self._send(row, options, is_exact=True)
        except ForgottenError:  # not applied, so the slow path may send it with a new id
            return None
        finally:
            ids.end_in_thread(caller)
        return None if result is None else new_result(result)

    def put(
        self, key: Key, value: Any, context: bytes | None, arguments: Arguments, defaults: Arguments
    ) -> Written | None:
        if (arguments or defaults) and not _are_supported(arguments, PUT_ARGUMENTS, defaults):
            return None
        row = put_row(key, value_bytes(value), context, arguments.get("ttl_s"))
        return self._write(row, arguments, defaults)

    def delete(
        self, key: Key, context: bytes | None, arguments: Arguments, defaults: Arguments
    ) -> Written | None:
        if (arguments or defaults) and not _are_supported(arguments, DELETE_ARGUMENTS, defaults):
            return None
        return self._write(put_row(key, None, context, None), arguments, defaults)

    def _write(self, row: Row, arguments: Arguments, defaults: Arguments) -> Written | None:
        if row[0] in self.opened:  # the slow path checks whether it holds a shared value
            return None
        options = self.put_options
        if arguments or defaults:
            options = _overridden(options, "w", defaults, arguments)
        return self.write(row, options)

    def write(self, row: Row, options: BatchOptions) -> Written | None:
        """Send the put or delete `row` from the calling thread, and block until it has a result.

        Returns None without sending if this fast path is unavailable, as when no socket is free.

        After a slow reply or an error, the background event loop finishes the write.
        """
        result = self._send(row, options)
        return None if result is None else as_written(result)

    def _send(self, row: Row, options: BatchOptions, is_exact: bool = False) -> Any:
        if is_exact or len(row) == 1 or row[2] is not None:
            return self._send_one(row, options, is_exact)
        if self.background.in_own_thread:  # it could not wait for the loop
            return None
        caller = object()
        try:
            self.reading_first.add(caller)
            return self._read_and_write(row, options)
        finally:
            self.reading_first.discard(caller)

    def _read_and_write(self, row: Row, options: BatchOptions) -> Any:
        began = runtime.monotonic()
        if (read := self._send_one(read_of(row), options, False)) is None:
            return None
        row = after_read(row, read)
        rest = left_of(options, runtime.monotonic() - began, self.requests.settings)
        try:
            if (result := self._send_one(row, rest, False)) is None:
                result = self.background.run(self.requests.put_in_loop(row, rest), self.user)
        except UnavailableError as error:
            again = self.requests.puts.one_more(row, read, error, options, began)
            result = self.background.run(again, self.user)
        return result_after(read, result)

    def _send_one(self, row: Row, options: BatchOptions, is_exact: bool) -> Any:
        result = self._send_if_lent(row, options, is_exact)
        if result is not False:
            return result
        self.requests.wants_socket = True
        if not self._detours.wait_for_socket(self.background, self.user, is_exact and len(row) > 1):
            return None
        result = self._send_if_lent(row, options, is_exact)
        return None if result is False else result

    def _send_if_lent(self, row: Row, options: BatchOptions, is_exact: bool) -> Any:
        """Return the result, None if the operation needs the loop, or False without a socket."""
        chosen = self.requests.sender
        sender: Sender | None = chosen.lent_for(row[0]) if type(chosen) is KeyedSenders else chosen
        if sender is None:
            return False
        try:
            waiter = self._spare.pop()
        except IndexError:
            waiter = _Waiter(self.background, self.user)
        try:
            result = sender.call(row, options, waiter, is_exact)
            call = waiter.wait(sender.connection) if result is waiter else None
        except BaseException:  # raised by a signal handler, for example KeyboardInterrupt
            self.background.soon(waiter.abandon, sender.connection)
            raise
        if call is not None:
            return self.background.result_of(call)
        self._spare.append(waiter)
        return result


class _Waiter:
    """Lets a thread hand its slow or failed request to the event loop and wait for the result."""

    def __init__(self, background: BackgroundLoop, user: User) -> None:
        self._adopted: SimpleQueue[Call] = SimpleQueue()
        self._background = background
        self._user = user

    def __call__(self) -> asyncio.Future[Any]:
        """Return a future through which the event loop passes a result to the blocked thread."""
        future = self._background.loop.create_future()
        self._adopted.put(self._background.adopt(future, self._user))
        return future

    def wait(self, connection: Connection) -> Call:
        """Hand the unfinished operation to the background loop; return a handle to wait on."""
        if self._adopted.empty():
            self._background.soon(connection.reclaim)
        return self._adopted.get()

    def abandon(self, connection: Connection) -> None:
        """Cancel the operation, whose caller has left."""
        connection.reclaim()
        if not self._adopted.empty():
            self._adopted.get().cancel()


def _are_supported(arguments: Arguments, names: Set[str], defaults: Arguments) -> bool:
    return arguments.keys() <= names and defaults.keys() <= DEFAULTS


def _overridden(options: BatchOptions, quorum: str, *layers: Arguments) -> BatchOptions:
    for layer in filter(None, layers):
        options = options.overridden(
            quorum, layer.get(quorum), layer.get("strict"), layer.get("timeout_s")
        )
    return options
