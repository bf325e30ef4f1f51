"""Direct connections from an admin command to a cluster's storage nodes."""

import asyncio
import json
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import closing, suppress
from typing import Any

from dynamo_ray.client.transport.channels import call_channel
from dynamo_ray.client.transport.own_faults import raise_own_fault
from dynamo_ray.client.transport.relaying import relay
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.membership.membership import MemberRecord, View, view_from
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.encoding import BadMessageError, from_fields, to_fields
from dynamo_ray.core.messages.kinds import (
    STATUS,
    STATUS_SUMMARY,
    STATUSED,
    UNANSWERED,
    VIEW,
    VIEWED,
)
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.read_only import ONLY_READS
from dynamo_ray.errors import ReadOnlyTokenError, UnavailableError
from dynamo_ray.wire.connections import Connection
from dynamo_ray.wire.errors import CallError, Failure, WireError
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import Credentials
from dynamo_ray.wire.options import Options

ANSWER_S = 5.0
COORDINATOR_S = 1.0  # gossip tells the nodes within this time anyway
RECONNECT_S = 5.0
SHOWN_NODES = 8
MAX_PAUSES = 12  # of that length, after repeated time-outs


class NodeConnections:
    def __init__(
        self,
        placement: Placement,
        credentials: Credentials,
        view: Callable[[], View] = View,
        again_s: float | None = None,
    ) -> None:
        self._placement = placement
        self._credentials = credentials
        self._view = view  # returns the caller's latest view, which is merged into ours
        self._again_s = RECONNECT_S if again_s is None else again_s
        self._connections: dict[bytes, Connection] = {}
        self._problems: dict[bytes, WireError | None] = {}  # of the last attempts to connect
        self._reaching = asyncio.Lock()
        self._not_before: dict[bytes, float] = {}
        self._timeouts = Counter[bytes]()
        self._has_discovered = False
        self._session: Session | None = None
        self._view_request = b"", True  # with the digest of some view that `placement` includes

    @classmethod
    def of(cls, session: Session, credentials: Credentials) -> NodeConnections:
        nodes = cls(session.placement(), credentials, lambda: session.view)
        nodes._session = session
        return nodes

    @property
    def placement(self) -> Placement:
        self._placement = self._placement.learn(self._view())
        return self._placement

    @property
    def ring(self) -> Ring:
        return self.placement.ring

    async def discover(self, view_request: tuple[bytes, bool] | None = None) -> None:
        """Connect to all nodes and merge their views, repeating until no new node is discovered.

        With the `view_request` of the caller's session, no member sends what that session knows.
        """
        self._view_request = view_request or self._view_request
        # A coordinator may already use a new node that no other node has heard of.
        await asyncio.gather(*map(self._learn_from, serving(self.placement.view)))
        visited: set[bytes] = set()
        while new := [one.node for one in self.ring.members if one.node not in visited]:
            visited.update(new)
            await self.reach(new)
            await self.learn(new)
        self._has_discovered = True
        raise_own_fault(self._problems.values())
        await self.raise_if_outside()

    async def raise_if_outside(self) -> None:
        """Raise an error if no node has been reached, although a coordinator hears those tried."""
        if self._connections or self._session is None:
            return
        tried = {one.name for one in self.ring.members if one.node in self._problems}
        for member in self._session.connected_members()[:1]:
            answer = await call_channel(member, STATUS, (STATUS_SUMMARY,), ANSWER_S)
            heard = tried.difference(
                json.loads(answer[0]).get("suspected", tried) if answer else tried
            )
            if not heard:
                return
            # A node that has just died is not suspected yet.
            reply = await relay(self._session, min(heard), STATUS, (STATUS_SUMMARY,), COORDINATOR_S)
            if reply is not None and reply[0] != UNANSWERED:
                raise UnavailableError(1, 0, self._none_reached())

    def _none_reached(self) -> str:
        records = sorted(self.placement.view.nodes().values(), key=lambda one: one.name)
        shown = [f"{one.name} at {one.host}:{one.port}" for one in records[:SHOWN_NODES]]
        more = f" and {len(records) - len(shown)} more" * (len(records) > len(shown))
        return (
            "this needs the nodes themselves, which cannot be reached from here"
            f" ({', '.join(shown)}{more}); run it on a machine that can reach them"
        )

    async def learn(self, nodes: Sequence[bytes]) -> None:
        for reply in (await self.ask_all(nodes, VIEW, self._view_request)).values():
            self._on_view(reply)

    async def _learn_from(self, coordinator: MemberRecord) -> None:
        address, options = (coordinator.host, coordinator.port), Options(connect_s=COORDINATOR_S)
        with suppress(WireError, CallError):
            with closing(await connect(*address, self._credentials, options=options)) as connection:
                self._on_view(await connection.request(VIEW, self._view_request, COORDINATOR_S))

    def _on_view(self, reply: tuple[int, list[Any]] | None) -> None:
        if reply is not None and reply[0] == VIEWED:
            with suppress(TypeError, ValueError, IndexError):
                self._placement = self._placement.learn(view_from(reply[1][0]))
                self._view_request = reply[1][2], True

    def unconnected(self, nodes: Sequence[bytes]) -> list[bytes]:
        """Return those of `nodes` that have no open connection. `reach` will try them again."""
        for node in nodes:
            if node in self._connections and not self._connections[node].connected:
                del self._connections[node]
        return [node for node in nodes if node not in self._connections]

    async def reach(self, nodes: Sequence[bytes]) -> None:
        if self._connections.keys() >= set(nodes):
            return
        async with self._reaching:  # a concurrent call waits for this one, even for other nodes
            now = asyncio.get_running_loop().time()
            missing = [node for node in nodes if node not in self._connections]
            due = [node for node in missing if self._not_before.get(node, now) <= now]
            self._not_before |= dict.fromkeys(due, now + self._again_s)
            problems = await asyncio.gather(*(self._connect(node) for node in due))
            self._problems.update(zip(due, problems, strict=True))

    async def raise_if_own_fault(self) -> None:
        """Raise an error if nodes are missing because of this client, such as its revoked token."""
        self._connections = {x: one for x, one in self._connections.items() if one.connected}
        self._not_before.clear()
        await self.reach([one.node for one in self.ring.members])
        raise_own_fault(self._problems.values())

    async def ask(
        self, node: bytes, kind: int, fields: Sequence[Any], timeout_s: float = ANSWER_S
    ) -> tuple[int, list[Any]] | None:
        """Send a request to a node. Return its reply as (kind, fields), or None on failure."""
        connection = self._connections.get(node)
        if connection is None:
            return None
        try:
            reply = await connection.request(kind, tuple(fields), timeout_s)
        except CallError as error:
            if self._connections.get(node) is connection:
                del self._connections[node]
                if error.failure is Failure.TIMED_OUT:
                    self._avoid(node)
            connection.close()
            return None
        if reply[0] == Refused.KIND and message_in(reply) == ONLY_READS:
            raise ReadOnlyTokenError(ONLY_READS.text)
        return reply

    def _avoid(self, node: bytes) -> None:
        # A node with a stalled disk accepts connections, and would delay every partition anew.
        pause_s = self._again_s * min(MAX_PAUSES, 2 * self._timeouts[node])
        self._timeouts[node] += 1
        self._not_before[node] = asyncio.get_running_loop().time() + pause_s

    async def ask_all(
        self, nodes: Collection[bytes], kind: int, fields: Sequence[Any] = ()
    ) -> dict[bytes, tuple[int, list[Any]] | None]:
        replies = await asyncio.gather(*(self.ask(node, kind, fields) for node in nodes))
        return dict(zip(nodes, replies, strict=True))

    async def statuses(self, nodes: Collection[bytes]) -> dict[bytes, dict[str, Any] | None]:
        return json_in(await self.ask_all(nodes, STATUS), STATUSED)

    async def ask_owner(
        self, node: bytes, epoch: bytes, message: Any, timeout_s: float = ANSWER_S
    ) -> Any:
        """Send `message` to a replica, and return the decoded reply, or None on failure.

        `epoch` is the version of the partition's owner list. A replica with another epoch refuses.
        """
        connection = self._connections.get(node)
        expires_ms = connection.remote_expiry(int(timeout_s * 1000)) if connection else 0
        fields = (expires_ms, epoch, *to_fields(message))
        return message_in(await self.ask(node, message.KIND, fields, timeout_s))

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()

    async def _connect(self, node: bytes) -> WireError | None:
        record = self.placement.view.nodes().get(node)
        if record is None:
            return None
        try:
            connection = await connect(record.host, record.port, self._credentials, server_id=node)
        except WireError as error:
            return error  # the caller reports the node as missing
        if self._has_discovered:  # it may know that a node reached earlier has been replaced
            try:
                self._on_view(await connection.request(VIEW, self._view_request, ANSWER_S))
            except CallError:
                connection.close()
                return None
        self._connections[node] = connection
        return None


def json_in(
    replies: dict[bytes, tuple[int, list[Any]] | None], kind: int
) -> dict[bytes, dict[str, Any] | None]:
    return {
        node: json.loads(reply[1][0]) if reply is not None and reply[0] == kind else None
        for node, reply in replies.items()
    }


def message_in(answer: tuple[int, list[Any]] | None) -> Any:
    try:
        return None if answer is None else from_fields(*answer)
    except BadMessageError:
        return None


def is_epoch_mismatch(answer: Any) -> bool:
    return isinstance(answer, Refused) and answer.code == Code.OTHER_EPOCH
