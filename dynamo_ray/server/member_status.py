"""Reports a member's status, and where it would look for a key."""

import json
from collections.abc import Callable
from typing import Any, Protocol

from dynamo_ray import native
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.delays import Stalls
from dynamo_ray.core.membership.detector import FailureDetector, Silence
from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View
from dynamo_ray.core.membership.ring import Ring, partition_of
from dynamo_ray.core.messages.kinds import LOCATED
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.release import VERSION
from dynamo_ray.process import runtime
from dynamo_ray.server.ray_worker import advice
from dynamo_ray.server.time_driver import TimeDriver
from dynamo_ray.wire.listener import Listener
from dynamo_ray.wire.peers import Peer


class Observed(Protocol):
    """The parts of a member that its status shows."""

    config: ClusterConfig
    detector: FailureDetector
    peers: dict[bytes, Peer]
    time: TimeDriver
    listener: Listener | None
    longest_stall_s: float
    started_at: float
    actor_advice: Callable[[], list[str]]

    @property
    def record(self) -> MemberRecord | None: ...

    @property
    def view(self) -> View: ...

    @property
    def ring(self) -> Ring: ...

    def metrics(self) -> dict[str, Rows]: ...

    def silences(self) -> dict[bytes, float]: ...


class MemberStatus:
    """Describes a member. Nodes and coordinators add fields of their own."""

    def __init__(self, member: Observed, stalls: Stalls) -> None:
        self._member = member
        self._stalls = stalls

    def summary(self) -> dict[str, Any]:
        member = self._member
        now = runtime.monotonic()
        return {
            **self.address(),
            "version": VERSION,
            "suspected": {self.name(node): round(s, 3) for node, s in member.silences().items()},
            "longest_hold_ms": round(member.longest_stall_s * 1000, 1),
            "stall_ms": self._stalls.ms(now),
            "uptime_s": round(runtime.wall_s() - member.started_at, 1),
            "clock_offset_s": member.time.error_s,
            "epoch": member.ring.epoch.hex(),
            "advice": [
                *advice(),
                *native.advice(),
                *self._listener_advice(),
                *member.actor_advice(),
            ],
            "metrics": member.metrics(),
            "tls": {} if member.listener is None else member.listener.lock.status(),
        }

    def of_peers(self) -> dict[str, Any]:
        """Return the part of the status that has an entry for each node."""
        member = self._member
        now = runtime.monotonic()
        silence_of = member.detector.silence_of
        return {
            "heard": {self.name(node): _rounded(silence_of(node, now)) for node in member.peers},
            "connected": sorted(self.name(n) for n, p in member.peers.items() if p.connected),
        }

    def address(self) -> dict[str, Any]:
        member = self._member
        return {
            "name": member.record.name if member.record else "",
            "role": member.record.role if member.record else "",
            "address": f"{member.record.host}:{member.record.port}" if member.record else "",
        }

    def _listener_advice(self) -> list[str]:
        member = self._member
        if member.listener is None or member.record is None:
            return []
        return [
            f"{member.record.name}: {text}"
            for text in (*member.listener.lock.advice(runtime.wall_s()), *member.listener.advice())
        ]

    def where(self, key: bytes) -> dict[str, Any]:
        member = self._member
        partition = partition_of(key, member.ring.partitions)
        preference = member.ring.preference(partition)
        n = member.config.settings.n
        return {
            "partition": partition,
            "owners": [self.name(node) for node in preference[:n]],
            "stand_ins": [self.name(node) for node in preference[n:]],
            "suspected": sorted(self.name(node) for node in member.detector.suspected),
        }

    def reply_where(self, connection: Any, call: int, fields: list[Any]) -> None:
        if len(fields) == 1 and type(fields[0]) is bytes:
            connection.reply(call, LOCATED, (json.dumps(self.where(fields[0])),))
        else:
            text = "a WHERE request must contain exactly one key, as bytes"
            connection.reply(call, Refused.KIND, (int(Code.BAD_REQUEST), text))

    def name(self, node: bytes) -> str:
        member = self._member
        known = member.view.records.get((NODE_ROLE, node))
        if known is not None:
            return known.name
        found = next((m.name for m in member.config.members if m.node == node), None)
        return found or node.hex()


def _rounded(silence: Silence) -> dict[str, float]:
    return {name: round(number, 3) for name, number in silence._asdict().items()}
