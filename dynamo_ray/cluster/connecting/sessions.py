"""Opens a client's session with a cluster, and looks the cluster up again if it moves.

A *location* is a list of addresses at which the cluster may be, with a token (locations.py). It
comes from the user's arguments, from a saved profile, or from a query to Ray. `connect_first` tries
the locations in turn, and normally the first one answers.

A session that was opened by name keeps a `_ClusterLookup`, with which it finds new addresses after
the cluster has restarted, and a new token after the secret has been rotated.
"""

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
from dynamo_ray.cluster.connecting.omitted_tokens import locations_of_origin, with_omitted_token
from dynamo_ray.cluster.finding.choice import Choice, credentials_of, parse_address, wrong_token
from dynamo_ray.core.membership.cluster_config import config_from
from dynamo_ray.core.membership.membership import view_from
from dynamo_ray.errors import (
    AuthenticationError,
    BadRequestError,
    ClusterBusyError,
    ClusterNotFoundError,
    DynamoError,
    OtherReleaseError,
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

# A connected client asks Ray for its cluster's addresses at most once in this many seconds.
RAY_REQUERY_S = 15.0
# How long to keep trying a cluster that accepts connections but is too busy to let the client in.
# It applies only if the user has given no `timeout_s`.
BUSY_CONNECT_S = 60.0
NO_ADDRESS = "found no address for cluster {!r}; check that it is running"
OPTIONS = Options(interval_s=0.5, missed_pings=10)


async def connect_first(
    arguments: ConnectArguments,
    members_only: bool = False,
    known: Location | None = None,
    ends_if_hung: bool = False,
) -> tuple[Session, Location]:
    """Open a session at the first location that answers, and return it with that location.

    With `members_only`, the session learns the membership but connects to no coordinator. `known`
    is a location to try before all others. With `ends_if_hung`, the search ends with an error at a
    location that accepts connections but does not answer.

    If no location answers, the last error is raised, with advice on its likely cause.
    """
    if arguments.redirected:
        location = next(locations_of(arguments))
        # A test has redirected this client to its own cluster. Omit the name, so that the session
        # never looks up a real cluster.
        nameless = ConnectArguments(token=location.token)
        return await _session(nameless, location, members_only), location
    if arguments.transport == "ray" and parents_ray():
        raise BadRequestError(
            "transport='ray' does not work in a process that was forked after connecting to Ray;"
            " omit transport, or start the process with multiprocessing's 'spawn' method"
        )
    # Ray's native threads would have to share eventlet's locks, which work only within one thread.
    if arguments.transport == "ray" and green.has_green_locks():
        raise BadRequestError(
            "transport='ray' does not work once eventlet has patched threads; omit transport"
        )
    if arguments.token_hint and not (arguments.token or arguments.origin):
        arguments = await in_daemon_thread(partial(with_omitted_token, arguments, known))
    if arguments.address is None:
        locations = locations_of(arguments)
    elif arguments.origin and arguments.address and not arguments.token:
        locations = locations_of_origin(arguments)
    else:
        addresses = [*filter(None, arguments.address.split(","))]
        locations = iter([Location(addresses, arguments.token or "")])
        locations = chain(locations, moved_locations(arguments))
    if (given_token := arguments.given_token) is not None:
        locations = (replace(location, token=given_token) for location in locations)
    if known is not None:
        locations = chain([known], locations)
    problem: DynamoError = ClusterNotFoundError(NO_ADDRESS.format(arguments.name))
    # This becomes True if the name now belongs to another cluster than the one the client wants.
    is_name_reused = False
    while (found := await in_daemon_thread(lambda: next(locations, None))) is not None:
        if known is not None and found is not known and found.token == known.token:
            if {*found.addresses} <= {*known.addresses}:
                continue  # These addresses were already tried, as part of `known`.
        if arguments.origin and _are_different_clusters(found.cluster_id, arguments.origin[1]):
            is_name_reused = True
            continue
        try:
            return await _with_current_token(arguments, found, members_only)
        except (ClusterNotFoundError, AuthenticationError) as error:
            if ends_if_hung and isinstance(error, ClusterBusyError):
                raise
            problem = error
    # No location has answered. The rest of this function chooses the most helpful error.
    refusal = problem.__cause__
    is_tls_error = isinstance(refusal, RefusedError) and refusal.code is RefusalCode.CERTIFICATE
    if arguments.name and given_token and getattr(refusal, "code", None) is RefusalCode.WRONG_TOKEN:
        raise wrong_token(arguments.name, given_token) from problem
    # A cluster that is busy, has another release, or refuses connections at its limit on open
    # files, is evidently running. So these errors get none of the advice below.
    if isinstance(problem, ClusterBusyError | OtherReleaseError) or AT_LIMIT in str(problem):
        raise problem
    if (origin := arguments.origin) and not is_tls_error:
        saved = next(load_all(origin[0]), None)
        if is_name_reused or (saved and _are_different_clusters(saved.cluster_id, origin[1])):
            raise other_cluster(origin[0]) from problem
    is_token_refused = given_token and isinstance(problem, AuthenticationError)
    if arguments.name and not is_token_refused and not is_tls_error:
        if host := await in_daemon_thread(partial(other_machine, arguments.name)):
            what_happened = parts_of(problem)[0]
            raise type(problem)(f"{what_happened}; {runs_on(arguments.name, host)}") from problem
    if arguments.name and not is_token_refused and is_kept(arguments.name) and not is_tls_error:
        what_happened = parts_of(problem)[0]
        raise type(problem)(
            f"{what_happened}; if cluster {arguments.name!r} is stopped,"
            f" `dynamo-ray start {arguments.name}` serves its data again"
        ) from problem
    raise problem


def _are_different_clusters(cluster_id: str, other_id: str) -> bool:
    """Return whether both cluster ids are known (not empty), and differ."""
    return "" != cluster_id != other_id != ""


async def _with_current_token(
    arguments: ConnectArguments, location: Location, members_only: bool
) -> tuple[Session, Location]:
    """Open a session. If a token that was looked up earlier is out of date, look it up again."""
    lookup = _ClusterLookup(arguments, location.token)
    try:
        session = await _session(arguments, location, members_only)
    except AuthenticationError:
        if not (arguments.origin and await lookup.renew(b"")):
            raise
    else:
        wanted_id = session.wanted_token_id
        try:
            if not (session.renew and wanted_id and await lookup.renew(wanted_id)):
                return session, location
        except BaseException:
            session.close()
            raise
        session.close()
    location = replace(location, token=lookup.token)
    return await _session(arguments, location, members_only), location


async def _session(arguments: ConnectArguments, location: Location, members_only: bool) -> Session:
    """Open a session at `location`, with the transport and coordination of `arguments`."""
    seeds = [parse_address(address) for address in location.addresses]
    if not seeds:
        raise ClusterNotFoundError(NO_ADDRESS.format(arguments.name))
    name = arguments.name or ""
    lookup = _ClusterLookup(arguments, location.token)
    channels: dict[str, Channel] | None = None  # Without channels, the session uses TCP.
    open_channel: OpenChannel | None = None
    if (arguments.coordination, arguments.transport) != ("server", "wire"):
        Choice(name, token=arguments.given_token).check_full_access(location.details["secrets"])
    if arguments.transport == "ray":
        from dynamo_ray.actors.calls.ray_channels import ray_channel, ray_channels

        channels = ray_channels(name, location.cluster_id, own_name)
        open_channel = partial(ray_channel, name, cluster_id=location.cluster_id, own_name=own_name)
    elif arguments.coordination == "client":
        from dynamo_ray.server.coordinator.embedded_restarts import EmbeddedCoordinator

        channels = {
            "here": EmbeddedCoordinator(await _embedded(location), lookup.embedded, lookup.secrets)
        }
    session = Session(
        seeds,
        credentials_of(location.token),
        channels,
        OPTIONS,
        open_channel,
        lookup if name else None,
    )
    # Connecting has two time limits. `unreachable_s` applies while nothing answers, and must not
    # exceed the caller's request timeout. `busy_s` applies once the cluster shows signs of life.
    user_timeout_s = dict(arguments.defaults).get("timeout_s")
    timeout_s, busy_s = (
        user_timeout_s or CONNECT_S,
        max(MIN_CONNECT_S, user_timeout_s or BUSY_CONNECT_S),
    )
    # Two cases do not get the longer limit. An operator's command (`members_only`) should report a
    # hung cluster quickly. And if a cached address hangs, the next location should be tried soon.
    waits_if_busy = not members_only and location.patience_s >= CONNECT_S
    session.name = own_name()
    unreachable_s = min(CONNECT_S, timeout_s, location.patience_s)
    await session.open(unreachable_s, members_only, busy_s if waits_if_busy else None)
    lookup.cluster_id = session.cluster_id
    if arguments.expected_name and not _has_name(session, arguments.expected_name):
        session.close()
        raise BadRequestError(
            f"the cluster at {arguments.address} is {session.config.name!r}, not"
            f" {arguments.expected_name!r}; give either its name or its address"
        )
    if arguments.given_token is None:
        session.renew = lookup.renew
    return session


def _has_name(session: Session, name: str) -> bool:
    """Return whether `name` is the connected cluster's own name, or that of a profile for it."""
    is_profile = any(profile.cluster_id == session.cluster_id for profile in load_all(name))
    return is_profile or session.config.name == name


async def _embedded(location: Location) -> EmbeddedChannel:
    """Start a coordinator inside this process, for client-driven coordination."""
    from dynamo_ray.server.coordinator.embedded import embedded_channel

    config, view = config_from(location.details["charter"]), view_from(location.details["view"])
    return await embedded_channel(config, location.details["secrets"], view)


class _ClusterLookup:
    """Looks up the current addresses, token and secrets of a connected client's cluster.

    Other clusters with the same name are ignored. `cluster_id` identifies the right cluster, and
    `token` is the token that the client currently uses.
    """

    def __init__(self, arguments: ConnectArguments, token: str) -> None:
        name, self.cluster_id = arguments.origin or (arguments.name, "")
        self._arguments = replace(arguments, name=name)
        self.token = token
        self._tried_tokens = {token}
        self._next_query_at = 0.0
        self._ray_locations: list[Location] = []  # The location from Ray's latest answer, if any.
        # The locations that were in the saved profiles at the previous lookup, or None before it.
        self._saved_locations: list[Location] | None = None

    async def __call__(self) -> list[tuple[str, int]]:
        """Return the addresses at which the cluster may be now."""
        before, saved = self._saved_locations, await self._find(by_ray=False)
        self._saved_locations = saved
        # Ray takes seconds to answer. So if the saved addresses have changed since the last lookup,
        # return them at once, without asking Ray.
        is_new = saved and before is not None and saved != before
        locations = saved if is_new else await self._find()
        return [parse_address(address) for location in locations for address in location.addresses]

    async def embedded(self) -> EmbeddedChannel | None:
        """Start a new in-process coordinator from Ray's details of the cluster, if Ray has any."""
        found = [location for location in await self._find() if location.details]
        return await _embedded(found[0]) if found else None

    async def secrets(self) -> list[bytes]:
        """Return the cluster's current secrets as Ray reports them, or [] if it does not."""
        return next(
            (location.details["secrets"] for location in await self._find() if location.details), []
        )

    async def renew(self, wanted_id: bytes) -> Credentials | None:
        """Look up a newer token, switch to it, and return its credentials, or None if not found.

        `wanted_id` is the id of the token that the cluster asks for. If it is b"", any token of
        this cluster that may be newer is accepted.
        """

        def is_wanted(candidate: Location) -> bool:
            if wanted_id:
                return token_id(candidate.token) == wanted_id
            is_new = (
                candidate.token != self.token
                if candidate.details
                else candidate.token not in self._tried_tokens
            )
            return is_new and self._is_ours(candidate)

        def find() -> Location | None:
            # Without an id, a current saved token cannot be told from an outdated one. In that case
            # finish the whole lookup first, so that Ray's answer is tried before the saved tokens.
            found = self._locations() if wanted_id else iter([*self._locations()])
            return next(filter(is_wanted, chain(self._ray_locations, found)), None)

        if (location := await in_daemon_thread(find)) is None:
            return None
        self.token = location.token
        self._tried_tokens.add(self.token)
        return credentials_of(self.token)

    async def _find(self, by_ray: bool = True) -> list[Location]:
        return await in_daemon_thread(lambda: [*filter(self._is_ours, self._locations(by_ray))])

    def _is_ours(self, location: Location) -> bool:
        """Return whether `location` has this client's token, or its cluster's (non-empty) id."""
        return location.token == self.token or "" != location.cluster_id == self.cluster_id

    def _locations(self, by_ray: bool = True) -> Iterator[Location]:
        # Queries to Ray are rate-limited, because each one starts a process.
        by_ray &= time.monotonic() >= self._next_query_at
        if by_ray:
            self._next_query_at, self._ray_locations = time.monotonic() + RAY_REQUERY_S, []
        # These errors only mean that there are no further locations to try.
        with suppress(ClusterNotFoundError, AuthenticationError):
            for location in locations_of(self._arguments, by_ray=by_ray):
                if location.details:
                    self._ray_locations = [location]
                yield location
