"""A storage node's Paxos state machine for linearizable keys. It passes events to its components.

`Proposer` runs clients' operations, `Acceptor` votes, and `VoteRecovery` rebuilds lost Paxos state.
`GarbageCollector` finds expired values and old tombstones, and `Remover` removes them. `Compactor`
removes tombstones while a replica is down.
"""

from collections import deque
from collections.abc import Iterable
from typing import Protocol, TypeGuard, assert_never

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.acceptor_recovery import VoteRecovery
from dynamo_ray.core.exact.bulk import BulkProposer
from dynamo_ray.core.exact.bulk_rules import BulkRules
from dynamo_ray.core.exact.content import NO_ID, TIME, decode_content
from dynamo_ray.core.exact.cutoffs import Compactor
from dynamo_ray.core.exact.gc import GarbageCollector
from dynamo_ray.core.exact.gc_rules import GarbageRules
from dynamo_ray.core.exact.lease_dates import LeaseClock
from dynamo_ray.core.exact.registers import ROLLED_BACK, Registers
from dynamo_ray.core.exact.removal import Remover
from dynamo_ray.core.exact.retained_votes import RetainedVotes
from dynamo_ray.core.exact.timers import Timers
from dynamo_ray.core.exact.validity import CORRUPT, is_valid_page, is_valid_reply, is_valid_request
from dynamo_ray.core.exact.vote_transfer import on_transfer_registers
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import Effect, LocalCaller, PersistVotes, Reply, ReplyTo, Send
from dynamo_ray.core.messages.exact import FetchExact, Operate
from dynamo_ray.core.messages.messages import Code, Frames, Refused
from dynamo_ray.core.messages.paxos import (
    ALL_ACCEPTED,
    Accept,
    FloorRaised,
    Forget,
    Forgotten,
    ListBallots,
    RecoverRegisters,
    SetCutoff,
    TransferRegisters,
    Vote,
    Voted,
)
from dynamo_ray.core.messages.unions import AcceptorRequest, NodeRequest, PeerResult
from dynamo_ray.core.pace import NEXT_TICK, RateLimiter
from dynamo_ray.core.settings import Settings

TOO_MANY_OPERATIONS = Refused(
    Code.OVERLOADED, "the node has too many operations on exact keys in progress; retry later"
)
NOT_ALL_RAISED = Refused(
    Code.NOT_READY, "the node is moving or recovering some of its exact keys; retry later"
)


class Repair(Protocol):
    """The events that the owner passes on to core/exact_repair/."""

    def on_wake(self, now_ms: int) -> list[Effect]: ...

    def has_sent(self, request: NodeRequest) -> bool: ...

    def on_peer(
        self, node: bytes, request: NodeRequest, reply: PeerResult, now_ms: int
    ) -> list[Effect]: ...

    def on_unconfirmed(
        self, node: bytes, request: Accept | Vote, reply: PeerResult, now_ms: int
    ) -> None: ...


