"""Opens a session at the first location that answers, and finds the cluster again later."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING

from dynamo_ray.actors.ray_cluster.process_state import parents_ray
from dynamo_ray.client.blocking.client import MIN_CONNECT_S
from dynamo_ray.client.transport.channels import Channel, OpenChannel
from dynamo_ray.client.transport.session import Session
from dynamo_ray.cluster.connecting.arguments import ConnectArguments
from dynamo_ray.cluster.connecting.locations import (
    CONNECT_S,
    Location,
    locations_of,
    moved_locations,
)
from dynamo_ray.cluster.connecting.naming import own_name
from dynamo_ray.cluster.finding.choice import Choice, credentials_of, parse_address, wrong_token
from dynamo_ray.core.membership.cluster_config import config_from
from dynamo_ray.core.membership.membership import view_from
from dynamo_ray.errors import (
    AuthenticationError,
    BadRequestError,
    ClusterBusyError,
    ClusterNotFoundError,
    DynamoError,
    parts_of,
)
from dynamo_ray.process import green
from dynamo_ray.process.worker_thread import in_daemon_thread
from dynamo_ray.profiles.files import (
    load_all,
)
from dynamo_ray.profiles.lookup import is_kept, other_cluster
from dynamo_ray.profiles.other_machines import other_machine, runs_on
from dynamo_ray.wire.errors import RefusalCode, RefusedError
from dynamo_ray.wire.keys import Credentials, token_id
from dynamo_ray.wire.open_files import AT_LIMIT
from dynamo_ray.wire.options import Options

if TYPE_CHECKING:
    from dynamo_ray.server.coordinator.embedded import EmbeddedChannel

RAY_REQUERY_S = 15.0
CROWD_S = 60.0  # for connecting to a cluster that accepts connections, without a `timeout_s`
NO_ADDRESS = "found no address for cluster {!r}; check that it is running"
OPTIONS = Options(interval_s=0.5, missed_pings=10)


async def connect_first(
    arguments: ConnectArguments,
    members_only: bool = False,
    known: Location | None = None,
    ends_if_hung: bool = False,
) -> tuple[Session, Location]:
    """Try each place where the cluster may be; return (session, addresses and token used).

    With `ends_if_hung`, a place that accepts connections but does not answer is the last one.
    """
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
        locations = chain(locations, moved_locations(arguments))
    if (given := arguments.given_token) is not None:
        locations = (replace(one, token=given) for one in locations)
    if known is not None:
        locations = chain([known], locations)
    problem: DynamoError = ClusterNotFoundError(NO_ADDRESS.format(arguments.name))
    is_taken = False  # whether the name has led to another cluster than the wanted one
    while (found := await in_daemon_thread(lambda: next(locations, None))) is not None:
        if known is not None and found is not known and found.token == known.token:
            if {*found.addresses} <= {*known.addresses}:
                continue  # these addresses have just been tried
        if arguments.origin and _are_different(found.cluster_id, arguments.origin[1]):
            is_taken = True
            continue
        try:
            return await _with_current_token(arguments, found, members_only)
        except (ClusterNotFoundError, AuthenticationError) as error:
            if ends_if_hung and isinstance(error, ClusterBusyError):
                raise
            problem = error
    refusal = problem.__cause__
    is_tls_error = isinstance(refusal, RefusedError) and refusal.code is RefusalCode.CERTIFICATE
    if arguments.name and given and getattr(refusal, "code", None) is RefusalCode.WRONG_TOKEN:
        raise wrong_token(arguments.name, given) from problem
    if isinstance(problem, ClusterBusyError) or AT_LIMIT in str(problem):  # so the cluster runs
        raise problem
    if (origin := arguments.origin) and not is_tls_error:
        saved = next(load_all(origin[0]), None)
        if is_taken or (saved and _are_different(saved.cluster_id, origin[1])):
            raise other_cluster(origin[0]) from problem
    is_refused = given and isinstance(problem, AuthenticationError)
    if arguments.name and not is_refused and not is_tls_error:
        if host := await in_daemon_thread(partial(other_machine, arguments.name)):
            what = parts_of(problem)[0]
            raise type(problem)(f"{what}; {runs_on(arguments.name, host)}") from problem
    if arguments.name and not is_refused and is_kept(arguments.name) and not is_tls_error:
        what = parts_of(problem)[0]
        raise type(problem)(
            f"{what}; if cluster {arguments.name!r} is stopped, `dynamo-ray start {arguments.name}`"
            " serves its data again"
        ) from problem
    raise problem


def _are_different(one_id: str, other_id: str) -> bool:
    return "" != one_id != other_id != ""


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
        from dynamo_ray.actors.calls.ray_channels import ray_channel, ray_channels

        channels = ray_channels(name, location.cluster_id, own_name)
        opens = partial(ray_channel, name, cluster_id=location.cluster_id, own_name=own_name)
    elif arguments.coordination == "client":
        from dynamo_ray.server.coordinator.embedded_restarts import EmbeddedCoordinator

        channels = {
            "here": EmbeddedCoordinator(await _embedded(location), finder.embedded, finder.secrets)
        }
    session = Session(
        seeds, credentials_of(location.token), channels, OPTIONS, opens, finder if name else None
    )
    # Connecting to an unreachable cluster must not take longer than the caller's request timeout.
    given_s = dict(arguments.defaults).get("timeout_s")
    timeout_s, least_s = given_s or CONNECT_S, max(MIN_CONNECT_S, given_s or CROWD_S)
    # An operator wants to hear of a hung cluster soon, and a cached address has a successor.
    is_patient = not members_only and location.patience_s >= CONNECT_S
    session.name = own_name()
    absent_s = min(CONNECT_S, timeout_s, location.patience_s)
    await session.open(absent_s, members_only, least_s if is_patient else None)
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
