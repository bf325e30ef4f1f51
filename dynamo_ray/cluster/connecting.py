"""`connect` and `connect_async`, which open a client of a running cluster by name or address.

Connecting by address and token does not need Ray. A cluster name is looked up in this order:

1. in the Ray cluster that this process is connected to, or else in the one at RAY_ADDRESS,
2. in the cluster's profile, a file that `start` saved on this machine.

In an application's tests, redirection.py replaces all lookups.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Coroutine,
    Hashable,
    Iterator,
    Sequence,
)
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, TypeVar, Unpack, overload
from weakref import WeakKeyDictionary

import uvloop

from dynamo_ray import codecs
from dynamo_ray.actors.ray_cluster import address_lookup
from dynamo_ray.actors.ray_cluster.process_state import is_connected, is_worker, parents_ray
from dynamo_ray.client.arguments import bool_of, quorum_of, timeout_of
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.base import _InFlight
from dynamo_ray.client.blocking.client import Client, _Shared
from dynamo_ray.client.blocking.kept_sessions import kept_sessions
from dynamo_ray.client.moving import Mover
from dynamo_ray.client.options import ConnectOptions, TypedCodec
from dynamo_ray.client.transport.channels import Channel, OpenChannel
from dynamo_ray.client.transport.session import Session
from dynamo_ray.client.transport.shared_sessions import SharedSession, share_session
from dynamo_ray.cluster import redirection
from dynamo_ray.cluster.choice import Choice, choose, parse_address, wrong_token
from dynamo_ray.cluster.choice import credentials_of as credentials_of
from dynamo_ray.cluster.redirection import Redirection
from dynamo_ray.codecs import CodecName
from dynamo_ray.core.cluster_state import shows_members
from dynamo_ray.core.membership.cluster_config import config_from
from dynamo_ray.core.membership.membership import view_from
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.errors import (
    AuthenticationError,
    BadRequestError,
    ClusterNotFoundError,
    DynamoError,
    WrongTypeError,
    shown,
)
from dynamo_ray.process import green
from dynamo_ray.process.worker_thread import in_daemon_thread
from dynamo_ray.profiles.files import (
    Profile,
    check_name,
    existing_ray,
    found_before,
    load_all,
    load_profile,
    remember_found,
    update_profile,
)
from dynamo_ray.profiles.lookup import is_kept, missing
from dynamo_ray.profiles.other_machines import other_machine, runs_on
from dynamo_ray.profiles.ray_addresses import other_ray
from dynamo_ray.resolvers import Resolver, resolver_of
from dynamo_ray.wire.errors import RefusalCode, RefusedError
from dynamo_ray.wire.keys import Credentials, is_read_only, read_only_token, token_id
from dynamo_ray.wire.open_files import AT_LIMIT
from dynamo_ray.wire.options import Options

if TYPE_CHECKING:
    from dynamo_ray.server.coordinator.embedded import EmbeddedChannel

T = TypeVar("T")
CONNECT_S = 5.0
CACHED_ADDRESS_S = 2.0  # shorter timeout for cached addresses, which may be out of date
RAY_REQUERY_S = 15.0
NO_ADDRESS = "found no address for cluster {!r}; check that it is running"
TRANSPORTS = "wire", "ray"
OPTIONS = Options(interval_s=0.5, missed_pings=10)


@dataclass(frozen=True, slots=True)
class ConnectArguments:
    """The arguments of `connect`, kept as plain values so that a client can be pickled."""

    name: str | None = None
    address: str | None = None
    token: str | None = field(default=None, repr=False)
    resolver: Resolver | None = None
    coordination: str = "server"
    transport: str = "wire"
    defaults: tuple[tuple[str, Any], ...] = ()
    origin: tuple[str, str] | None = None
    """The cluster's name and id, if `token` was looked up, and may be looked up again."""
    expected_name: str = ""
    """The name that the cluster at `address` must have, if a command was given both."""
    test: Redirection | None = None
    """The way to the cluster of a test that has used these arguments. They then find no other."""

    def __reduce_ex__(self, protocol: Any) -> Any:
        # The receiver may not be isolated, such as a worker that was started before the test.
        if test := self.redirected:
            return partial(ConnectArguments, test=test), tuple(self.__getstate__())  # type: ignore[arg-type]
        return object.__reduce_ex__(self, protocol)

    @property
    def redirected(self) -> Redirection | None:
        return redirection.current or self.test

    @property
    def given_token(self) -> str | None:
        """The token if the user gave it. No lookup may replace such a token."""
        return None if self.origin else self.token

    @property
    def way(self) -> Hashable:
        """The arguments that decide which session a client gets."""
        return self.name, self.address, self.token, self.coordination, self.transport, self.origin


