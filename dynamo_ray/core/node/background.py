"""Runs the work that a node does unasked on its ordinary keys, at the pace that clients leave.

    work                                 part            file in core/
    hinted handoff (Dynamo §4.6)         contact         handoff/
    anti-entropy (§4.7)                  rounds, sync    anti_entropy/schedule.py, initiator.py
    the rebuild of doubted partitions    rebuild         anti_entropy/rebuild.py
    the search for dead keys             sweeper         tombstones/scanner.py
    the removal of tombstones            reaper          tombstones/collector.py
    a drained node's phase               emptying        tombstones/emptying.py
    transfers of slots (§4.9)            source, target  transfer/source.py, target.py

Each part goes on at a tick, at a timer, and at the reply to its last request. While the log cannot
be written, a tick only delivers hints.
"""

from collections.abc import Mapping, Sequence

from dynamo_ray.core.anti_entropy.initiator import AntiEntropy
from dynamo_ray.core.anti_entropy.rebuild import Rebuild
from dynamo_ray.core.anti_entropy.schedule import RepairSchedule
from dynamo_ray.core.handoff.contact import Contact
from dynamo_ray.core.handoff.pace import Handoff
from dynamo_ray.core.membership.drained import record_id
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import (
    Effect,
    Wake,
)
from dynamo_ray.core.messages.messages import (
    Merge,
    Merged,
)
from dynamo_ray.core.messages.repair import (
    Confirm,
    Confirmed,
    Reap,
)
from dynamo_ray.core.messages.unions import (
    NodeRequest,
    PeerResult,
)
from dynamo_ray.core.node.write_admission import WriteAdmission
from dynamo_ray.core.pace import NEXT_TICK, IdleTime, Pacer, RateLimiter
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.tombstones.collector import Reaper
from dynamo_ray.core.tombstones.emptying import Emptying
from dynamo_ray.core.tombstones.scanner import Sweeper
from dynamo_ray.core.transfer.source import TransferSource
from dynamo_ray.core.transfer.target import TransferTarget

BURST_MS = 5  # makes up for timers that fire late


