"""`connect` and `connect_async`, which open a client of a running cluster by name or address.

Connecting by address and token does not need Ray. A cluster name is looked up in this order:

1. in the Ray cluster that this process is connected to, or else in the one at RAY_ADDRESS,
2. in the cluster's profile, a file that `start` saved on this machine.

In an application's tests, redirection.py replaces all lookups.
"""

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any, Unpack, overload
from weakref import WeakKeyDictionary

from dynamo_ray import codecs
from dynamo_ray.actors.ray_cluster.process_state import is_worker
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.base import _InFlight
from dynamo_ray.client.blocking.client import Client
from dynamo_ray.client.blocking.kept_sessions import kept_sessions
from dynamo_ray.client.blocking.process_client import ProcessClients
from dynamo_ray.client.lazy_client import LazyAsyncClient
from dynamo_ray.client.moving import Mover
from dynamo_ray.client.options import ConnectOptions, TypedCodec
from dynamo_ray.client.transport.session import Session
from dynamo_ray.client.transport.shared_sessions import SharedSession, share_session
from dynamo_ray.cluster.connecting.arguments import ConnectArguments as ConnectArguments
from dynamo_ray.cluster.connecting.arguments import connect_args as connect_args
from dynamo_ray.cluster.connecting.arguments import hint_of
from dynamo_ray.cluster.connecting.locations import CACHED_ADDRESS_S, locations_of
from dynamo_ray.cluster.connecting.locations import Location as Location
from dynamo_ray.cluster.connecting.locations import with_address as with_address
from dynamo_ray.cluster.connecting.naming import own_name
from dynamo_ray.cluster.connecting.sessions import OPTIONS
from dynamo_ray.cluster.connecting.sessions import connect_first as connect_first
from dynamo_ray.cluster.connecting.threads import iterate as iterate
from dynamo_ray.cluster.connecting.threads import run_in_thread as run_in_thread
from dynamo_ray.cluster.finding.choice import credentials_of as credentials_of
from dynamo_ray.cluster.finding.choice import parse_address
from dynamo_ray.codecs import CodecName
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.resolvers import Resolver
from dynamo_ray.wire.keys import Credentials

# Unlike a WeakSet, this can be listed while other threads connect.
_blocking_clients: WeakKeyDictionary[ProcessClients, None] = WeakKeyDictionary()
_async_clients: WeakKeyDictionary[_InFlight, ConnectArguments] = WeakKeyDictionary()


@overload
def connect(
    name: str | None = None, *, codec: None = None, **options: Unpack[ConnectOptions]
) -> Client[bytes]: ...
@overload
def connect(
    name: str | None = None, *, codec: CodecName, **options: Unpack[ConnectOptions]
) -> Client[Any]: ...
@overload
def connect[T](
    name: str | None = None, *, codec: TypedCodec[T], **options: Unpack[ConnectOptions]
) -> Client[T]: ...
def connect(
    name: str | None = None,
    *,
    address: str | Sequence[str] | None = None,
    token: str | None = None,
    resolver: Resolver[Any] | None = None,
    codec: Any = None,
    coordination: str = "server",
    transport: str = "wire",
    **defaults: Any,
) -> Client[Any]:
    """Connect to the cluster `name`, or to the one at `address` ("host:port", or a list of them).

    If neither is given, connects to the cluster named in DYNAMO_RAY_CLUSTER, or else to the only
    running cluster. The token is `token`, or else DYNAMO_RAY_TOKEN, or else it is looked up in the
    cluster's profile or in Ray. With `Cluster.read_only_token`, every write raises
    ReadOnlyTokenError.

    Values are bytes, unless `codec` converts them: a name such as "objects", a type such as a
    dataclass, or an object with `encode` and `decode`.

    `resolver` merges a key's concurrent values; without one, reading `Found.value` of such a key
    raises ConflictError. `defaults` sets r, w, strict and timeout_s for all requests.

    `coordination="client"` runs the coordinator in this process (Dynamo §6.4). `transport="ray"`
    sends requests as Ray calls. Both need access to Ray, and do not work with `address`.

    Raises ClusterNotFoundError, AuthenticationError, BadRequestError.
    """
    arguments = connect_args(name, address, token, resolver, coordination, transport, defaults)
    chosen = codecs.codec(bytes if codec is None else codec)
    return client_of(arguments).with_options(codec=chosen)


