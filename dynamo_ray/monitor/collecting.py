"""Collects the status of all members repeatedly, over persistent connections.

Each poll has a deadline, and each member has at most one request in flight. A member that misses
the deadline is reported as "silent", or as "down" if its port accepts no connections.
"""

import asyncio
import json
import time
from dataclasses import replace
from typing import Any

from dynamo_ray.admin.status import (
    RELAYED,
    REQUEST_S,
    UNREACHABLE,
    connect_to,
    is_listening,
    members_in,
    raise_if_cut_off,
    relayed_status,
    silent_status,
    status_from,
)
from dynamo_ray.client.transport.own_faults import (
    lack_of_descriptors,
    refused_release,
    refused_token,
)
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.kinds import STATUS, STATUS_SUMMARY, STATUSED, VIEW, VIEWED
from dynamo_ray.monitor.samples import Owners, Sample
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.errors import CallError, WireError
from dynamo_ray.wire.keys import Credentials
from dynamo_ray.wire.options import Options

TIMEOUT_S = 0.8
RELAY_AFTER_S = 0.2  # without a connection, which a firewall may drop in silence
StatusReply = dict[str, Any] | None


class Collector:
    """Polls the status of all members of a cluster. Must be used on the session's event loop."""

    def __init__(self, session: Session, credentials: Credentials) -> None:
        self._session = session
        self._credentials = credentials
        self._options = replace(session.options, connect_s=REQUEST_S)
        self._connections: dict[str, _MemberConnection] = {}
        self._placement: Placement | None = None
        self._owners: Owners = ()
        self._turn = 0
        self._is_outside = session.is_forwarded  # no node has answered directly of late

    async def poll(self, within_s: float = TIMEOUT_S) -> Sample:
        """Request every member's status, and return the replies that arrive within `within_s`.

        Raises ClusterConfigError if the cluster's config was written by a newer release,
        AuthenticationError for a revoked token, UnavailableError for a lack of descriptors, and
        ClusterNotFoundError while the only way to the cluster, a forwarded port, is cut off.
        """
        began, at = time.perf_counter(), time.time()
        placement = self._current_placement()
        members = self._connect_to(members_in(placement.view))
        if members:
            queries = [member.query() for member in members.values()]
            self._query_view([*members.values()])
            await asyncio.wait(queries, timeout=within_s)
        direct = [one for one in members.values() if not one.is_relayed]
        outcomes = [one.problem for one in direct if one.problem or one.connection]
        # A session that can look up its new token knows best when to give up.
        refusal = self._session.own_fault() if self._session.renew else refused_token(outcomes)
        if fault := lack_of_descriptors(outcomes) or refused_release(outcomes) or refusal:
            raise fault
        answers = {name: member.answer() for name, member in members.items()}
        if self._is_outside:
            raise_if_cut_off(answers.values())
        if nodes := [one for one in answers.values() if one and one.get("role") == NODE_ROLE]:
            self._is_outside = all(one.get(RELAYED) for one in nodes)
        status, metrics = status_from(placement, answers)
        took_s = time.perf_counter() - began
        return Sample(at, took_s, status, self._owners, metrics)

    def close(self) -> None:
        for member in self._connections.values():
            member.close()
        self._connections.clear()

    def _current_placement(self) -> Placement:
        before = self._placement
        placement = before.learn(self._session.view) if before else self._session.placement()
        if before is None or placement.ring is not before.ring:
            names = {member.node: member.name for member in placement.ring.members}
            self._owners = tuple(
                tuple(names[node] for node in placement.ring.owners(partition))
                for partition in range(placement.ring.partitions)
            )
        self._placement = placement
        return placement

    def _connect_to(self, records: list[MemberRecord]) -> dict[str, _MemberConnection]:
        before, self._connections = self._connections, {}
        credentials = self._session.current(self._credentials)
        is_renewed, self._credentials = credentials.key != self._credentials.key, credentials
        for record in records:
            member = None if is_renewed else before.get(record.name)
            if member is None or member.target != (record.member, record.host, record.port):
                member = _MemberConnection(record, self._credentials, self._options, self._session)
            self._connections[record.name] = member
        for name, member in before.items():
            if self._connections.get(name) is not member:
                member.close()
        return self._connections

    def _query_view(self, members: list[_MemberConnection]) -> None:
        # Each poll fetches a view, so that joining and leaving members are noticed quickly.
        # Rotate through the members, because any one of them may be cut off from the others.
        self._turn += 1
        member = members[self._turn % len(members)]
        relays = self._session.connected_members() if member.is_relayed else []
        if (connection := member.connection or next(iter(relays), None)) is not None:
            request = self._session.view_request
            connection.call(VIEW, request, self._on_view, lambda failure: None, REQUEST_S)

    def _on_view(self, kind: int, fields: list[Any]) -> None:
        if kind == VIEWED:
            self._session.learn(fields)


