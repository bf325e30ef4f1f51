"""A client's session: its connections to the coordinators, within one event loop.

A session first connects to one of its *seeds*, the addresses that it was given, and asks that
member for the membership view. It then connects to coordinators from that view. For each request,
`ordered` says which coordinator to try first; failover.py sends the request.

A background task fetches the view again every few seconds, and soon after a connection is lost. If
no coordinator answers, the task asks the storage nodes, and looks up the cluster's addresses again.
"""

import asyncio
import contextlib
import json
import logging
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from dynamo_ray.client.transport.channels import Channel, Channels, OpenChannel, call_channel
from dynamo_ray.client.transport.own_faults import (
    REFUSED,
    Outcomes,
    lack_of_descriptors,
    refused_release,
    refused_token,
)
from dynamo_ray.client.transport.redialling import Redialling
from dynamo_ray.client.transport.seeds import Seeds, sign_of
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.client.patience import Patience, Sign
from dynamo_ray.core.client.token_refusal import TokenRefusal
from dynamo_ray.core.coordination.activity import ClientName
from dynamo_ray.core.membership.cluster_config import ClusterConfig, ClusterConfigError, config_from
from dynamo_ray.core.membership.membership import MemberRecord, View, merge_views, view_from
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.membership.slots import Placement, placed
from dynamo_ray.core.messages.kinds import NAME, VIEW
from dynamo_ray.core.settings import Limits, Settings
from dynamo_ray.errors import (
    ClusterBusyError,
    ClusterNotFoundError,
    DynamoError,
    OperationTimeoutError,
    UnavailableError,
    reword,
)
from dynamo_ray.process import forks, runtime
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.deployments import ClientsDeployment
from dynamo_ray.wire.errors import RefusalCode
from dynamo_ray.wire.keys import Credentials, key_id
from dynamo_ray.wire.lasting_task import LastingTask
from dynamo_ray.wire.options import Options, ignore
from dynamo_ray.wire.peers import Hooks, Peer
from dynamo_ray.wire.send_queue import CLOSED_HERE

REFRESH_S = 5.0  # between two requests for the view, while all coordinators are connected
MIN_REFRESH_S = 0.5  # between two such requests at first, and while a coordinator is missing
LOST_S = 0.05  # the least time between two such requests
FIND_S = 3.0  # between two lookups of the cluster's addresses or token
VIEW_TIMEOUT_S, MAX_VIEW_TIMEOUT_S = 0.5, 8.0
# `is_answered` asks this many members, and gives each this long beyond the network's delay.
ANSWER_S, ASKED_MEMBERS = 0.05, 3
CONNECT_WAIT_S = 0.05
SHOWN_ADDRESSES = 8
NO_ANSWER = "no coordinator answers; check with `dynamo-ray status` that the cluster is running"
# The most permissive limits, used until the config is known. The cluster still checks sizes.
LOOSE_SETTINGS = Settings(limits=Limits(key_bytes=65_535, value_bytes=2**38, frame_bytes=2**39))

Address = tuple[str, int]
Find = Callable[[], Awaitable[Sequence[Address]]]
# Looks up the token with the given id, or with b"" any token that may be newer.
Renew = Callable[[bytes], Awaitable[Credentials | None]]

_log = logging.getLogger("dynamo_ray.client")