@overload
async def connect_async(
    name: str | None = None, *, codec: None = None, **options: Unpack[ConnectOptions]
) -> AsyncClient[bytes]: ...
@overload
async def connect_async(
    name: str | None = None, *, codec: CodecName, **options: Unpack[ConnectOptions]
) -> AsyncClient[Any]: ...
@overload
async def connect_async[T](
    name: str | None = None, *, codec: TypedCodec[T], **options: Unpack[ConnectOptions]
) -> AsyncClient[T]: ...
async def connect_async(
    name: str | None = None,
    *,
    address: str | Sequence[str] | None = None,
    token: str | None = None,
    resolver: Resolver[Any] | None = None,
    codec: Any = None,
    coordination: str = "server",
    transport: str = "wire",
    **defaults: Any,
) -> AsyncClient[Any]:
    """Connect to a cluster and return an AsyncClient, which belongs to the running event loop.

    Takes the same arguments as `connect`.
    """
    arguments = connect_args(name, address, token, resolver, coordination, transport, defaults)
    chosen = codecs.codec(bytes if codec is None else codec)
    return (await _connect_in_loop(arguments)).with_options(codec=chosen)


@overload
def async_client(
    name: str | None = None, *, codec: None = None, **options: Unpack[ConnectOptions]
) -> AsyncClient[bytes]: ...
@overload
def async_client(
    name: str | None = None, *, codec: CodecName, **options: Unpack[ConnectOptions]
) -> AsyncClient[Any]: ...
@overload
def async_client[T](
    name: str | None = None, *, codec: TypedCodec[T], **options: Unpack[ConnectOptions]
) -> AsyncClient[T]: ...
def async_client(
    name: str | None = None,
    *,
    address: str | Sequence[str] | None = None,
    token: str | None = None,
    resolver: Resolver[Any] | None = None,
    codec: Any = None,
    coordination: str = "server",
    transport: str = "wire",
    **defaults: Any,
) -> AsyncClient[Any]:
    """Return an AsyncClient that connects at its first call. Takes the arguments of `connect`.

    It needs no event loop until then, and works in any loop, also after a fork. If a call cannot
    connect, it raises the errors of `connect`, and the next call tries again.
    """
    arguments = connect_args(name, address, token, resolver, coordination, transport, defaults)
    chosen = codecs.codec(bytes if codec is None else codec)
    return async_client_of(arguments).with_options(codec=chosen)


def async_client_of(arguments: ConnectArguments) -> AsyncClient:
    """Return an AsyncClient that connects with `arguments` at its first call."""
    kept = [replace(arguments, test=arguments.redirected)]

    async def connected() -> AsyncClient:
        kept[0] = replace(kept[0], test=kept[0].redirected)  # see ConnectArguments.test
        client = await _connect_in_loop(kept[0])
        kept[0] = _tied_to(client, kept[0])
        return client

    timeout_s = dict(arguments.defaults).get("timeout_s")
    return LazyAsyncClient(connected, (async_client_of, kept), timeout_s)


async def _connect_in_loop(arguments: ConnectArguments) -> AsyncClient:
    if arguments.redirected:
        client = await _moving_client(arguments)
    else:
        client = await open_async(arguments)
        _async_clients[client._in_flight] = arguments
    pickled = replace(arguments, test=arguments.redirected)
    client._restore = async_client_of, (_tied_to(client, pickled),)
    return client._share()


def _tied_to(client: AsyncClient, arguments: ConnectArguments) -> ConnectArguments:
    """Return arguments whose name leads only to the cluster that `client` has connected to."""
    has_token = arguments.token or arguments.token_hint  # which fits only one cluster
    if not arguments.name or has_token or arguments.redirected:
        return arguments
    return replace(arguments, origin=(arguments.name, client.session.cluster_id))


def connect_found(
    found: ConnectArguments,
    resolver: Resolver[Any] | None = None,
    codec: Any = None,
    coordination: str = "server",
    transport: str = "wire",
    token: str | None = None,
    **defaults: Any,
) -> Client[Any]:
    """Connect like `connect`, to the cluster of an earlier lookup, by default with its token."""
    name, address = None, found.address
    is_direct = bool(address) and (coordination, transport) == ("server", "wire")
    token, origin = (found.token, found.origin) if token is None else (token, None)
    if found.origin and not (is_direct and token is not None):
        name, address = found.origin[0], None
    arguments = connect_args(name, address, token, resolver, coordination, transport, defaults)
    if origin and is_direct and token is None:  # `found` is from a pickle
        arguments = replace(found, resolver=arguments.resolver, defaults=arguments.defaults)
    elif origin:  # DYNAMO_RAY_TOKEN may be that of another cluster
        arguments = replace(arguments, token=token, token_hint=None, origin=origin)
    elif found.origin and token:
        arguments = replace(arguments, expected_name=found.origin[0], token_hint=hint_of(token))
    chosen = codecs.codec(bytes if codec is None else codec)
    return client_of(arguments).with_options(codec=chosen)