class _MemberConnection:
    def __init__(
        self, record: MemberRecord, credentials: Credentials, options: Options, session: Session
    ) -> None:
        self.is_relayed = False  # its last status came through a coordinator
        self._session = session
        self._direct: asyncio.Task[StatusReply] | None = None  # may outlast a relayed query
        self.target = record.member, record.host, record.port
        self.connection: Connection | None = None
        self.problem: WireError | None = None  # why the last attempt to connect failed
        self._record = record
        self._credentials = credentials
        self._options = options
        self._querying: asyncio.Task[StatusReply] | None = None
        self._is_listening = True  # whether the member's port is believed to accept connections
        self._hangs = False
        self._is_dropped = False  # the last attempt to connect was not even refused

    def query(self) -> asyncio.Task[StatusReply]:
        if self._querying is None or self._querying.done():
            self._querying = asyncio.get_running_loop().create_task(self._query())
        return self._querying

    def answer(self) -> StatusReply:
        if self._querying is not None and self._querying.done():
            return self._querying.result()
        silent = silent_status(self._record)
        if self._is_listening or self.is_relayed:
            return silent
        return silent | {"state": UNREACHABLE} if self._is_dropped else None

    def close(self) -> None:
        for task in filter(None, (self._querying, self._direct)):
            task.cancel()
        self._disconnect()

    async def _query(self) -> StatusReply:
        if self._direct is None or self._direct.done():
            self._direct = asyncio.get_running_loop().create_task(self._query_directly())
        direct, relayed = self._direct, None
        await asyncio.wait([direct], timeout=0 if self.is_relayed else RELAY_AFTER_S)
        if asks := self.connection is None and not (direct.done() and direct.result()):
            relayed = await relayed_status(self._session, self._record, (STATUS_SUMMARY,))
        self.is_relayed = bool(relayed and relayed.get(RELAYED))
        if self.is_relayed:
            return relayed
        answer = await direct
        if answer is None and not asks:
            return await relayed_status(self._session, self._record, (STATUS_SUMMARY,))
        return answer or relayed

    async def _query_directly(self) -> StatusReply:
        answer = await self._request()
        if answer is None and await self._reach():  # the member may have restarted
            answer = await self._request()
        return answer or (silent_status(self._record) if self._is_listening else None)

    async def _request(self) -> StatusReply:
        connection = self.connection
        if connection is None:
            return None
        try:
            kind, fields = await connection.request(STATUS, (STATUS_SUMMARY,), REQUEST_S)
            if kind == STATUSED:
                return dict(json.loads(fields[0]))
        except CallError, ValueError, TypeError, IndexError:
            pass
        # A hung process keeps its connections open, so a closed one means that the process exited.
        self._is_listening = connection.connected
        self._disconnect()  # the process or the network hangs, so reconnect next time
        return None

    async def _reach(self) -> bool:
        loop = asyncio.get_running_loop()
        began = loop.time()
        try:
            self.connection = await connect_to(self._record, self._credentials, self._options)
        except WireError as error:
            self.problem = error
            is_late = loop.time() - began > 0.9 * REQUEST_S
            # Once its backlog is full, a hung process neither accepts nor refuses connections.
            self._hangs = is_late and (self._hangs or await is_listening(self._record))
            self._is_listening, self._is_dropped = self._hangs, is_late
            return False
        self._is_listening, self._hangs, self.problem = True, False, None
        self._is_dropped = False
        return True

    def _disconnect(self) -> None:
        connection, self.connection = self.connection, None
        if connection is not None:
            connection.close()