# The pickles of earlier releases lack the last fields, which then get their defaults.
ConnectArguments.__setstate__ = lambda self, state: self.__init__(*state)  # type: ignore[attr-defined]
# Those releases fail on further fields, and no client that is pickled has one.
ConnectArguments.__getstate__ = lambda self: [getattr(self, one) for one in self.__slots__[:-2]]  # type: ignore[method-assign, attr-defined]
Way = ConnectArguments  # its name in the clients that earlier releases have pickled


# Unlike a WeakSet, this can be listed while other threads connect.
_blocking_clients: WeakKeyDictionary[_Shared, None] = WeakKeyDictionary()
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
def connect(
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
async def connect_async(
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
    """Connect to a cluster and return an AsyncClient. Takes the same arguments as `connect`."""
    arguments = connect_args(name, address, token, resolver, coordination, transport, defaults)
    chosen = codecs.codec(bytes if codec is None else codec)
    if arguments.redirected:
        client = await _moving_client(arguments)
    else:
        client = await open_async(arguments)
        _async_clients[client._in_flight] = arguments
    return client._share().with_options(codec=chosen)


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
    if found.origin and (coordination, transport) != ("server", "wire"):
        name, address = found.origin[0], None
    token, origin = (found.token, found.origin) if token is None else (token, None)
    arguments = connect_args(name, address, token, resolver, coordination, transport, defaults)
    chosen = codecs.codec(bytes if codec is None else codec)
    return client_of(replace(arguments, origin=origin)).with_options(codec=chosen)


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
        return _client(arguments, shared)

    client: Client = Client(
        connected, (client_of, pickled), lazily, arguments.coordination == "client"
    )
    _blocking_clients[client._shared] = None
    return client


def redirect_open_clients() -> None:
    """Make every client of this process look for the test's cluster at its next call."""
    for in_flight in [one() for one in _async_clients.keyrefs()]:
        if in_flight and (arguments := _async_clients.pop(in_flight, None)):
            in_flight.move = _mover(arguments, None)
    for shared in [one() for one in _blocking_clients.keyrefs()]:
        if shared and (inner := shared.held.pop(os.getpid(), None)):
            inner.close(0)


async def _moving_client(arguments: ConnectArguments) -> AsyncClient:
    """Return a client of the present test's cluster, if one runs, and of each later one."""
    if (test := arguments.redirected) and test.has_cluster:
        session, location = await _connect_first(arguments)
    else:
        session, location = Session([], None), None
    client = _client(arguments, session)
    client._in_flight.move = _mover(arguments, location)
    return client


def _mover(arguments: ConnectArguments, location: Location | None) -> Mover[Location]:
    def session_at(new: Location) -> Session:
        seeds = [parse_address(one) for one in new.addresses]
        return Session(seeds, credentials_of(new.token), options=OPTIONS)

    arguments = replace(arguments, test=arguments.redirected)
    return Mover(lambda: next(locations_of(arguments)), session_at, location)


async def _reuse_or_connect(
    arguments: ConnectArguments, known: Location | None
) -> tuple[SharedSession, Location]:
    """Return a blocking client's session, and its members' addresses. A Ray worker keeps both."""
    way = arguments.way
    if (sessions := kept_sessions()) and (kept := await sessions.reuse(way)):
        return kept.shared, kept.location
    session, location = await _connect_first(arguments, known=known)
    records = [*serving(session.view), *session.view.nodes().values()]
    addresses = [f"{record.host}:{record.port}" for record in records] or location.addresses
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
    session, location = await _connect_first(arguments, members_only)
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


def connect_args(
    name: str | None,
    address: str | Sequence[str] | None,
    token: str | None,
    resolver: Resolver | None,
    coordination: str,
    transport: str,
    defaults: dict[str, Any],
) -> ConnectArguments:
    if name is not None and address is not None:
        raise BadRequestError(
            "connect takes a cluster's name or address=..., not both; omit one of them"
        )
    choice = choose(name, address, token)
    token = choice.token_for_addresses() if choice.addresses else choice.token
    are_texts = isinstance(coordination, str) and isinstance(transport, str)
    if not are_texts or coordination not in ("server", "client") or transport not in TRANSPORTS:
        raise BadRequestError(
            "coordination must be 'server' or 'client', and transport must be 'wire' or 'ray';"
            f" got coordination={shown(coordination)}, transport={shown(transport)}"
        )
    if address is not None and (coordination, transport) != ("server", "wire"):
        raise BadRequestError(
            "coordination='client' and transport='ray' cannot be used with address=...; connect"
            " by the cluster's name instead"
        )
    if is_read_only(token) and (coordination, transport) != ("server", "wire"):
        raise BadRequestError(
            "coordination='client' and transport='ray' need full access, and cannot be used with"
            " a read-only token; omit them"
        )
    if unknown := defaults.keys() - {"r", "w", "strict", "timeout_s"}:
        raise WrongTypeError(
            f"connect() got an unexpected keyword argument {min(unknown)!r}; the request options"
            " that it accepts are r, w, strict and timeout_s"
        )
    for option, value in defaults.items():
        if value is None:
            continue
        if option in ("r", "w"):
            quorum_of(option, value)
        elif option == "timeout_s":
            timeout_of(value)
        else:
            bool_of(option, value)
    joined = ",".join(choice.addresses) or None
    options = tuple(sorted(defaults.items()))
    return ConnectArguments(
        choice.name or None, joined, token, resolver_of(resolver), coordination, transport, options
    )


async def _connect_first(
    arguments: ConnectArguments, members_only: bool = False, known: Location | None = None
) -> tuple[Session, Location]:
    """Try each place where the cluster may be; return (session, addresses and token used)."""
    if arguments.redirected:
        location = next(locations_of(arguments))
        nameless = ConnectArguments(token=location.token)  # so that the session makes no lookup
        return await _session(nameless, location, members_only), location
    if arguments.transport == "ray" and parents_ray():
        raise BadRequestError(
            "transport='ray' does not work in a process that was forked after connecting to Ray;"
            " omit transport, or start the process with multiprocessing's 'spawn' method"
        )
    if arguments.transport == "ray" and green.has_green_locks():  # Ray's threads would share them
        raise BadRequestError(
            "transport='ray' does not work once eventlet has patched threads; omit transport"
        )
    if arguments.address is None:
        locations = locations_of(arguments)
    else:
        addresses = [*filter(None, arguments.address.split(","))]
        locations = iter([Location(addresses, arguments.token or "")])
        locations = chain(locations, _moved(arguments))
    if (given := arguments.given_token) is not None:
        locations = (replace(one, token=given) for one in locations)
    if known is not None:
        locations = chain([known], locations)
    problem: DynamoError = ClusterNotFoundError(NO_ADDRESS.format(arguments.name))
    while (found := await in_daemon_thread(lambda: next(locations, None))) is not None:
        if known is not None and found is not known and found.token == known.token:
            if {*found.addresses} <= {*known.addresses}:
                continue  # these addresses have just been tried
        try:
            return await _with_current_token(arguments, found, members_only)
        except (ClusterNotFoundError, AuthenticationError) as error:
            problem = error
    refusal = problem.__cause__
    is_tls_error = isinstance(refusal, RefusedError) and refusal.code is RefusalCode.CERTIFICATE
    if arguments.name and given and getattr(refusal, "code", None) is RefusalCode.WRONG_TOKEN:
        raise wrong_token(arguments.name, given) from problem
    if AT_LIMIT in str(problem):  # so the cluster runs
        raise problem
    is_refused = given and isinstance(problem, AuthenticationError)
    if arguments.name and not is_refused and not is_tls_error:
        if host := await in_daemon_thread(partial(other_machine, arguments.name)):
            what, _, _ = str(problem).partition(" (")
            raise type(problem)(f"{what}; {runs_on(arguments.name, host)}") from problem
    if arguments.name and not is_refused and is_kept(arguments.name) and not is_tls_error:
        what, _, _ = str(problem).partition(" (")
        raise type(problem)(
            f"{what}; if cluster {arguments.name!r} is stopped, `dynamo-ray start {arguments.name}`"
            " serves its data again"
        ) from problem
    raise problem


async def _with_current_token(
    arguments: ConnectArguments, location: Location, members_only: bool
) -> tuple[Session, Location]:
    """Open a session. If a token that was looked up earlier is out of date, look it up again."""
    finder = _Finder(arguments, location.token)
    try:
        session = await _session(arguments, location, members_only)
    except AuthenticationError:
        if not (arguments.origin and await finder.renew(b"")):
            raise
    else:
        wanted_id = session.wanted_token_id
        try:
            if not (session.renew and wanted_id and await finder.renew(wanted_id)):
                return session, location
        except BaseException:
            session.close()
            raise
        session.close()
    location = replace(location, token=finder.token)
    return await _session(arguments, location, members_only), location


async def _session(arguments: ConnectArguments, location: Location, members_only: bool) -> Session:
    seeds = [parse_address(one) for one in location.addresses]
    if not seeds:
        raise ClusterNotFoundError(NO_ADDRESS.format(arguments.name))
    name = arguments.name or ""
    finder = _Finder(arguments, location.token)
    channels: dict[str, Channel] | None = None  # None means TCP
    opens: OpenChannel | None = None
    if (arguments.coordination, arguments.transport) != ("server", "wire"):
        Choice(name, token=arguments.given_token).check_full_access(location.details["secrets"])
    if arguments.transport == "ray":
        from dynamo_ray.actors.ray_channels import ray_channel, ray_channels

        channels, opens = ray_channels(name), partial(ray_channel, name)
    elif arguments.coordination == "client":
        from dynamo_ray.server.coordinator.embedded_restarts import EmbeddedCoordinator

        channels = {
            "here": EmbeddedCoordinator(await _embedded(location), finder.embedded, finder.secrets)
        }
    session = Session(
        seeds, credentials_of(location.token), channels, OPTIONS, opens, finder if name else None
    )
    # Connecting to an unreachable cluster must not take longer than the caller's request timeout.
    timeout_s = dict(arguments.defaults).get("timeout_s") or CONNECT_S
    await session.open(min(CONNECT_S, timeout_s, location.patience_s), members_only)
    finder.cluster_id = session.cluster_id
    if arguments.expected_name and not _has_name(session, arguments.expected_name):
        session.close()
        raise BadRequestError(
            f"the cluster at {arguments.address} is {session.config.name!r}, not"
            f" {arguments.expected_name!r}; give either its name or its address"
        )
    if arguments.given_token is None:
        session.renew = finder.renew
    return session


def _has_name(session: Session, name: str) -> bool:
    is_profile = any(one.cluster_id == session.cluster_id for one in load_all(name))
    return is_profile or session.config.name == name


async def _embedded(location: Location) -> EmbeddedChannel:
    from dynamo_ray.server.coordinator.embedded import embedded_channel

    config, view = config_from(location.details["charter"]), view_from(location.details["view"])
    return await embedded_channel(config, location.details["secrets"], view)


@dataclass(frozen=True, slots=True)
class Location:
    addresses: list[str]
    token: str = field(repr=False)
    patience_s: float = CONNECT_S
    details: dict[str, Any] = field(default_factory=dict, repr=False)  # Ray's reply, if queried
    cluster_id: str = field(default="", compare=False)


def locations_of(
    arguments: ConnectArguments, remembered: bool = True, by_ray: bool = True
) -> Iterator[Location]:
    """Yield the locations (addresses and token) at which a named cluster may be, likeliest first.

    `remembered=False` skips cached locations, and `by_ray=False` skips the slow lookup in Ray.
    Raises ClusterNotFoundError or AuthenticationError if no location is found.
    """
    if test := arguments.redirected:
        address, token = test.read()
        # An application may be configured with a real token, of which only the kind counts here.
        yield Location(
            [address], read_only_token(token) if is_read_only(arguments.token) else token
        )
        return
    name = check_name(arguments.name or "")
    needs_ray = arguments.coordination == "client" or arguments.transport == "ray"
    ray_address = parents_ray()
    ray_is_from_env = not is_connected() and not ray_address
    if ray_is_from_env:
        ray_address = existing_ray()
    local_profile = load_profile(name)
    profile = None if needs_ray else local_profile
    problem: DynamoError | None = None
    is_found = False
    if ray_address and remembered and not needs_ray:
        for known in (profile, found_before(name, ray_address)):
            if known and _is_in(known, ray_address):
                yield Location(known.addresses, known.token, CACHED_ADDRESS_S, {}, known.cluster_id)
    if by_ray and (ray_address or needs_ray or is_connected()):
        try:
            details = _query_ray(name, "" if arguments.transport == "ray" else ray_address)
        except (ClusterNotFoundError, AuthenticationError) as error:
            problem = error
        else:
            is_found = True
            cluster_id = details["charter"]["cluster_id"]
            yield Location(details["addresses"], details["token"], CONNECT_S, details, cluster_id)
    # If RAY_ADDRESS is set, ignore a local cluster of the same name in another Ray cluster.
    elsewhere = other_ray(profile) if profile and ray_is_from_env else ""
    if profile is not None and not elsewhere:
        yield Location(profile.addresses, profile.token, cluster_id=profile.cluster_id)
        if by_ray and not ray_address and not is_connected():
            yield from _moved(ConnectArguments(name))
    elif problem is not None and elsewhere:
        raise type(problem)(f"{problem}; for your own cluster {name!r}, unset RAY_ADDRESS")
    elif problem is not None and (local_profile or isinstance(problem, AuthenticationError)):
        raise problem
    elif not is_found:
        raise ClusterNotFoundError(missing(name, str(problem or ""))) from problem


def _moved(arguments: ConnectArguments) -> Iterator[Location]:
    """Ask Ray where the cluster of a profile is now, after its saved addresses have failed."""
    saved = load_profile(arguments.name) if arguments.name else None
    if saved is None or arguments.origin not in (None, (saved.name, saved.cluster_id)):
        return
    search = address_lookup.search(saved)
    if found := search.profile:
        yield Location(found.addresses, found.token, cluster_id=found.cluster_id)
    elif shows_members(search.problem):
        raise ClusterNotFoundError(search.problem)


def _is_in(known: Profile, ray_address: str) -> bool:
    return ray_address in (known.ray_address, known.ray.get("address"))


def _query_ray(name: str, ray_address: str) -> dict[str, Any]:
    if not ray_address:
        return address_lookup.as_values(address_lookup.locate(name))
    details = address_lookup.ask(name, ray_address)
    if ":" in ray_address:  # do not cache "auto", which may mean another Ray cluster next time
        cluster_id, addresses = details["charter"]["cluster_id"], details["addresses"]
        token = details["token"]
        found = Profile(name, cluster_id, addresses, token, ray_address=ray_address)
        remember_found(found)
        update_profile(replace(found, ray_address=details.get("ray_address", ray_address)))
    return details


def with_address(arguments: ConnectArguments) -> ConnectArguments:
    """Look up the cluster by name, and add its address and token to the `connect` arguments."""
    location = next(locations_of(arguments, remembered=False))
    arguments = replace(arguments, address=",".join(location.addresses))
    if arguments.given_token is not None:
        return arguments
    origin = arguments.name or "", location.cluster_id
    return replace(arguments, token=location.token, origin=origin)


class _Finder:
    """Looks up a connected client's cluster again, ignoring other clusters of the same name."""

    def __init__(self, arguments: ConnectArguments, token: str) -> None:
        name, self.cluster_id = arguments.origin or (arguments.name, "")
        self._arguments = replace(arguments, name=name)
        self.token = token
        self._tried = {token}
        self._next_query_at = 0.0
        self._from_ray: list[Location] = []  # its last answer
        self._saved: list[Location] | None = None  # what the files said at the last lookup

    async def __call__(self) -> list[tuple[str, int]]:
        before, saved = self._saved, await self._find(by_ray=False)
        self._saved = saved
        # Ray takes seconds to answer, so newly saved addresses do not wait for it.
        is_new = saved and before is not None and saved != before
        locations = saved if is_new else await self._find()
        return [parse_address(one) for found in locations for one in found.addresses]

    async def embedded(self) -> EmbeddedChannel | None:
        found = [location for location in await self._find() if location.details]
        return await _embedded(found[0]) if found else None

    async def secrets(self) -> list[bytes]:
        return next((one.details["secrets"] for one in await self._find() if one.details), [])

    async def renew(self, wanted_id: bytes) -> Credentials | None:
        """Switch to the token with this id, or with b"" to any that may be newer, if found."""

        def fits(one: Location) -> bool:
            if wanted_id:
                return token_id(one.token) == wanted_id
            is_new = one.token != self.token if one.details else one.token not in self._tried
            return is_new and self._is_ours(one)

        def find() -> Location | None:
            # Saved tokens cannot be told from outdated ones without an id, so Ray then goes first.
            found = self._locations() if wanted_id else iter([*self._locations()])
            return next(filter(fits, chain(self._from_ray, found)), None)

        if (location := await in_daemon_thread(find)) is None:
            return None
        self.token = location.token
        self._tried.add(self.token)
        return credentials_of(self.token)

    async def _find(self, by_ray: bool = True) -> list[Location]:
        return await in_daemon_thread(lambda: [*filter(self._is_ours, self._locations(by_ray))])

    def _is_ours(self, location: Location) -> bool:
        return location.token == self.token or "" != location.cluster_id == self.cluster_id

    def _locations(self, by_ray: bool = True) -> Iterator[Location]:
        by_ray &= time.monotonic() >= self._next_query_at  # rate limit: a query starts a process
        if by_ray:
            self._next_query_at, self._from_ray = time.monotonic() + RAY_REQUERY_S, []
        with suppress(ClusterNotFoundError, AuthenticationError):  # no more candidates
            for location in locations_of(self._arguments, by_ray=by_ray):
                if location.details:
                    self._from_ray = [location]
                yield location


def run_in_thread(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine to completion in a new thread, which works even inside an event loop."""
    result: Future[T] = Future()
    done = green.Completion()

    def run() -> None:
        try:
            result.set_result(uvloop.run(work))
        except BaseException as error:
            result.set_exception(error)
        done.set()

    green.RealThread(run, "dynamo_ray-query").start()
    done.wait()
    return result.result(0)


def iterate(source: AsyncGenerator[T, None]) -> Iterator[T]:
    """Iterate synchronously over an async generator, which runs in a separate thread."""

    async def advance() -> T | None:
        return await anext(source, None)

    def close() -> None:
        with runner:
            runner.run(source.aclose())

    with ThreadPoolExecutor(1) as thread:
        runner = thread.submit(asyncio.Runner).result()
        try:
            while (item := thread.submit(runner.run, advance()).result()) is not None:
                yield item
        finally:
            thread.submit(close).result()
