"""Passes reports of missed copies, repair requests and the load to core/node/health.py."""

import json
from collections.abc import Callable, Mapping
from typing import Any

from dynamo_ray.core.membership.missed_copies import MissedCopies
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.kinds import NOTED, REPAIRED
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.node.health import NodeHealth
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.pace import busy_time_s
from dynamo_ray.process import runtime
from dynamo_ray.server.member_server import MemberServer, reply_to
from dynamo_ray.server.missed_reports import report_missed
from dynamo_ray.wire.keys import PEER

MEMBERS_ONLY = Refused(Code.FORBIDDEN, "only cluster members may report missed copies, not clients")
BAD_REPORT = Refused(
    Code.BAD_REQUEST, "a report of missed copies needs a node's id and a list of partition numbers"
)


class HealthDriver:
    """`is_new` says that the node starts for the first time, in a new cluster."""

    def __init__(
        self, member: MemberServer, node: Node, name: Callable[[bytes], str], is_new: bool
    ) -> None:
        self._member, self._name = member, name
        self._health = NodeHealth(node, member.settings.times, name, is_new)
        self._relayed = MissedCopies(may_relay=False)
        self._drain_ends_s: float | None = None

    def on_view(self) -> None:
        self._health.on_view(self._member.view)

    def on_drain(self, deadline_s: float | None) -> None:
        """Note the Unix time at which Ray ends this machine: 0 if unknown, None without a drain."""
        self._drain_ends_s = deadline_s
        self._health.on_drain(bool(deadline_s))

    def _drain(self) -> dict[str, float | None]:
        if (ends_s := self._drain_ends_s) is None:
            return {}
        return {"left_s": round(max(0.0, ends_s - runtime.wall_s()), 1) if ends_s else None}

    @property
    def is_idle(self) -> bool:
        return not self._relayed.owners

    def on_awake(self, now_s: float) -> None:
        self._health.on_awake(now_s)

    def on_tick(self) -> None:
        now_s = runtime.monotonic()
        self._health.on_tick(now_s)
        report_missed(self._member, self._relayed, now_s)

    def missed_partitions(self) -> set[int]:
        return self._health.missed_partitions(runtime.monotonic())

    def measure_load(self, now_s: float) -> None:
        self._health.on_load(now_s, busy_time_s(*runtime.thread_times_s()))

    def on_repair(
        self, connection: Any, call: int, fields: list[Any], unreachable: frozenset[bytes]
    ) -> None:
        # Clients may request a plain repair, since the work is limited and harmless.
        accepts_loss = len(fields) == 2 and fields[1] is True and connection.role == PEER
        partition = fields[0] if len(fields) == 1 or accepts_loss else None
        count = self._member.ring.partitions
        if type(partition) is not int or not -1 <= partition < count:
            refused = Refused(
                Code.BAD_REQUEST,
                f"a repair request needs a partition number from 0 to {count - 1}, or -1 for all",
            )
            reply_to(connection, call, Refused.KIND, to_fields(refused))
            return
        wanted = range(count) if partition < 0 else (partition,)
        status = self._health.on_demand(wanted, unreachable, accepts_loss)
        reply_to(connection, call, REPAIRED, (json.dumps(status),))

    def on_report(self, connection: Any, call: int, fields: list[Any]) -> None:
        if connection.role != PEER or not self._is_valid(fields):
            refused = BAD_REPORT if connection.role == PEER else MEMBERS_ONLY
            reply_to(connection, call, Refused.KIND, to_fields(refused))
            return
        owner, partitions = fields
        if owner == self._member.me:
            self._health.on_missed(partitions)
        elif owner in self._member.peers:
            self._relayed.add(owner, partitions)
        reply_to(connection, call, NOTED, ())

    def _is_valid(self, fields: list[Any]) -> bool:
        match fields:
            case [bytes(), [*partitions]]:
                count = self._member.ring.partitions
                return all(type(one) is int and 0 <= one < count for one in partitions)
        return False

    def complete(self, status: Mapping[str, Any]) -> dict[str, Any]:
        """Return the node's `status` with its missed writes and its progress."""
        return {
            **self._health.complete(status, runtime.monotonic()),
            "skipped": sorted(map(self._name, self._relayed.owners)),
            "drain": self._drain(),
        }
