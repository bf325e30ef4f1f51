"""Serves the requests for `usage` between a node's other requests (core/node/usage.py)."""

from collections import deque
from collections.abc import Iterator
from typing import Any

from dynamo_ray.core.messages.kinds import USED
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.node.usage import UsageCount
from dynamo_ray.process import runtime
from dynamo_ray.server.member_server import MemberServer, reply_to
from dynamo_ray.server.node.command_driver import SliceDriver
from dynamo_ray.server.node.health_driver import HealthDriver

MAX_STARTS = 64
MAX_COUNTS = 4
MAX_COUNT_S = 1.0  # after which the client gets what has been counted, and asks for the rest
BUSY = int(Code.OVERLOADED), "too many others count this node's keys; try again later"
MALFORMED = int(Code.BAD_REQUEST), "a request for usage is malformed; fix the client that sent it"


class UsageDriver:
    """Runs a node's counts in turns. Together they take one place in the queue of bulk work."""

    def __init__(
        self, member: MemberServer, node: Node, health: HealthDriver, bulk: SliceDriver
    ) -> None:
        self._member, self._node, self._health, self._bulk = member, node, health, bulk
        self._counts: deque[tuple[Any, Iterator[bool]]] = deque()  # with their connections

    def on_request(self, connection: Any, call: int, fields: list[Any]) -> None:
        if not _is_valid(fields, self._member):
            reply_to(connection, call, Refused.KIND, MALFORMED)
        elif len(self._counts) >= MAX_COUNTS:
            reply_to(connection, call, Refused.KIND, BUSY)
        else:
            self._counts.append((connection, self._slices(connection, call, fields)))
            if len(self._counts) == 1:
                self._bulk.add(self._step)

    def _slices(self, connection: Any, call: int, fields: list[Any]) -> Iterator[bool]:
        prefix, starts, partitions, within_ms, anyway = fields
        even_if_behind = set(anyway)
        wall_ms, behind = self._member.time.wall_ms(), self._health.missed_partitions()
        count = UsageCount(self._node, prefix, starts, wall_ms, behind)
        ends_at = runtime.monotonic() + min(within_ms / 1000, MAX_COUNT_S)
        for partition in dict.fromkeys(partitions):
            for _ in count.slices(partition, partition in even_if_behind):
                yield True
            if count.counted and runtime.monotonic() >= ends_at:
                break
        reply_to(connection, call, USED, count.fields())

    def _step(self) -> None:
        (connection, slices), goes_on = self._counts[0], False
        try:
            goes_on = getattr(connection, "connected", True) and next(slices, False)
        finally:
            if goes_on:
                self._counts.rotate(-1)
            else:
                self._counts.popleft()
            if self._counts:
                self._bulk.add(self._step)


def _is_valid(fields: list[Any], member: MemberServer) -> bool:
    match fields:
        case [bytes(prefix), list(starts), list(partitions), int(), list(anyway)]:
            most = member.settings.limits.key_bytes + 100  # a start may begin with a namespace
            are_short = all(type(one) is bytes and len(one) <= most for one in (prefix, *starts))
            known = range(member.ring.partitions)
            are_known = all(type(one) is int and one in known for one in (*partitions, *anyway))
            return are_short and are_known and 0 < len(starts) <= MAX_STARTS
    return False