class ExactOwner:
    """The part of a storage node that serves exact (linearizable) keys.

    It passes each message, tick and change of the ring to its components, and returns their
    effects.

    registers  the node's Paxos state of each key
    acceptor   votes on proposals, and keeps its votes in `registers`
    proposer   runs clients' operations as Paxos rounds
    compactor  removes tombstones while another owner is down
    repair     fetches the writes that this node has missed; None until a `Repairer` registers
    """

    def __init__(
        self, me: bytes, settings: Settings, placement: Placement, maps: list[dict[bytes, bytes]]
    ) -> None:
        ring, page_bytes = placement.ring, settings.limits.batch_bytes // 4
        self.registers = Registers(maps)
        self.acceptor = Acceptor(me, self.registers, ring.copies)
        self._me = me
        self._copies = ring.copies
        self._batch_bytes = settings.limits.batch_bytes
        self._max_in_flight = settings.limits.in_flight
        self.proposer = BulkProposer(me, self.acceptor, ring, page_bytes)
        self._recovery = VoteRecovery(me, self.acceptor, ring, page_bytes)
        self._retained = RetainedVotes(self.acceptor)
        self._remover = Remover(me, self.acceptor, self.proposer, ring, page_bytes)
        self.compactor = Compactor(
            me, self.acceptor, self.proposer, self._remover, ring, page_bytes
        )
        self._gc = GarbageCollector(me, self.acceptor, self._remover, self.compactor, ring)
        self._ring = ring
        self._placement = placement
        self._founded_at: int | None = None
        self.repair: Repair | None = None

    def begin(
        self, placement: Placement, unsure: Iterable[int] = (), is_new: bool = False
    ) -> list[PersistVotes]:
        """Decide at startup for which partitions to be a Paxos acceptor. Return records to log.

        `unsure` lists the partitions whose Paxos state the node may have lost. `is_new` is True if
        the node has never been an acceptor, and so has no state to recover.
        """
        out = self.acceptor.stop_voting(unsure)
        self._placement = placement
        out += self.acceptor.on_placement(placement)
        if is_new:
            self.acceptor.begin_founding()
        return out + self._record_founding()

    def on_placement(self, placement: Placement) -> list[Effect]:
        self._placement = placement
        out: list[Effect] = [*self.acceptor.on_placement(placement)]
        self._recovery.drop_ended()
        if placement.ring is not self._ring:
            self._ring = placement.ring
            self._gc.on_ring(placement.ring)
            self._remover.on_ring(placement.ring)
            self.compactor.on_ring(placement.ring)
            self._recovery.on_ring(placement.ring)
            out += self.proposer.on_ring(placement.ring, placement.owned(self._me))
        return self.route_local(out)

    @property
    def tracked_keys(self) -> int:
        """The number of keys that are scheduled for garbage collection."""
        return self.acceptor.timers.scheduled + self.queued_keys

    @property
    def queued_keys(self) -> int:
        """The number of keys that are due for garbage collection and wait for a Paxos round."""
        return self._gc.queued_keys

    def use_rules(self, bulk: BulkRules, garbage: GarbageRules, timers: Timers) -> None:
        """Switch batched Paxos writes and garbage collection to their C implementations.

        `timers` takes over the keys' TTL and garbage collection timers. It must be empty.
        """
        self.acceptor.timers.copy_to(timers)
        self.proposer.rules, self._remover.rules, self.acceptor.timers = bulk, garbage, timers

    def on_owner_back(self, partition: int) -> None:
        self._gc.on_owner_back(partition)

    def use_limiter(self, limiter: RateLimiter) -> None:
        self._recovery.pace.limiter = limiter

    def is_old_tombstone(self, content: bytes) -> bool:
        return self._remover.is_old(content)

    def ids_ahead_ms(self) -> int:
        """Return how far the latest watermark of this node's partitions is ahead of the time."""
        ids = (self.acceptor.meta(one).watermark.id for one in self.acceptor.voting)
        return int(TIME.unpack_from(max(ids, default=NO_ID))[0]) - self.proposer.wall_ms

    def accept_loss(self, partitions: Iterable[int]) -> set[int]:
        return self._recovery.accept_loss(partitions)

    def on_incarnation(self, incarnation: bytes) -> None:
        self._recovery.on_incarnation(incarnation)

    def on_request(
        self,
        to: ReplyTo,
        message: AcceptorRequest | Operate | FetchExact,
        expires_ms: int,
        now_ms: int,
        no_room: Refused | None = None,
    ) -> list[Effect]:
        """Handle a request about linearizable keys from the sender `to`. Return the I/O to do.

        If memory or disk is full, `no_room` is the error for writes that would enlarge a value.
        """
        if isinstance(message, FetchExact):
            return [*self.acceptor.on_fetch(to, message, now_ms, self._batch_bytes)]
        if isinstance(message, Operate):
            return self.route_local(self.on_operate(to, message, expires_ms, now_ms, no_room))
        if no_room is None and isinstance(message, Accept):  # its rules check it, at less cost
            return self.proposer.on_accept(to, message, now_ms)
        if not is_valid_request(message):
            return [Reply(to, CORRUPT)]
        if no_room is not None and isinstance(message, Accept | Vote):
            values = [decode_content(one or b"").value for one in message.contents]
            rows = zip(message.partitions, message.keys, values, strict=True)
            if any(self._grows(*row) for row in rows):
                return [Reply(to, no_room)]
        return self.route_local(self._perform(to, message, now_ms))

    def on_operate(
        self,
        to: ReplyTo,
        message: Operate,
        expires_ms: int,
        now_ms: int,
        no_room: Refused | None = None,
    ) -> list[Effect]:
        """Start linearizable operations. The returned effects may include messages to self."""
        if self.proposer.in_flight >= self._max_in_flight:
            return [Reply(to, TOO_MANY_OPERATIONS)]
        self._gc.on_operations(len(message.keys))
        refused = {} if no_room is None else self._refused_rows(message, no_room)
        return self.proposer.on_operate(to, message, expires_ms, now_ms, refused)

    def _refused_rows(self, message: Operate, no_room: Refused) -> dict[int, Refused]:
        values = zip(message.partitions, message.keys, message.values, strict=True)
        return {row: no_room for row, one in enumerate(values) if self._grows(*one)}

    def _grows(self, partition: int, key: bytes, value: bytes | None) -> bool:
        held = decode_content(self.acceptor.register(partition, key).content).value
        return value is not None and (held is None or len(value) > len(held))

    def on_raise_floor(self, to: ReplyTo, floor: int) -> list[Effect]:
        if type(floor) is not int or not 0 < floor < 1 << 62:
            return [Reply(to, CORRUPT)]
        has_all = all(map(self.acceptor.votes_for, self._placement.owned(self._me)))
        records = self.acceptor.raise_floor(floor)
        return [
            *records,
            *self.registers.reply_after_all(to, FloorRaised() if has_all else NOT_ALL_RAISED),
        ]

    def on_transfer_registers(
        self, to: ReplyTo, page: TransferRegisters, slot: int, generation: int
    ) -> list[Effect]:
        if not is_valid_page(page.registers, page.meta):
            return [Reply(to, CORRUPT)]
        effects = on_transfer_registers(self.acceptor, to, page, slot, generation, self._copies)
        return self.route_local(effects)

    def has_sent(self, request: NodeRequest) -> TypeGuard[AcceptorRequest]:
        return isinstance(request, AcceptorRequest)

    def on_peer(
        self, node: bytes, request: AcceptorRequest, reply: PeerResult, now_ms: int
    ) -> list[Effect]:
        if not is_valid_reply(request, reply):
            reply = None if isinstance(request, Accept) else CORRUPT  # it may have accepted
        return self.route_local(self._on_reply(node, request, reply, now_ms))

    def on_accepted(
        self, node: bytes, request: Accept, reply: PeerResult, now_ms: int
    ) -> list[Effect]:
        """Handle a reply to a Paxos Accept. The returned effects may include messages to self."""
        if reply is not ALL_ACCEPTED and self.repair is not None:
            self.repair.on_unconfirmed(node, request, reply, now_ms)
        if self._remover.has_sent(request):
            self.proposer.now_ms = max(self.proposer.now_ms, now_ms)
            return self._remover.on_accepted(node, request, reply)
        return self.proposer.on_accepted(node, request, reply, now_ms)

    def on_synced(self, position: int) -> list[Effect]:
        if self._founded_at is not None and position >= self._founded_at:
            self.acceptor.founding.clear()
        return self.route_local(self.registers.on_synced(position))

    def on_failed(self, cut_back: bool) -> list[Effect]:
        waited, touched = self.registers.on_failed(cut_back)
        self._founded_at = None
        self.acceptor.on_failed(touched)
        self._recovery.on_failed()
        # Unless the log was truncated, a restart may still find these records, so a refusal could
        # be wrong. Other nodes get no reply instead, as if the disk were slow.
        refused = [one for one in waited if cut_back or isinstance(one.to, LocalCaller)]
        return self.route_local([Reply(one.to, ROLLED_BACK) for one in refused])

    def on_time(self, clock: LeaseClock | None, wall_offset_ms: int) -> None:
        """Take the clock for leases, and the settled time minus the monotonic time."""
        self.acceptor.clock, self.acceptor.wall_offset_ms = clock, wall_offset_ms

    @property
    def wake_ms(self) -> int:
        acceptor = self.acceptor
        has_work = acceptor.retained or acceptor.awaits_clock
        is_founding = acceptor.founding and self._founded_at is None
        if has_work or is_founding or not (self.proposer.is_idle and self._recovery.is_idle):
            return NEXT_TICK
        return self._gc.wake_ms

    def on_tick(self, now_ms: int, wall_ms: int, unreachable: frozenset[bytes]) -> list[Effect]:
        self.acceptor.wall_offset_ms = wall_ms - now_ms
        # Repeated at every tick, in case an earlier call's record was rolled back.
        out: list[Effect] = [*self.acceptor.on_placement(self._placement)]
        if self.acceptor.founding and self._founded_at is None:
            out += self._record_founding()
        self.acceptor.resume_leases(now_ms)
        out += self.proposer.on_tick(now_ms, unreachable)
        out += self._recovery.on_tick(now_ms, unreachable)
        out += self._retained.on_tick(self._ring, unreachable)
        out += self._gc.on_tick(now_ms, unreachable)
        return self.route_local(out)

    def on_reconnected(self, unreachable: frozenset[bytes]) -> None:
        self.proposer.on_reconnected(unreachable)

    def on_wake(self, now_ms: int) -> list[Effect]:
        out = [*self.proposer.on_wake(now_ms), *self._gc.on_wake(now_ms)]
        self._recovery.pace.pacer.on_wake(now_ms)
        out += self._recovery.advance(now_ms)
        return self.route_local(out + self.repair.on_wake(now_ms) if self.repair else out)

    def _record_founding(self) -> list[PersistVotes]:
        out = self.acceptor.record_founding()
        self._founded_at = out[0].position if out else None
        return out

    def _perform(self, to: ReplyTo, message: AcceptorRequest, now_ms: int) -> list[Effect]:
        match message:
            case Accept():
                return self.proposer.on_accept(to, message, now_ms)
            case Vote():
                return self.acceptor.on_vote(to, message, now_ms)
            case RecoverRegisters():
                return self._recovery.on_recover_registers(to, message)
            case ListBallots() | SetCutoff():
                return self.compactor.on_request(to, message)
            case Forget():
                out = self._remover.rules.forget(self.acceptor, message)
                return [*out, *self.registers.reply_after_all(to, Forgotten())]
        assert_never(message)

    def _on_reply(
        self, node: bytes, request: AcceptorRequest, reply: PeerResult, now_ms: int
    ) -> list[Effect]:
        if isinstance(request, Accept):
            return self.on_accepted(node, request, reply, now_ms)
        if isinstance(request, RecoverRegisters):
            if self._retained.has_sent(request):
                return [*self._retained.on_peer(request, reply)]
            return self._recovery.on_peer(node, request, reply, now_ms)
        if isinstance(request, Vote) and not (isinstance(reply, Voted) and all(reply.done)):
            self._on_not_granted(node, request, reply, now_ms)
        if self.proposer.has_sent(request):
            return self.proposer.on_peer(node, request, reply, now_ms)
        self.proposer.now_ms = max(self.proposer.now_ms, now_ms)  # the time of its own votes
        if self.repair is not None and self.repair.has_sent(request):
            return self.repair.on_peer(node, request, reply, now_ms)
        if isinstance(request, ListBallots | SetCutoff):
            return self.compactor.on_peer(node, request, reply)
        out = self._remover.on_peer(node, request, reply)
        return out + self.compactor.on_repaired(self._remover.take_repaired())

    def _on_not_granted(self, node: bytes, request: Vote, reply: PeerResult, now_ms: int) -> None:
        if isinstance(reply, Voted):
            # Also if the round is over, or an owner that has restarted would refuse all later ones.
            self.proposer.on_promised(max(reply.promised))
        if self.repair is not None:
            self.repair.on_unconfirmed(node, request, reply, now_ms)

    def route_local(self, effects: Iterable[Effect]) -> list[Effect]:
        """Process the node's messages to itself, and return the remaining effects."""
        out: list[Effect] = []
        waiting = deque(effects)
        while waiting:
            effect = waiting.popleft()
            if isinstance(effect, Send) and effect.node == self._me:
                assert isinstance(effect.message, AcceptorRequest)
                caller = LocalCaller(effect.message)
                waiting.extend(self._perform(caller, effect.message, self.proposer.now_ms))
            elif isinstance(effect, Reply) and isinstance(effect.to, LocalCaller):
                request, now_ms = effect.to.request, self.proposer.now_ms
                assert self.has_sent(request) and not isinstance(effect.message, Frames)
                waiting.extend(self._on_reply(self._me, request, effect.message, now_ms))
            else:
                out.append(effect)
        return out