class Session:
    """The connections of one event loop's clients to one cluster.

    channels     a channel to each coordinator in use: a TCP connection, an actor handle, or a
                 coordinator in this process
    view         the cluster's members, as last reported
    settings     the cluster's settings, or LOOSE_SETTINGS until they have arrived
    redialling   reconnects to a load balancer whose coordinator has gone
    renew        looks up a new token after the cluster's secret has changed
    name         the name under which coordinators report this client in `activity`
    opening      the task of `open_soon`, while it runs
    """

    def __init__(
        self,
        seeds: Sequence[tuple[str, int]],
        credentials: Credentials | None,
        channels: dict[str, Channel] | None = None,
        options: Options | None = None,
        opens: OpenChannel | None = None,
        find: Find | None = None,
    ) -> None:
        """Create a session that uses the given `channels`, or else connects to `seeds` over TCP.

        - `opens`: a function that opens a channel to a coordinator that joins later.
        - `find`: a function that looks up the cluster's current addresses. It is called when no
          known member answers.
        """
        # uWSGI forks without running Python's fork hooks, so our `on_fork` callbacks run now if
        # they are due. That is early enough, since a child makes a session before it sends.
        forks.notice()
        self.view = View()
        self._config: ClusterConfig | ValueError = ClusterConfigError(
            "the client has not yet received the cluster's id and settings; try "
            "again once the client is connected"
        )
        self.settings = LOOSE_SETTINGS
        self._config_json = ""  # the text of the config, which is parsed only when it changes
        self._digest = b""  # identifies the last view, so that a member can send only the changes
        self._cluster_id: str | None = None
        self.on_lost: Callable[[], None] = ignore  # called when a connection is lost
        self._seeds = list(seeds)
        self._credentials = self._first_credentials = credentials
        self._deployment = ClientsDeployment(self._connections)
        self.renew: Renew | None = None  # None if the user supplied the token
        self._renewing: asyncio.Task[None] | None = None
        self._wanted_id = b""  # while the secret changes, the id of the token to switch to
        self._is_refused = False
        self._refusal = TokenRefusal()
        self.options = options or Options(interval_s=1.0)
        self._uses_tcp = not channels
        self._refreshes_view = self._uses_tcp or opens is not None
        opens = self._peer_of if self._uses_tcp else opens
        turn, ring = runtime.rng().randrange(1 << 16), self._ring if self._uses_tcp else None
        self.channels = Channels(channels or {}, opens, turn, ring)
        self._seed_peers = Seeds(lambda address: self._peer(address, _text(address)))
        self.redialling = Redialling(self.channels, lambda at: self._open_peer(at, _text(at)))
        self.name: ClientName | None = None
        self._last_reached: set[Address] = set()
        self._second_peer: Peer | None = None
        self._calls_in_flight = 0
        self._idle = asyncio.Event()
        self._lost = asyncio.Event()  # set to make the background task fetch the view soon
        self._connected = asyncio.Event()
        self._refreshing: LastingTask | None = None
        self.opening: asyncio.Task[None] | None = None
        self._find = find
        self._finding: asyncio.Task[None] | None = None

    @property
    def is_connected(self) -> bool:
        return any(channel.connected for channel in self.channels.values())

    @property
    def cluster_key(self) -> Hashable:
        """An identifier of this session's cluster, credentials and kind of transport.

        Clients whose sessions have equal identifiers can share one session.
        """
        transports = frozenset(type(channel) for channel in self.channels.values())
        return self._cluster_id, self._first_credentials, transports

    @property
    def cluster_id(self) -> str:
        return self._cluster_id or ""

    @property
    def has_new_token(self) -> bool:
        """Whether the session has switched to a new token since it was opened."""
        return self._credentials != self._first_credentials

    @property
    def wanted_token_id(self) -> bytes:
        """The id of the client token that replaces this session's, or b"" if there is none."""
        is_old = self._credentials and self._wanted_id != key_id(self._credentials.key)
        return self._wanted_id if is_old and self._uses_tcp else b""

    def current(self, credentials: Credentials) -> Credentials:
        """Return `credentials`, or the session's new ones if it has switched to a new token."""
        new = self._credentials if self.has_new_token else None
        return self.restricted(new) if new else credentials

    def own_fault(self) -> DynamoError | None:
        """Return an error if requests fail because of this client, and not because of the cluster.

        That is so if the client has run out of file descriptors, or if its token is refused.
        """
        here: Any = self.channels.here
        if here is not None:
            outcomes, is_final = _outcomes(here.node_peers()), here.has_given_up
        elif self.is_connected:
            return None
        else:
            lookups = ["token", *["addresses"] * bool(self._find)] if self.renew else []
            outcomes, is_final = _outcomes(self._peers()), self._refusal.is_final(lookups)
        fault = lack_of_descriptors(outcomes) or refused_release(outcomes)
        return fault or (refused_token(outcomes) if is_final else None)

    def explained(self, error: DynamoError) -> DynamoError:
        """Return the error to raise for a failed request: that of `own_fault`, or else `error`."""
        if not error.retryable or not isinstance(error, UnavailableError | OperationTimeoutError):
            return error
        if isinstance(error, OperationTimeoutError) and error.maybe_applied:
            return error  # the caller must learn that it may have applied (rule known-outcomes)
        return self.own_fault() or error

    def restricted(self, credentials: Credentials) -> Credentials:
        """Return `credentials` that accept only this cluster, not a running copy of its files."""
        return replace(credentials, accepts=self._deployment.accepts)

    def adopt(self, other: Session) -> None:
        """Take over the seeds and lookups of another session, whose clients will use this one."""
        self._seeds = list(dict.fromkeys([*self._seeds, *other._seeds]))
        self._find = self._find or other._find
        self.renew = self.renew or other.renew
        if other.name is not None:
            self.rename(other.name)

    async def open(
        self, timeout_s: float, members_only: bool = False, least_s: float | None = None
    ) -> None:
        """Learn the membership, then connect to a coordinator unless `members_only`.

        Gives up after `timeout_s`. But if `least_s` is given, a cluster that accepts connections
        gets at least that long (core/client/patience.py). Raises ClusterNotFoundError if no member
        answers, or AuthenticationError for a wrong token.
        """
        try:
            if self._uses_tcp:
                await self._connect(timeout_s, members_only, least_s)
            else:
                await self._fetch_config(timeout_s)
        # After a cancellation too, because the connections would otherwise be retried for ever.
        except BaseException:
            self.close()
            raise
        if self._refreshes_view:
            start = asyncio.get_running_loop().create_task
            self._refreshing = LastingTask(lambda: start(self._refresh_loop()), self._pause_peers)

    def open_soon(self, timeout_s: float, on_failure: Callable[[], None]) -> None:
        """Start to open the session in the background. Requests wait until it is open."""

        def on_done(task: asyncio.Task[None]) -> None:
            self.opening = None
            if task.cancelled() or task.exception():
                on_failure()

        self.opening = asyncio.get_running_loop().create_task(self.open(timeout_s))
        self.opening.add_done_callback(on_done)

    async def _connect(self, timeout_s: float, members_only: bool, least_s: float | None) -> None:
        """Ask more and more seeds for the view until one answers, then wait for a coordinator."""
        assert self._credentials is not None
        seeds, loop, view_s = self._seed_peers, asyncio.get_running_loop(), VIEW_TIMEOUT_S
        seeds.add(self._seeds)
        seeds.try_more()
        patience = Patience(timeout_s, least_s, loop.time())
        while not await self._refresh(view_s, patience.pause_s):
            is_late = patience.is_over(sign_of(seeds.peers), loop.time())
            if is_late or seeds.have_all_failed:
                if lack := lack_of_descriptors(_outcomes(seeds.peers)):
                    raise lack
                seeds.raise_if_refused()
            if is_late:
                raise self._not_let_in(patience.sign, seeds.peers)
            # A member that is connected but silent may be overloaded, so ask it less often.
            if any(peer.connected for peer in seeds.peers):
                view_s = min(2 * view_s, MAX_VIEW_TIMEOUT_S, max(VIEW_TIMEOUT_S, timeout_s))
            seeds.try_more()
        if not members_only:
            await self._first_coordinator(patience)

    def _not_let_in(self, sign: Sign, peers: Sequence[Peer]) -> ClusterNotFoundError:
        """Return the error for a failure to connect: either nothing answers, or it is too busy."""
        problems = [str(peer.problem) for peer in peers if peer.problem]
        why = "; ".join(problems[:SHOWN_ADDRESSES]) or "no answer"
        if sign is Sign.NONE:
            happened = f"no cluster answers at {_listed(self._seeds)}"
            advice = "check the address, and that the cluster is running"
            return reword(ClusterNotFoundError(), happened, advice, why)
        return ClusterBusyError(
            f"the cluster at {_listed(self._seeds)} accepts connections, but is too busy or hangs"
            f" ({why}); try again, and check the load of its machines"
        )

    def close(self) -> None:
        """Close all connections. Requests in flight end with an unknown outcome."""
        for task in (self.opening, self._refreshing, self._finding, self._renewing):
            if task is not None:
                task.cancel()
        self._seed_peers.close()
        if self._second_peer is not None:
            self._second_peer.close()
        self.channels.close()
        self.redialling.stop()

    async def is_answered(self) -> bool:
        """Return whether a member answers on an open connection, which proves the token valid."""
        # A coordinator in this process always answers, so the nodes behind it are asked instead.
        here: Any = self.channels.here
        members = self.channels.ordered() if here is None else here.node_channels()
        for channel in [channel for channel in members if channel.connected][:ASKED_MEMBERS]:
            timeout_s = ANSWER_S + 2 * (getattr(channel, "round_trip_s", None) or 0.0)
            answer = await call_channel(channel, VIEW, self.view_request, timeout_s)
            if answer is not None:
                if answer:  # the answer is empty if the view is unchanged
                    self.learn(answer)
                return True
            channel.listen()
            self.channels.coordinators.on_silent(channel, self.channels.now() - timeout_s)
            self.refresh_if_unhealthy(channel)
        return False

    async def connect_again(self, coordinator: Peer, timeout_s: float) -> Peer | None:
        """Open a second connection to a coordinator, or return None if that fails.

        Close the returned connection before calling this method again.
        """
        if self._second_peer is not None:  # still open if the last call was cancelled
            self._second_peer.close()
        self._second_peer = peer = self._peer(coordinator.address)
        if await peer.wait_connected(timeout_s):
            return peer
        peer.close()
        return None

    async def drain(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for the calls in flight to end."""
        if self._calls_in_flight:
            self._idle.clear()
            await _wait_for(self._idle, timeout_s)

    async def request(self, kind: int, fields: Sequence[Any], timeout_s: float) -> list[Any]:
        """Send an administrative request to each coordinator in turn, until one replies."""
        if self.opening is not None:
            await asyncio.wait([self.opening], timeout=timeout_s)
        left_s, ends_at = timeout_s, self.channels.now() + timeout_s
        while True:
            for channel in self.ordered():
                answer = await call_channel(channel, kind, fields, left_s)
                if answer is not None:
                    return answer
            left_s = ends_at - self.channels.now() - CONNECT_WAIT_S
            if left_s <= 0 or not self.redialling.is_active:
                raise self.own_fault() or ClusterNotFoundError(NO_ANSWER)
            await runtime.sleep(CONNECT_WAIT_S)

    def ordered(self, keys: Sequence[bytes] = ()) -> list[Channel]:
        """Return the coordinators in the order in which a request for `keys` should try them."""
        ordered = self.channels.ordered(keys)
        if not ordered or not ordered[0].connected:
            self._lost.set()
            _hurry(ordered)
        return ordered

    def hurry_if_unconnected(self) -> None:
        """Retry the connections sooner than planned, if no coordinator is connected."""
        if not self.is_connected:
            _hurry(self.channels.values())

    async def _first_coordinator(self, patience: Patience) -> None:
        """Wait until a coordinator is connected. Raises ClusterNotFoundError if none can be."""
        loop = asyncio.get_running_loop()
        patience.on_answered()
        while not self.is_connected:
            peers = [peer for peer in self.channels.values() if isinstance(peer, Peer)]
            if patience.is_over(sign_of(peers), loop.time()):
                if patience.sign is not Sign.NONE:
                    raise self.own_fault() or self._not_let_in(patience.sign, peers)
                addresses = [(record.host, record.port) for record in serving(self.view)]
                at = _listed(addresses) or "any address"
                raise self.own_fault() or ClusterNotFoundError(
                    f"the cluster at {_listed(self._seeds)} answers, but no coordinator can be"
                    f" reached from here at {at}; connect to a coordinator's address or forwarded"
                    " port, and check with `dynamo-ray status` that the coordinators are up"
                )
            self._connected.clear()
            # If connecting has been slow, reuse the seed's connection instead of opening another.
            if not (patience.is_crowded and self._use_forwarded(True)):
                await _wait_for(self._connected, patience.pause_s)
                self._use_forwarded()
            if not len(self.channels):
                await self._refresh()
            self.channels.update()

    async def _fetch_config(self, timeout_s: float) -> None:
        """Get the view and the config from a channel that was given to the constructor."""
        for channel in self.channels.values():
            answer = await call_channel(channel, VIEW, (), timeout_s)
            if answer is not None:
                self.learn(answer)
                if hasattr(channel, "follow_settings"):  # a coordinator in this process
                    channel.follow_settings(self.learn)
                return
        raise ClusterNotFoundError(NO_ANSWER)

    async def _refresh_loop(self) -> None:
        """Keep the view, the choice of coordinators and the token up to date."""
        # Start with a short interval, because the first member to answer may not yet know all
        # members of a new cluster.
        backoff = Backoff(MIN_REFRESH_S, REFRESH_S)
        while True:
            if not all(channel.connected for channel in self.channels.values()):
                backoff.reset()
            await _wait_for(self._lost, backoff.next_s())
            await runtime.sleep(LOST_S)
            self._lost.clear()
            # Choose the coordinators before the refresh too, which may wait long for silent ones.
            self.channels.update()
            if not await self._refresh() and self._uses_tcp:
                self._try_nodes()
                await self._ask_for_view(self._seed_peers.peers)
            self._use_forwarded()
            self.channels.update()
            self._check_token()

    def _use_forwarded(self, also_advertised: bool = False) -> bool:
        """If no coordinator is connected, use the seeds that lead to one, such as tunnels.

        Returns whether a coordinator is connected afterwards.
        """
        if not self.is_connected:
            for peer in self._seed_peers.take_coordinators(serving(self.view), also_advertised):
                self.channels.forward_through(_text(peer.address), peer)
        return self.is_connected

    @property
    def is_forwarded(self) -> bool:
        """Whether the session reaches the cluster only through a tunnel or a load balancer."""
        known = {(record.host, record.port) for record in self.view.records.values()}
        reached = {peer.address for peer in self._peers() if peer.connected}
        return (reached or self._last_reached).isdisjoint(known) and bool(self._last_reached)

    def rename(self, name: ClientName) -> None:
        """Tell the coordinators this client's name, if it has changed."""
        if name != self.name:
            self.name = name
            for connection in self._connections():
                connection.send(NAME, name)

    def connected_members(self) -> list[Channel]:
        """Return the connected coordinators, the best one first, and then the connected seeds."""
        return [
            channel for channel in (*self.ordered(), *self._seed_peers.peers) if channel.connected
        ]

    def _peers(self) -> list[Peer]:
        channels = *self.channels.values(), *self._seed_peers.peers, self._second_peer
        return [channel for channel in channels if isinstance(channel, Peer)]

    def _pause_peers(self) -> None:
        for peer in self._peers():
            peer.pause()

    def _connections(self) -> list[Connection]:
        return [peer.connection for peer in self._peers() if peer.connection]

    def _check_token(self) -> None:
        """Look for a new token if the members announce one, or refuse the present one."""
        codes = (getattr(peer.problem, "code", None) for peer in self._peers())
        is_refused = not self.is_connected and RefusalCode.WRONG_TOKEN in codes
        if self.renew is None:
            if is_refused and not self._is_refused:
                _log.warning(REFUSED)
        elif (is_refused or self.wanted_token_id) and _has_ended(self._renewing):
            work = self._renew_token(self.renew, b"" if is_refused else self.wanted_token_id)
            self._renewing = asyncio.get_running_loop().create_task(work)
        if is_refused:
            self.redialling.stop()
        self._is_refused = is_refused
        self._refusal.on_check(is_refused, runtime.monotonic())

    async def _renew_token(self, renew: Renew, wanted_id: bytes) -> None:
        began_s = runtime.monotonic()
        try:
            if credentials := await renew(wanted_id):
                self._credentials, self._refusal = credentials, TokenRefusal()
                for peer in self._peers():
                    peer.credentials = self.restricted(credentials)
        except Exception as error:
            _log.debug("failed to look up the cluster's new token: %s", error)
        self._refusal.on_looked_up("token", began_s)
        await runtime.sleep(FIND_S)

    def _try_nodes(self) -> None:
        """Connect to the seeds and nodes, and look the cluster up, if no coordinator answers."""
        nodes = [(record.host, record.port) for record in self.view.nodes().values()]
        self._try([*self._seeds, *nodes])
        if self._find is not None and _has_ended(self._finding):
            self._finding = asyncio.get_running_loop().create_task(self._look_up(self._find))

    async def _look_up(self, find: Find) -> None:
        began_s = runtime.monotonic()
        try:
            self._try(await find())
        except Exception as error:
            _log.debug("failed to look up the cluster's addresses: %s", error)
        # A lookup through Ray also returns the token, so it counts as an attempt to renew that.
        self._refusal.on_looked_up("addresses", began_s)
        await runtime.sleep(FIND_S)

    def _try(self, addresses: Sequence[Address]) -> None:
        self._seed_peers.add(addresses)
        self._seed_peers.try_more()

    @property
    def config(self) -> ClusterConfig:
        """The cluster config, as received from a member.

        Raises ClusterConfigError if it has not arrived, or has a format unknown to this release.
        """
        # Reads and writes do not need the config, so they work even if this raises.
        if isinstance(self._config, ValueError):
            raise self._config
        return self._config

    def placement(self) -> Placement:
        """Return the owners of all partitions according to this session's view of the cluster."""
        return placed(self.config, self.view)

    def _ring(self) -> Ring | None:
        return None if isinstance(self._config, ValueError) else self.placement().ring

    async def _refresh(
        self, timeout_s: float = VIEW_TIMEOUT_S, wait_s: float = CONNECT_WAIT_S
    ) -> bool:
        """Fetch the membership from a coordinator or a seed; return whether one answered."""
        channels, seeds = self.channels.ordered(), self._seed_peers
        ordered = sorted([*channels, *seeds.peers], key=self.channels.is_unhealthy)
        source = await self._ask_for_view(ordered, timeout_s, wait_s)
        if source in channels:
            seeds.close()
        return source is not None

    async def _ask_for_view(
        self,
        channels: Sequence[Channel],
        timeout_s: float = VIEW_TIMEOUT_S,
        wait_s: float = CONNECT_WAIT_S,
    ) -> Channel | None:
        """Ask `channels` for the membership, waiting briefly for those that are still connecting.

        Returns the first channel that answers, or None.
        """
        self._connected.clear()
        if source := await self._ask_connected(channels, timeout_s):
            return source
        unconnected = [channel for channel in channels if not channel.connected]
        await _wait_for(self._connected, wait_s)
        return await self._ask_connected(unconnected, timeout_s)

    async def _ask_connected(self, channels: Sequence[Channel], timeout_s: float) -> Channel | None:
        for channel in channels:
            if channel.connected:
                limit_s = timeout_s + 2 * (getattr(channel, "round_trip_s", None) or 0.0)
                answer = await call_channel(channel, VIEW, self.view_request, limit_s)
                if answer:  # the answer is empty if the view is unchanged
                    self.learn(answer)
                if answer is not None:
                    return channel
        return None

    @property
    def view_request(self) -> tuple[bytes, bool]:
        """The fields of a request for the changes of the view. Pass the reply to `learn`."""
        return self._digest, True

    def learn(self, fields: list[Any]) -> None:
        """Take in a member's reply to `view_request`. A malformed reply is ignored."""
        try:
            self.view = merge_views(self.view, view_from(fields[0]))
            if fields[1] not in (None, self._config_json):
                self._learn_config(fields[1])
        except ValueError, TypeError, IndexError:
            return
        self._digest = fields[2] if len(fields) > 2 else self._digest
        self._wanted_id = fields[3][0] if len(fields) > 3 else b""
        self.channels.follow(self.view)

    def _learn_config(self, text: str) -> None:
        parsed = dict(json.loads(text))
        self._config_json, self._cluster_id = text, parsed.get("cluster_id")
        try:
            self._config = config = config_from(parsed)
            self.settings = config.settings
        except ValueError as error:  # the config of a newer release may have unknown settings
            self._config = error

    def _peer_of(self, record: MemberRecord) -> Peer:
        return self._open_peer((record.host, record.port), record.name)

    def _open_peer(self, address: Address, name: str) -> Peer:
        peer = self._peer(address, name)
        peer.start()
        return peer

    def _peer(self, address: Address, name: str = "") -> Peer:
        assert self._credentials is not None
        on_heard = partial(self.channels.on_heard, name)
        hooks = Hooks(partial(self._on_up, name), self._on_down, on_heard)
        credentials = self.restricted(self._credentials)
        return Peer(address, credentials, rng=runtime.rng(), hooks=hooks, options=self.options)

    def _on_up(self, name: str, connection: Connection) -> None:
        self._connected.set()
        self._last_reached = {peer.address for peer in self._peers() if peer.connected}
        if self.name is not None:  # nodes ignore this message
            connection.send(NAME, self.name)
        self.channels.on_connected(name, connection.own_host)

    def _on_down(self, reason: str) -> None:
        self._deployment.on_down()
        if reason != CLOSED_HERE:
            self._lost.set()
            self.redialling.on_lost()
        self.on_lost()

    def refresh_if_unhealthy(self, channel: Channel) -> None:
        """Look for other coordinators soon if this one is unhealthy, since it may have left."""
        if self.channels.is_unhealthy(channel) or not channel.connected:
            self._lost.set()
            # Switch to another coordinator now, since the refresh may wait long for silent ones.
            if self.channels.has_one_to_exchange:
                asyncio.get_running_loop().call_soon(self.channels.update)

    def begun(self) -> None:
        """Count a call as in flight, for `drain`."""
        self._calls_in_flight += 1

    def ended(self) -> None:
        self._calls_in_flight -= 1
        if not self._calls_in_flight:
            self._idle.set()


async def _wait_for(event: asyncio.Event, timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()


def _text(address: Address) -> str:
    return f"{address[0]}:{address[1]}"


def _listed(addresses: Sequence[Address]) -> str:
    shown, more = (
        ", ".join(map(_text, addresses[:SHOWN_ADDRESSES])),
        len(addresses[SHOWN_ADDRESSES:]),
    )
    return f"{shown} and {more} more" if more else shown


def _has_ended(task: asyncio.Task[None] | None) -> bool:
    return task is None or task.done()


def _outcomes(peers: Sequence[Peer]) -> Outcomes:
    """Return the outcome of the last attempt to connect to each address that has been tried."""
    failed = {peer.address: peer.problem for peer in peers if peer.problem and not peer.closed}
    return [*failed.values(), *(None for peer in peers if peer.connected)]


def _hurry(channels: Iterable[Channel]) -> None:
    """Shorten the pauses between attempts to connect, so that calls work soon after a restart."""
    for channel in channels:
        if isinstance(channel, Peer):
            channel.hurry()
