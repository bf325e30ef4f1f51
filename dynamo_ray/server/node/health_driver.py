"""Tells a node's repair schedule when writes may have been missed, and reports the work left."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from dynamo_ray.core.membership.health import work_left
from dynamo_ray.core.membership.levels import Level, published_level
from dynamo_ray.core.membership.missed_copies import MissedCopies
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.kinds import NOTED
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.node.progress import SAMPLE_S, Progress
from dynamo_ray.core.setting_changes import RATE_LIMITS
from dynamo_ray.process import runtime
from dynamo_ray.server.member import Member, monotonic_ms, reply_to
from dynamo_ray.server.missed_reports import report_missed
from dynamo_ray.wire.keys import PEER

MEMBERS_ONLY = Refused(Code.FORBIDDEN, "only cluster members may report missed copies, not clients")
BAD_REPORT = Refused(
    Code.BAD_REQUEST, "a report of missed copies needs a node's id and a list of partition numbers"
)


class HealthDriver:
    """`is_new` says that the node starts for the first time, in a new cluster."""

    def __init__(
        self, member: Member, node: Node, name: Callable[[bytes], str], is_new: bool
    ) -> None:
        self._member, self._node, self._name = member, node, name
        self._relayed = MissedCopies(may_relay=False)
        self._progress = Progress()
        self._limiters = dict(zip(RATE_LIMITS, (node.limiter, node.source.limiter), strict=True))
        self._coordinators: set[bytes] = set()
        times = member.settings.times
        self._stall_s = max(times.suspect_s, 3 * times.tick_s)
        self._awake_s: float | None = None
        self._sampled_s = 0.0
        self._drain_ends_s: float | None = None
        node.rounds.is_unused = is_new

    def on_view(self) -> None:
        records, rounds = serving(self._member.view), self._node.rounds
        rounds.has_old_coordinators = any(published_level(one) < Level.BLOCKS for one in records)
        before, self._coordinators = self._coordinators, {one.member for one in records}
        if before - self._coordinators:  # it may have ended before it could report missed copies
            rounds.on_missed(self._node.replica.owned)

    def on_drain(self, deadline_s: float | None) -> None:
        """Note the Unix time at which Ray ends this machine: 0 if unknown, None without a drain."""
        self._drain_ends_s = deadline_s
        self._node.on_drain(bool(deadline_s))

    def _drain(self) -> dict[str, float | None]:
        if (ends_s := self._drain_ends_s) is None:
            return {}
        return {"left_s": round(max(0.0, ends_s - runtime.wall_s()), 1) if ends_s else None}

    def on_tick(self) -> None:
        now_s, node = runtime.monotonic(), self._node
        node.rounds.is_unused &= not node.replica.queue.held
        self._check_absence(now_s)
        self._awake_s = now_s
        report_missed(self._member, self._relayed, now_s)
        for setting, limiter in self._limiters.items():
            self._progress.on_limit(setting, not limiter.allows(is_urgent=True))
        if now_s >= self._sampled_s + SAMPLE_S:
            self._sampled_s = now_s
            self._progress.on_sample(now_s, self._work_left())

    def _check_absence(self, now_s: float) -> None:
        """Notice that the node has just started, was stalled, or cannot write to its log."""
        if self._awake_s is None:
            was_absent = not self._node.rounds.is_unused
        else:
            was_absent = now_s - self._awake_s > self._stall_s
        if was_absent or self._node.admission.log_failed:
            self._node.rounds.on_absent(monotonic_ms())

    def _work_left(self) -> dict[str, int]:
        node = self._node
        return {
            "behind": node.rounds.behind,
            "doubted": len(node.replica.in_doubt),
            "hints": len(node.replica.hints),
            "votes": len(self._without_votes()),
            "unhealed": node.healer.status()["unhealed"] if node.healer is not None else 0,
            "transfers": node.source.status(self._name)["left"],
        }

    def _without_votes(self) -> set[int]:
        return set() if self._node.exact is None else self._node.exact.acceptor.without_votes

    def on_report(self, connection: Any, call: int, fields: list[Any]) -> None:
        if connection.role != PEER or not self._is_valid(fields):
            refused = BAD_REPORT if connection.role == PEER else MEMBERS_ONLY
            reply_to(connection, call, Refused.KIND, to_fields(refused))
            return
        owner, partitions = fields
        if owner == self._member.me:
            self._node.rounds.on_missed(partitions)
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
        now_s, rounds = runtime.monotonic(), self._node.rounds
        self._check_absence(now_s)  # a request can come before the first tick after a stall
        status = {**status, "behind": rounds.behind}
        self._progress.on_sample(now_s, work_left(status))
        return {
            **status,
            "behind_with": sorted(map(self._name, rounds.behind_with)),
            "skipped": sorted(map(self._name, self._relayed.owners)),
            "missing_votes": sorted(self._without_votes()),
            "progress": self._progress.status(now_s),
            "rate_limits": {name: one.bytes_per_s for name, one in self._limiters.items()},
            "drain": self._drain(),
            "limited_by": self._progress.limited_by,
        }