class BackgroundWork:
    """The parts above, and what paces them.

    idle_time  the share of the node's time that its clients leave
    limiter    limits handoff, anti-entropy and rebuilds together; `source` has its own
    is_quiet   whether no client has read or written since the last tick
    was_quiet  the same between the last two ticks

    `is_catching_up` says whether the node lacked writes that it could fetch, at the last tick.
    """

    def __init__(
        self,
        replica: Replica,
        admission: WriteAdmission,
        settings: Settings,
        ring: Ring,
        granted: Mapping[int, tuple[int, int]],
    ) -> None:
        self._replica = replica
        self._admission = admission
        self._ring = ring
        self.idle_time = IdleTime()
        self.limiter = RateLimiter(settings.limits.repair_bytes, 1.0, BURST_MS)
        self._pacer = Pacer()
        self.is_quiet = True
        self.was_quiet = True
        self.is_catching_up = False
        self.contact = Contact(replica.node)
        self._handoff = Handoff(replica, self.limiter)
        self.rounds = RepairSchedule(replica.node, ring, settings.times.repair_s)
        self.sync = AntiEntropy(replica, self.rounds, self.limiter, settings.limits.batch_bytes)
        self.rebuild = Rebuild(replica, ring, settings, self.limiter)
        self.reaper = Reaper(replica, ring, settings)
        self.emptying = Emptying(replica.node, self.reaper.backed_up, settings.w)
        self.sweeper = Sweeper(replica, self.reaper, settings.times)
        self.source = TransferSource(replica, settings)
        self.target = TransferTarget(replica, granted)

    @property
    def wake_ms(self) -> int:
        is_idle = self._replica.is_idle and self.source.is_idle and self.target.is_idle
        is_idle &= self.sync.current is None and self.idle_time.is_measured
        if not is_idle or self.is_catching_up or self.emptying.is_closed:
            return NEXT_TICK
        sweep_ms = self.sweeper.wake_ms(self._admission.memory.is_full)
        return min(sweep_ms, self.reaper.wake_ms, self.rounds.wake_ms)

    def deliver_hints(self, now_ms: int, unreachable: frozenset[bytes]) -> list[Effect]:
        """Send a block of hinted copies to each owner that can take one, once per tick."""
        self._replica.hints.is_busy = not self.is_quiet
        effects = self.contact.on_tick(self._replica.hints.owners(), unreachable)
        skipped = unreachable | self.contact.interrupted | self._admission.paused_peers(now_ms)
        return [*effects, *self._replica.on_tick(now_ms, skipped)]

    def on_tick(self, now_ms: int, unreachable: frozenset[bytes]) -> list[Effect]:
        self.was_quiet = self.is_quiet
        self.is_quiet = True
        self._replica.forest.on_tick()
        self.limiter.on_tick(now_ms, self.idle_time.share)
        if self._admission.log_failed or self._admission.is_log_stuck:
            self.source.abort(only_closed=True)  # or writes stay blocked until the disk recovers
            return []
        effects: list[Effect] = [*self._replica.corrections(self._ring, unreachable)]
        effects += self.sweeper.on_tick(now_ms, self._admission.memory.is_full, self.was_quiet)
        effects += self.reaper.on_tick(now_ms)
        self.rounds.on_tick(now_ms, unreachable, self.was_quiet, self.idle_time.share)
        doubted = self._replica.in_doubt - self.source.inheriting
        self.is_catching_up = bool(doubted) or self.rounds.has_uncompared
        effects += self.rebuild.on_tick(doubted, unreachable, now_ms, self.was_quiet)
        effects += self._paced(self.sync.advance(now_ms), now_ms)
        effects += self.source.on_tick(now_ms, unreachable, self.was_quiet, self.idle_time.share)
        effects += self.target.on_tick(now_ms, self.reaper.retried_ms)
        return effects

    def on_wake(self, now_ms: int) -> list[Effect]:
        effects = self.source.on_wake(now_ms)
        if self._pacer.on_wake(now_ms):
            effects += self._resume(now_ms)
        return [*effects, *self.sweeper.on_wake(now_ms), *self.reaper.on_wake()]

    def _resume(self, now_ms: int) -> list[Effect]:
        if self._admission.log_failed or self._admission.is_log_stuck:
            return []
        self.limiter.on_tick(now_ms)
        effects = self._handoff.advance(now_ms, self.contact.interrupted)
        effects += self.rebuild.advance(now_ms)
        effects += self.sync.advance(now_ms)
        return self._paced(effects, now_ms)

    def _paced(self, effects: list[Effect], now_ms: int) -> list[Effect]:
        """Return `effects`, with a timer if some work waits for the limiter."""
        delay_ms = self.sync.delay_ms or self.rebuild.delay_ms or self._handoff.delay_ms
        return [*effects, Wake(delay_ms)] if self._pacer.needs_timer(now_ms, delay_ms) else effects

    # ---- replies

    def on_peer(
        self, node: bytes, request: NodeRequest, reply: PeerResult, now_ms: int
    ) -> Sequence[Effect] | None:
        """Pass a reply to the part that has sent `request`. Return None if nothing follows."""
        if self.sync.has_sent(request):
            return self._paced(self.sync.on_end(reply, now_ms), now_ms)
        if self.rebuild.has_sent(request):
            return self._paced(self.rebuild.on_peer(request, reply, now_ms), now_ms)
        if self.source.has_sent(request):
            return self.source.on_peer(request, reply, now_ms)
        if isinstance(request, Reap):
            return self.reaper.on_reaped(node)
        if isinstance(request, Merge) and request.durable:  # a block of hinted copies
            if isinstance(reply, Merged):
                return self._on_delivered(node, request, now_ms)
            self._handoff.on_not_delivered(node)
            self._admission.on_not_delivered(node, reply, now_ms)
        elif self.emptying.has_sent(request):
            self.emptying.on_peer(node, reply)
        elif isinstance(request, Confirm):
            if isinstance(reply, Confirmed):
                return self.reaper.on_confirmed(node, request, reply)
            self.reaper.on_refused(node, request)
        return None

    def _on_delivered(self, owner: bytes, block: Merge, now_ms: int) -> list[Effect]:
        effects = self._replica.on_delivered(owner, self.target.must_keep)
        self.limiter.on_tick(now_ms)
        self._handoff.on_delivered(owner, block, now_ms)
        effects += self._handoff.advance(now_ms, self.contact.interrupted)
        return self._paced(effects, now_ms)

    # ---- interruptions

    def on_append_failed(self, now_ms: int) -> None:
        """Give up the work whose results the rollback may undo."""
        self.target.on_append_failed()
        self.rebuild.on_append_failed()
        self.sync.abort()
        self.rounds.on_absent(now_ms)

    def on_connected(self, node: bytes, now_ms: int) -> None:
        """Take a new connection for the end of an outage, which no tick may have seen."""
        self.contact.on_interrupted([node])
        self.rounds.on_interrupted(node, now_ms)

    def on_peer_view(self, node: bytes, view: View) -> None:
        self.contact.on_exchanged(node)
        self.source.on_peer_view(node, view)

    def on_placement(self, placement: Placement) -> None:
        self.contact.on_view(placement.view)
        nodes = (member.node for member in placement.ring.members)
        self.reaper.backed_up.on_nodes(nodes, placement.view.removals)
        self.reaper.empty = {one: record_id(placement.view.nodes()[one]) for one in placement.empty}
        self.emptying.on_placement(placement)
        self.source.on_placement(placement)
        self.target.on_placement(placement)
        if placement.ring is not self._ring:
            self._ring = placement.ring
            self.sync.stop()  # the other node may not own that partition any more
            self.rounds.on_ring(self._ring)
            self.rebuild.on_ring(self._ring)
            self.reaper.on_ring(self._ring)