def client_of(arguments: ConnectArguments, lazily: bool = False) -> Client:
    """Create a blocking client from `arguments`, the saved arguments of `connect`.

    With `lazily`, the client does not connect until its first request.
    """
    known: Location | None = None  # lets a forked process reconnect without a lookup
    arguments = replace(arguments, test=arguments.redirected)
    if arguments.test and not arguments.test.has_cluster:  # the application is being imported
        lazily = True
    # An unpickled client must be lazy: Ray unpickles under a lock that a lookup by name needs.
    pickled = [arguments, True]

    async def connected() -> AsyncClient:
        nonlocal known, arguments
        if test := arguments.redirected:
            pickled[0] = arguments = replace(arguments, test=test)
            # Only the test's own process is told when a cluster ends.
            return await (open_async if test.is_own else _moving_client)(arguments)
        shared, known = await _reuse_or_connect(arguments, known)
        opened = _client(arguments, shared)
        pickled[0] = arguments = _tied_to(opened, arguments)
        return opened

    client: Client = Client(
        connected, (client_of, pickled), lazily, arguments.coordination == "client"
    )
    _blocking_clients[client._clients] = None
    return client


def redirect_open_clients() -> None:
    """Make every client of this process look for the test's cluster at its next call."""
    for in_flight in [one() for one in _async_clients.keyrefs()]:
        if in_flight and (arguments := _async_clients.pop(in_flight, None)):
            in_flight.move = _mover(arguments, None)
    for shared in [one() for one in _blocking_clients.keyrefs()]:
        if shared and (inner := shared.by_pid.pop(os.getpid(), None)):
            inner.close(0)


async def _moving_client(arguments: ConnectArguments) -> AsyncClient:
    """Return a client of the present test's cluster, if one runs, and of each later one."""
    if (test := arguments.redirected) and test.has_cluster:
        session, location = await connect_first(arguments)
    else:
        session, location = Session([], None), None
    client = _client(arguments, session)
    client._in_flight.move = _mover(arguments, location)
    return client


def _mover(arguments: ConnectArguments, location: Location | None) -> Mover[Location]:
    def session_at(new: Location) -> Session:
        seeds = [parse_address(one) for one in new.addresses]
        session = Session(seeds, credentials_of(new.token), options=OPTIONS)
        session.name = own_name()
        return session

    arguments = replace(arguments, test=arguments.redirected)
    return Mover(lambda: next(locations_of(arguments)), session_at, location)


async def _reuse_or_connect(
    arguments: ConnectArguments, known: Location | None
) -> tuple[SharedSession, Location]:
    """Return a blocking client's session, and its members' addresses. A Ray worker keeps both."""
    way, cluster_id = arguments.way, arguments.origin[1] if arguments.origin else ""
    if (sessions := kept_sessions()) and (kept := await sessions.reuse(way, cluster_id)):
        kept.shared.session.rename(own_name())  # a task's worker may have become an actor
        return kept.shared, kept.location
    session, location = await connect_first(arguments, known=known)
    records = [*serving(session.view), *session.view.nodes().values()]
    addresses = [f"{record.host}:{record.port}" for record in records] or location.addresses
    addresses = [*session.channels.forwarded, *addresses]
    known = replace(location, addresses=addresses, patience_s=CACHED_ADDRESS_S)
    shared = share_session(SharedSession(session))
    # A name can come to mean another cluster while this session works: in a profile, and for a
    # channel through Ray, which finds its actor by name.
    is_stable = arguments.transport == "wire" and (arguments.address or location.details)
    if is_stable and is_worker() and (sessions := kept_sessions()):
        sessions.keep(way, shared, known)
    return shared, known


async def open_async(arguments: ConnectArguments) -> AsyncClient:
    """Create and connect an AsyncClient from `arguments`, the saved arguments of `connect`."""
    return (await open_with_token(arguments))[0]


async def open_with_token(
    arguments: ConnectArguments, members_only: bool = False
) -> tuple[AsyncClient, str]:
    """Connect, and return (client, token). With `members_only`, no coordinator needs to be up."""
    session, location = await connect_first(arguments, members_only)
    return _client(arguments, session), location.token


@asynccontextmanager
async def admin_session(
    arguments: ConnectArguments, members_only: bool = True
) -> AsyncIterator[tuple[Session, Credentials]]:
    """Connect to a cluster, yield (session, credentials) for admin requests, then disconnect."""
    client, token = await open_with_token(arguments, members_only)
    try:
        yield client.session, client.session.restricted(credentials_of(token))
    finally:
        await client.close(0)


def _client(arguments: ConnectArguments, session: Session | SharedSession) -> AsyncClient:
    client = AsyncClient(session, arguments.resolver)
    return client.with_options(**dict(arguments.defaults)) if arguments.defaults else client
