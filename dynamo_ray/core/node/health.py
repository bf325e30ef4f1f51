"""Decides when a node may have missed writes, and how fast it catches up; reports the work left.

A node cannot know which writes it has missed. So its partitions fall behind
(core/anti_entropy/schedule.py) after a restart, a stall or a failed append, when a coordinator
leaves, and when one reports copies.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from dynamo_ray.core.membership.health import work_left
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.pool import serving
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.node.progress import SAMPLE_S, Progress
from dynamo_ray.core.node.status import repair_status
from dynamo_ray.core.setting_changes import RATE_LIMITS
from dynamo_ray.core.settings import Times


class NodeHealth:
    """The health of one node. `is_new` says that it starts for the first time, in a new cluster."""

    def __init__(
        self, node: Node, times: Times, name: Callable[[bytes], str], is_new: bool
    ) -> None:
        self._node = node
        self._work = node.background
        self._rounds = node.background.rounds
        self._name = name
        self._progress = Progress()
        limiters = self._work.limiter, self._work.source.limiter
        self._limiters = dict(zip(RATE_LIMITS, limiters, strict=True))
        self._coordinators: set[bytes] = set()  # of the last view
        self._stall_s = max(times.suspect_s, 3 * times.tick_s)
        self._ticked_s: float | None = None
        self._sampled_s = 0.0
        self._rounds.is_unused = is_new

    # ---- missed writes

    def on_view(self, view: View) -> None:
        coordinators = {record.member for record in serving(view)}
        if self._coordinators - coordinators:  # it may have ended before it could report copies
            self._rounds.on_missed(self._node.replica.owned)
        self._coordinators = coordinators

    def on_missed(self, partitions: Sequence[int]) -> None:
        self._rounds.on_missed(partitions)

    def on_awake(self, now_s: float) -> None:
        """Note that the node has not stalled, although a tick was left out."""
        self._ticked_s = now_s

    def on_tick(self, now_s: float) -> None:
        self._rounds.is_unused &= not self._node.replica.queue.held
        self._check_absence(now_s)
        self._ticked_s = now_s
        for setting, limiter in self._limiters.items():
            self._progress.on_limit(setting, not limiter.allows(is_urgent=True))
        if now_s >= self._sampled_s + SAMPLE_S:
            self._sampled_s = now_s
            self._progress.on_sample(now_s, self._work_left())

    def _check_absence(self, now_s: float) -> None:
        """Notice that the node has just started, was stalled, or cannot write to its log."""
        if self._ticked_s is None:
            was_absent = not self._rounds.is_unused
        else:
            was_absent = now_s - self._ticked_s > self._stall_s
        if was_absent or self._node.admission.log_failed:
            self._rounds.on_absent(int(now_s * 1000))

    def missed_partitions(self, now_s: float) -> set[int]:
        """Return the partitions in which this node may lack writes to ordinary or exact keys."""
        self._check_absence(now_s)  # a request can come before the first tick after a stall
        repairer = self._node.exact_keys.repairer
        return {*self._rounds.missed, *(repairer.missed_partitions() if repairer else ())}

    def on_demand(
        self, partitions: Sequence[int], unreachable: frozenset[bytes], accepts_loss: bool
    ) -> dict[str, Any]:
        """Begin an operator's repair, and return its status.

        With `accepts_loss`, the node votes on exact keys again although earlier votes were lost.
        """
        node = self._node
        if node.exact_keys.repairer is not None:
            node.exact_keys.repairer.on_demand(partitions)
        skipped = self._rounds.on_demand(partitions, unreachable)
        status = {**repair_status(node), "left_out": sorted(map(self._name, skipped))}
        if accepts_loss and node.exact is not None:
            status["without_votes"] = sorted(node.exact.accept_loss(partitions))
        return status

    # ---- the pace

    def on_load(self, now_s: float, busy_s: float) -> None:
        """Take the total time for which the event loop has wanted to run, after each tick."""
        self._work.idle_time.on_sample(now_s, busy_s, self._work.was_quiet)

    def on_drain(self, has_deadline: bool) -> None:
        """Lift all limits on transfers while the node's machine has a deadline to end."""
        self._work.source.limiter.is_lifted = has_deadline

    # ---- the work left

    def _work_left(self) -> dict[str, int]:
        repairer = self._node.exact_keys.repairer
        return {
            "behind": self._rounds.behind,
            "doubted": len(self._node.replica.in_doubt),
            "hints": len(self._node.replica.hints),
            "votes": len(self._without_votes()),
            "unhealed": repairer.status()["unhealed"] if repairer is not None else 0,
            "transfers": self._work.source.status(self._name)["left"],
        }

    def _without_votes(self) -> set[int]:
        return set() if self._node.exact is None else self._node.exact.acceptor.without_votes

    def complete(self, status: Mapping[str, Any], now_s: float) -> dict[str, Any]:
        """Return the node's `status` with its missed writes and its progress."""
        self._check_absence(now_s)  # a request can come before the first tick after a stall
        status = {**status, "behind": self._rounds.behind}
        self._progress.on_sample(now_s, work_left(status))
        return {
            **status,
            "behind_with": sorted(map(self._name, self._rounds.behind_with)),
            "missing_votes": sorted(self._without_votes()),
            "progress": self._progress.status(now_s),
            "rate_limits": {name: limiter.bytes_per_s for name, limiter in self._limiters.items()},
            "limited_by": self._progress.limited_by,
        }
