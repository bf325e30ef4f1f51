"""Passes a node's events to the state machines of its exact keys."""

from collections.abc import Sequence
from itertools import filterfalse

from dynamo_ray.core.exact.lease_dates import LeaseClock
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.exact.registers import has_keys
from dynamo_ray.core.exact.watches import OwnerWatches
from dynamo_ray.core.exact_repair.repairer import Repairer
from dynamo_ray.core.membership.cluster_time import ClusterTime
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import (
    Effect,
    Reply,
    ReplyTo,
)
from dynamo_ray.core.messages.messages import (
    Code,
    Refused,
)
from dynamo_ray.core.messages.paxos import RaiseFloor, TransferRegisters
from dynamo_ray.core.messages.unions import (
    ExactRepairRequest,
    ExactRequest,
    NodeRequest,
    PeerResult,
)
from dynamo_ray.core.messages.watches import Poll
from dynamo_ray.core.node.background import BackgroundWork
from dynamo_ray.core.node.log_wait import LogWait
from dynamo_ray.core.node.write_admission import READ_ONLY, WriteAdmission
from dynamo_ray.core.pace import NEXT_TICK, NO_TICK, PriorityLimiter
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.transfer.target import UNKNOWN_TRANSFER

EXACT_NOT_READY = Refused(
    Code.NOT_READY, "the node does not serve exact keys yet; try another node"
)


class ExactKeys:
    """The exact keys of a node that votes.

    repairer fetches the writes that this owner has missed (core/exact_repair/)
    pending  the effects of a new placement, which go out with those of the next event
    """

    def __init__(
        self,
        owner: ExactOwner,
        replica: Replica,
        admission: WriteAdmission,
        background: BackgroundWork,
        ring: Ring,
        settings: Settings,
    ) -> None:
        self._owner = owner
        self._replica = replica
        self._admission = admission
        self._target = background.target
        # Exact keys go first, because without their votes one more failure stops them.
        limiter = PriorityLimiter(background.limiter)
        owner.use_limiter(limiter)
        self.repairer = Repairer(replica.node, owner, ring, settings, limiter)
        self._watches = OwnerWatches(owner.acceptor)
        self._log_wait = LogWait(settings.times)
        self.pending: list[Effect] = []
        self._may_have_leftovers = True  # keys in partitions of other nodes
        background.source.begin_votes(owner.acceptor)

    def on_request(
        self, to: ReplyTo, message: ExactRequest, expires_ms: int, now_ms: int
    ) -> Sequence[Effect]:
        if self._admission.cannot_log(message):
            return [Reply(to, READ_ONLY)]
        if isinstance(message, ExactRepairRequest):
            return [Reply(to, self.repairer.answer(message, now_ms))]
        if isinstance(message, RaiseFloor):
            return self._owner.on_raise_floor(to, message.floor)
        if isinstance(message, TransferRegisters):
            return self._on_transfer(to, message, now_ms)
        refusal_if_full = self._admission.exact_refusal(message)
        return self._owner.on_request(to, message, expires_ms, now_ms, refusal_if_full)

    def _on_transfer(
        self, to: ReplyTo, message: TransferRegisters, now_ms: int
    ) -> Sequence[Effect]:
        offered = self._target.offered(message.partition, message.token)
        self._target.on_activity(message.partition, now_ms)
        if offered is None:
            return [Reply(to, UNKNOWN_TRANSFER)]
        self._may_have_leftovers = True
        return self._owner.on_transfer_registers(to, message, *offered)

    def on_poll(self, to: ReplyTo, poll: Poll, now_ms: int) -> Sequence[Effect]:
        return self._watches.on_poll(to, poll, now_ms)

    def on_peer(
        self, node: bytes, request: NodeRequest, reply: PeerResult, now_ms: int
    ) -> Sequence[Effect] | None:
        """Handle the reply to `request`, or return None if that was not about exact keys."""
        if self._owner.has_sent(request):
            return self._owner.on_peer(node, request, reply, now_ms)
        if self.repairer.has_sent(request):
            return self._owner.route_local(self.repairer.on_peer(node, request, reply, now_ms))
        return None

    def with_pending(self, effects: Sequence[Effect]) -> Sequence[Effect]:
        """Return an event's effects with the `pending` ones, and the answers to long polls."""
        if self.pending:
            effects = [*self.pending, *effects]
            self.pending = []
        if self._watches.has_changes:
            effects = [*effects, *self._watches.on_changed()]
        return effects

    @property
    def wake_ms(self) -> int:
        is_logged = self._log_wait.is_idle(*self._owner.registers.positions)
        if self.pending or not (is_logged and self._watches.is_idle and self._has_room):
            return NEXT_TICK
        return min(self._owner.wake_ms, self.repairer.wake_ms)

    @property
    def _has_room(self) -> bool:
        return not (self._admission.memory.is_critical or self._admission.disk.is_critical)

    def on_tick(self, now_ms: int, wall_ms: int, unreachable: frozenset[bytes]) -> list[Effect]:
        self._log_wait.on_tick(*self._owner.registers.positions)
        self._admission.is_vote_log_stuck = self._log_wait.is_stuck
        effects = self._owner.on_tick(now_ms, wall_ms, unreachable)
        has_room = self._has_room and not self._log_wait.is_stuck
        repair = self.repairer.on_tick(now_ms, unreachable, has_room)
        effects += self._owner.route_local(repair)
        return [*effects, *self._watches.on_tick(now_ms), *self._drop_leftovers()]

    def _drop_leftovers(self) -> list[Effect]:
        """Delete what abandoned transfers have brought, because no delete would ever reach it."""
        if not self._may_have_leftovers:
            return []
        registers, owned = self._owner.registers, self._replica.owned
        held = [at for at, of in enumerate(registers.maps) if at not in owned and has_keys(of)]
        self._may_have_leftovers = bool(held)
        unneeded = filterfalse(self._target.must_keep, held)
        rows = [row for at in unneeded for row in self._owner.acceptor.drop_leftovers(at)]
        return [registers.put(rows)] if rows else []

    def on_wake(self, now_ms: int) -> list[Effect]:
        return [*self._owner.on_wake(now_ms), *self._watches.on_wake(now_ms)]

    def on_time(self, time: ClusterTime, now_s: float) -> None:
        self._owner.on_time(LeaseClock.of(time), time.settled_ms(now_s) - int(now_s * 1000))

    def on_incarnation(self, incarnation: bytes) -> None:
        self._owner.on_incarnation(incarnation)

    def on_placement(self, placement: Placement, has_new_ring: bool) -> None:
        self.pending += self._owner.on_placement(placement)
        self._may_have_leftovers |= has_new_ring
        if has_new_ring:
            self.repairer.on_ring(placement.ring)


class NoExactKeys:
    """Stands for the exact keys of a starting node, until it votes."""

    repairer = None
    wake_ms = NO_TICK
    pending = ()

    def on_request(self, to: ReplyTo, *_: object) -> Sequence[Effect]:
        return [Reply(to, EXACT_NOT_READY)]  # also to a transfer, which would lose its votes

    def with_pending(self, effects: Sequence[Effect]) -> Sequence[Effect]:
        return effects

    def on_tick(self, *_: object) -> list[Effect]:
        return []

    def on_peer(self, *_: object) -> Sequence[Effect] | None:
        return None

    on_wake = on_tick
    on_time = on_peer
    on_incarnation = on_peer
    on_placement = on_peer
