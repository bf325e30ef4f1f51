"""Passes a client's question on to another member, which that client may be unable to reach.

Only questions that change nothing are passed on, and only to the members in the view.
"""

from collections.abc import Callable
from contextlib import closing
from typing import Any

from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.messages.kinds import ACTIVITY, STATUS, STATUS_SUMMARY, UNANSWERED, USAGE
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.server.member_server import MemberServer, reply_to
from dynamo_ray.wire.errors import BusyError, CallError, Failure, WireError
from dynamo_ray.wire.handshake_protocol import connect
from dynamo_ray.wire.keys import Credentials
from dynamo_ray.wire.options import Options

CONNECT_S = 0.5
MAX_TIMEOUT_MS = 90_000
MAX_RELAYED = 2048
BUSY = int(Code.OVERLOADED), "the coordinator relays too many requests; try again later"
MALFORMED = int(Code.BAD_REQUEST), "this request cannot be relayed; fix the client that sent it"


class Relay:
    def __init__(self, member: MemberServer, credentials: Callable[[], Credentials]) -> None:
        self._member, self._credentials = member, credentials
        self._relayed = 0  # in progress

    def on_request(self, connection: Any, call: int, fields: list[Any]) -> None:
        match fields:
            case [str(name), int(timeout_ms), int(kind), *body] if kind in (
                STATUS,
                USAGE,
                ACTIVITY,
            ):
                if kind == STATUS:  # its other fields are trusted, since they come from members
                    body = [STATUS_SUMMARY] * (STATUS_SUMMARY in body)
                timeout_s = max(1, min(timeout_ms, MAX_TIMEOUT_MS)) / 1000
            case _:
                reply_to(connection, call, Refused.KIND, MALFORMED)
                return
        member = self._member
        if member.record is not None and member.record.name == name:
            member.handle(connection, call, kind, body)
        elif self._relayed >= MAX_RELAYED:
            reply_to(connection, call, Refused.KIND, BUSY)
        else:
            self._relayed += 1
            member.spawn(self._relay(connection, call, name, kind, body, timeout_s))

    async def _relay(
        self, connection: Any, call: int, name: str, kind: int, body: list[Any], timeout_s: float
    ) -> None:
        view, reply = self._member.view, (UNANSWERED, ["down"])
        records = [one for one in (*view.nodes().values(), *serving(view)) if one.name == name]
        try:
            if records:
                reply = await self._ask(records[0], kind, body, timeout_s)
        except WireError as error:
            # A dead process drops the connection, and a hung one does not.
            hangs = isinstance(error, CallError) and error.failure is not Failure.LOST
            if hangs or isinstance(error, BusyError):
                reply = UNANSWERED, ["silent"]
        finally:
            self._relayed -= 1
        reply_to(connection, call, *reply)

    async def _ask(
        self, record: MemberRecord, kind: int, body: list[Any], timeout_s: float
    ) -> tuple[int, list[Any]]:
        peer = self._member.peers.get(record.member)
        if peer and peer.connection and record.member not in self._member.detector.suspected:
            return await peer.connection.request(kind, body, timeout_s)
        opening = connect(
            record.host,
            record.port,
            self._credentials(),
            options=Options(connect_s=CONNECT_S),
            patience_s=CONNECT_S,
            server_id=record.member if record.role == NODE_ROLE else None,
        )
        with closing(await opening) as connection:
            return await connection.request(kind, body, timeout_s)
