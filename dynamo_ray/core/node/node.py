"""The top-level state machine of a storage node, which validates and dispatches requests.

It refuses requests that have expired or assume another ring version. It applies the others, and
delays each reply until the changes are as durable as configured. Timer ticks drive the background
work: hinted handoff, tombstone removal, anti-entropy and replica transfers.

In this module, `now_ms` is monotonic time and `wall_ms` is the cluster's time. A tick has the
settled one (core/membership/cluster_time.py).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Never

from dynamo_ray.core.exact.lease_dates import LeaseClock
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.exact.watches import OwnerWatches
from dynamo_ray.core.healing.healer import Healer
from dynamo_ray.core.membership.cluster_time import ClusterTime
from dynamo_ray.core.membership.membership import View, merge_views
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import (
    Effect,
    ExchangeViews,
    Fsync,
    Grant,
    LocalCaller,
    NodeEffect,
    Persist,
    Reply,
    ReplyTo,
    Send,
    SendReply,
    SendToPeer,
    Wake,
)
from dynamo_ray.core.messages.epochs import ANY_EPOCH, CLOSED, OTHER_EPOCH, check_epoch, epoch_for
from dynamo_ray.core.messages.exact import FetchExact, Operate
from dynamo_ray.core.messages.messages import (
    AllRefused,
    Code,
    Fetch,
    Frames,
    Merge,
    Merged,
    Mint,
    Refused,
)
from dynamo_ray.core.messages.paxos import RaiseFloor, RecoverRegisters, TransferRegisters
from dynamo_ray.core.messages.ranges import Range
from dynamo_ray.core.messages.repair import (
    CommitTransfer,
    Compare,
    CompareLeaves,
    CompareSubtrees,
    Confirm,
    Confirmed,
    Copy,
    Enumerate,
    FetchBlock,
    ListFingerprints,
    MergeBlock,
    Offer,
    Reap,
    RestoreFetch,
    Scan,
)
from dynamo_ray.core.messages.unions import (
    ExactRequest,
    HealingRequest,
    NodeReply,
    NodeRequest,
    PeerResult,
    RepairRequest,
)
from dynamo_ray.core.messages.watches import Poll
from dynamo_ray.core.node.ranges import RangeQueries
from dynamo_ray.core.node.unlogged import LogBacklog
from dynamo_ray.core.node.write_admission import READ_ONLY, WriteAdmission
from dynamo_ray.core.repair.compare import (
    BAD_COMPARISON,
    answer_comparison,
    answer_fingerprints,
    is_valid_comparison,
    is_valid_fingerprint_request,
)
from dynamo_ray.core.repair.contact import Contact
from dynamo_ray.core.repair.forget import confirm, reap
from dynamo_ray.core.repair.handoff import Handoff
from dynamo_ray.core.repair.pace import NEVER, PriorityLimiter, RateLimiter, SpareCapacity
from dynamo_ray.core.repair.reap import Reaper
from dynamo_ray.core.repair.rebuild import Rebuild
from dynamo_ray.core.repair.rounds import RepairSchedule
from dynamo_ray.core.repair.sweep import Sweeper
from dynamo_ray.core.repair.sync import AntiEntropy
from dynamo_ray.core.repair.transfer_source import TransferSource
from dynamo_ray.core.repair.transfer_target import UNKNOWN_TRANSFER, TransferTarget
from dynamo_ray.core.replica.blocks import is_well_formed
from dynamo_ray.core.replica.fast_path import FastChanges, FastResults, fast_record
from dynamo_ray.core.replica.pages import page_of
from dynamo_ray.core.replica.replica import CORRUPT, Replica
from dynamo_ray.core.settings import Durability, Settings

BURST_MS = 5  # makes up for timers that fire late
EXACT_NOT_READY = Refused(
    Code.NOT_READY, "the node does not serve exact keys yet; try another node"
)
UNKNOWN_REQUEST = Refused(Code.BAD_REQUEST, "a storage node does not handle this type of request")
VIEW_NOT_SAVED = Refused(
    Code.NOT_READY, "the node has not yet saved the latest membership view to disk; try again"
)
EXPIRED = Refused(Code.EXPIRED, "the request arrived after its deadline and was not run; try again")
STALE_MINT = Refused(
    Code.EXPIRED, "the node refused the write because its deadline is missing or too far away"
)
OUTCOME_UNKNOWN = Refused(
    Code.UNKNOWN, "the node's log failed and the write may have been applied; read the key to check"
)


class Node:
    def __init__(
        self,
        replica: Replica,
        settings: Settings,
        placement: Placement,
        granted: Mapping[int, tuple[int, int]] | None = None,
        exact: ExactOwner | None = None,
    ) -> None:
        ring, limits = placement.ring, settings.limits
        self.replica = replica
        self.reaper = Reaper(replica, ring, settings)
        self.sweeper = Sweeper(replica, self.reaper, settings.times)
        self.rounds = RepairSchedule(replica.node, ring, settings.times.repair_s)
        self.spare = SpareCapacity()
        self.limiter = RateLimiter(limits.repair_bytes, 1.0, BURST_MS)
        self.sync = AntiEntropy(replica, self.rounds, self.limiter, limits.batch_bytes)
        self.rebuild = Rebuild(replica, ring, settings, self.limiter)
        self._handoff = Handoff(replica, self.limiter)
        self._resume_ms = NEVER  # when the recovery that waits for the limiter will be woken
        self.exact: ExactOwner | None = None
        self.healer: Healer | None = None
        self._settings = settings
        self._watches: OwnerWatches | None = None
        self._exact_out: list[Effect] = []  # effects from handlers that cannot return any
        self.source = TransferSource(replica, settings)
        self.target = TransferTarget(replica, granted or {})
        self.admission = WriteAdmission(replica)
        self._ranges = RangeQueries(replica)
        answers_after = Durability[settings.durability].answers_after
        self._answers_at_once = answers_after == "change"
        self._answers_after_fsync = answers_after == "fsync"
        # Until the first incarnation, the log may end with a clean stop, which would hide the loss
        # of copies that were acknowledged but not logged (rule proven-copies).
        self._refuses_copies = self._answers_at_once
        self._now_ms = self._wall_ms = 0  # as of the last tick, for uses that tolerate a stale time
        self._page_bytes = limits.batch_bytes
        self._mint_max_ms = int(settings.times.max_message_lifetime_s / 2 * 1000)
        self._waiting: list[Reply] = []
        self._appended = 0
        self.synced = 0
        """The log position up to which an fsync has been reported."""
        self.own_confirms = 0
        """The number of this node's answers to its own `Confirm`s that call for a bookmark."""
        self._unlogged = LogBacklog()
        self._ring = ring
        self._is_removed = False
        self._saved_view = View()
        self.contact = Contact(self.replica.node)
        self._is_quiet = True  # no request for data since the last tick
        self.was_quiet = True
        """Whether the node received no reads or writes between the last two ticks."""
        if exact is not None:
            self.begin_exact(exact)
        self.on_placement(placement)
        # Copies of partitions that the node does not own may be incomplete, except those that it
        # has promised to keep (rule proven-copies).
        unsure = frozenset(range(ring.partitions)) - replica.owned - self.target.promised
        replica.doubted |= unsure

    def begin_exact(self, exact: ExactOwner) -> None:
        self.exact = exact
        # Exact keys go first, because without their votes one more failure stops them.
        exact.use_limiter(limiter := PriorityLimiter(self.limiter))
        self.healer = Healer(self.replica.node, exact, self._ring, self._settings, limiter)
        self._watches = OwnerWatches(exact.acceptor)
        self.source.begin_votes(exact.acceptor)
        self._ranges.begin_exact(exact)

    def on_placement(self, placement: Placement) -> None:
        before, self._ring = self._ring, placement.ring
        self._is_removed = self.replica.node in placement.view.removals
        self._view, self._is_view_saved = placement.view, False
        self.contact.on_view(placement.view)
        self.replica.on_placement(placement)
        nodes = (member.node for member in placement.ring.members)
        self.reaper.backed_up.on_nodes(nodes, placement.view.removals)
        self.source.on_placement(placement)
        self.target.on_placement(placement)
        if self.exact is not None:
            self._exact_out += self.exact.on_placement(placement)
        if placement.ring is not before:
            self.sync.stop()  # the other node may not own that partition any more
            self.rounds.on_ring(placement.ring)
            self.rebuild.on_ring(placement.ring)
            self.reaper.on_ring(placement.ring)
            self._ranges.on_ring()
            if self.healer is not None:
                self.healer.on_ring(placement.ring)

    def on_rate_limits(self, repair_bytes: int, transfer_bytes: int) -> None:
        """Apply new values of the two rate limits in `Limits`."""
        self.limiter.bytes_per_s, self.source.limiter.bytes_per_s = repair_bytes, transfer_bytes

    def on_drain(self, has_deadline: bool) -> None:
        """Lift all limits on transfers while the node's machine has a deadline to end."""
        self.source.limiter.is_lifted = has_deadline

    def on_view_saved(self, view: View) -> None:
        """Record that `view` is fsynced, so the node will know it after a restart."""
        self._saved_view = view

    @property
    def is_view_saved(self) -> bool:
        """Whether all membership changes that this node knows of are saved on disk."""
        if not self._is_view_saved:
            self._is_view_saved = merge_views(self._saved_view, self._view) is self._saved_view
        return self._is_view_saved

    @property
    def to_rebuild(self) -> frozenset[int]:
        """The possibly incomplete partitions that this node can now rebuild from its peers."""
        # A partition taken over from a replaced node must wait until the other owners know of that.
        return self.replica.doubted - self.source.inheriting

    @property
    def strays(self) -> int:
        """The number of partitions that this node does not own, but has yet to hand off."""
        spare = self.exact.acceptor.retained if self.exact is not None else set()
        return len(self.target.strays | spare)

    def on_request(
        self,
        to: ReplyTo,
        message: NodeRequest,
        expires_ms: int,
        now_ms: int,
        wall_ms: int,
        epoch: bytes | None = None,
    ) -> list[NodeEffect]:
        """Handle the request `message`, and return the resulting effects. The reply goes to `to`.

        `expires_ms` is the request's deadline, or 0 for none. It is monotonic time like `now_ms`,
        whereas `wall_ms` is wall time. `epoch` is the sender's ring version, or None for any.
        """
        if isinstance(message, MergeBlock) or (isinstance(message, Merge) and message.durable):
            if not _is_valid_block(message, len(self.replica.maps)):
                return [SendReply(to, CORRUPT)]
        elif epoch is not None and isinstance(message, Mint | Merge | Fetch | FetchExact | Operate):
            self._is_quiet &= isinstance(message, RestoreFetch)
        elif isinstance(message, RecoverRegisters) and not self.is_view_saved:
            # After a power loss, this node could forget that the sender has replaced another node,
            # and help both to recover the same votes (rule one-vote-history).
            return [SendReply(to, VIEW_NOT_SAVED)]
        refused = _check_deadline(message, expires_ms, now_ms, self._mint_max_ms)
        if refused is None and self._is_removed and isinstance(message, Mint | Merge):
            refused = OTHER_EPOCH  # a removed node could never pass these writes on
        ring, owned, closed = self._ring, self.replica.owned, self.source.closed
        refused = refused or check_epoch(ring, owned, closed, message, epoch)
        refused = refused or self.admission.merge_refusal(message)
        if refused is None and self._refuses_copies and isinstance(message, Merge):
            refused = READ_ONLY
        if refused is not None:
            if isinstance(message, Merge) and not message.durable:
                self.rounds.on_missed(message.partitions)
            return [SendReply(to, refused)]
        return self._perform(self._serve(to, message, expires_ms, now_ms, wall_ms))

    def on_poll(self, to: ReplyTo, poll: Poll, now_ms: int) -> list[NodeEffect]:
        """Handle a coordinator's long poll for changes of linearizable keys."""
        if self._watches is None:
            return [SendReply(to, EXACT_NOT_READY)]
        return self._perform(self._watches.on_poll(to, poll, now_ms))

    def _on_exact(
        self, to: ReplyTo, message: ExactRequest, expires_ms: int, now_ms: int
    ) -> list[Effect]:
        if self.exact is None or self.healer is None:  # this also refuses transfers of votes
            return [Reply(to, EXACT_NOT_READY)]
        if self.admission.cannot_log(message):
            return [Reply(to, READ_ONLY)]
        if isinstance(message, HealingRequest):
            return [Reply(to, self.healer.answer(message, now_ms))]
        if isinstance(message, RaiseFloor):
            return self.exact.on_raise_floor(to, message.floor)
        if not isinstance(message, TransferRegisters):
            refusal_if_full = self.admission.exact_refusal(message)
            return [*self.exact.on_request(to, message, expires_ms, now_ms, refusal_if_full)]
        offered = self.target.offered(message.partition, message.token)
        self.target.on_activity(message.partition, now_ms)
        if offered is None:
            return [Reply(to, UNKNOWN_TRANSFER)]
        return [*self.exact.on_transfer_registers(to, message, *offered)]

    def _serve(
        self, to: ReplyTo, message: NodeRequest, expires_ms: int, now_ms: int, wall_ms: int
    ) -> Sequence[Effect]:
        # The frequent requests avoid `match`, which is slower than `isinstance`.
        if isinstance(message, Mint):
            return self.admission.on_mint(to, message, wall_ms)
        if isinstance(message, Merge):
            return self.replica.on_merge(to, message, wall_ms)
        if isinstance(message, Fetch):
            return self.replica.on_fetch(to, message)
        if isinstance(message, ExactRequest):
            return self._on_exact(to, message, expires_ms, now_ms)
        return self._on_scan_or_repair(to, message, now_ms)

    def _on_scan_or_repair(
        self, to: ReplyTo, message: RepairRequest | Copy | Scan | Range, now_ms: int
    ) -> Sequence[Effect]:
        replica = self.replica
        match message:
            case Range():
                return self._ranges.on_request(to, message, now_ms)
            case Copy() | Scan():
                return [page_of(replica, to, message, self._page_bytes)]
            case Offer():
                return self.target.on_offer(to, message, now_ms)
            case CommitTransfer():
                return self.target.on_commit(to, message)
            case CompareLeaves() | ListFingerprints() | FetchBlock():
                if not is_valid_fingerprint_request(message, len(replica.maps)):
                    return [Reply(to, BAD_COMPARISON)]
                self.target.on_activity(message.partition, now_ms)
                return [
                    answer_fingerprints(replica, to, message, self._page_bytes, self.spare.share)
                ]
            case Compare() | CompareSubtrees() | Enumerate():
                if is_valid_comparison(message, len(replica.maps)):
                    self.target.on_activity(message.partition, now_ms)
                return answer_comparison(replica, to, message)
            case Confirm():
                backups = self.reaper.backed_up.encode()
                return confirm(replica, to, message, self.reaper.due.grace_ms, backups)
            case Reap():
                return reap(replica, to, message, self.reaper.retried_ms)
        return _refuse_unknown(to, message)

    @property
    def allows_fast_path(self) -> bool:
        return not self._is_removed and self.admission.has_capacity

    def on_fast_path(self, to: ReplyTo, done: FastResults) -> list[NodeEffect]:
        self._is_quiet = False
        return self._perform(self.replica.on_fast_path(to, done))

    @property
    def may_reply_at_once(self) -> bool:
        """Whether every change in memory is logged, so that reads need not wait for the log."""
        return self.replica.queue.is_empty

    @property
    def may_log_at_once(self) -> bool:
        """Whether the C request handler may log writes and reply at once, without queueing them."""
        if self._waiting or self._answers_after_fsync:
            return False
        return self._appended >= self.replica.queue.last

    def on_inline_served(self) -> None:
        self._is_quiet = False

    def on_inline_logged(self, changes: FastChanges) -> int:
        """Register writes that C code has logged and acknowledged. Return their log position."""
        self._appended = self.replica.queue.next
        self.replica.on_logged(changes, self._appended)
        return self._appended

    def ready_replies(self, done: FastResults) -> bytes:
        """Return the encoded replies to the reads in `done`, a batch that C code has served.

        Return b"" if they must wait for the log. The caller must then call `on_fast_path`.
        """
        self._is_quiet = False
        # A read may have seen an unlogged write, from this batch or an earlier one.
        return done.reads if done.changes is None and self.may_reply_at_once else b""

    def fast_log_record(self, done: FastResults) -> Persist | None:
        """Return the log record for `done`, a batch of requests that C code has applied.

        The caller must append the record at once, and then call `on_logged`.
        None means that nothing can be logged now. In that case, call `on_fast_path` instead.
        """
        # If the append fails, the caller must call `on_fast_path` and then `on_append_failed`.
        changes, queue = done.changes, self.replica.queue
        if changes is None or not self.may_log_at_once:
            return None
        return fast_record(queue.next, changes)

    def on_logged(self, done: FastResults, record: Persist) -> bytes:
        """Note that a batch's writes are in the write-ahead log, and return its encoded replies.

        `done` holds the batch's replies and key changes. `record` gives their position in the log.
        """
        assert not self._answers_after_fsync and record.position > self._appended
        self._is_quiet = False
        assert done.changes is not None
        self.replica.on_logged(done.changes, record.position)
        self._appended = record.position
        return done.reads + done.writes

    def on_appended(self, position: int, now_ms: int = 0) -> list[NodeEffect]:
        assert position < self.replica.queue.next
        self._now_ms = max(self._now_ms, now_ms)
        self._appended = max(self._appended, position)
        if self._answers_at_once:
            self._unlogged.on_appended(position)
        elif not self._answers_after_fsync:
            self.replica.on_persisted(position)
        return self._release()

    def on_synced(self, position: int) -> list[NodeEffect]:
        self.synced = max(self.synced, position)
        self.replica.on_persisted(position)
        return self._release()

    def on_append_failed(self, cut_back: bool = True) -> list[NodeEffect]:
        """Handle a failed log append: roll back unlogged changes and request a new incarnation.

        `cut_back` says whether the failed append was truncated from the log. If so, the requests
        that made the changes are refused. If not, they are answered with "outcome unknown".
        """
        self._unlogged.on_append_failed()
        self.target.on_append_failed()
        self.rebuild.on_append_failed()
        self.sync.abort()
        self.rounds.on_absent(self._now_ms)
        # At durability `memory` nothing is rolled back, so the waiting replies can be sent.
        answers = self._release() if self._answers_at_once else []
        failed = [reply for reply in self._waiting if reply.after > self._appended]
        self._waiting = [reply for reply in self._waiting if reply.after <= self._appended]
        # Roll back first: a refusal to this node itself can cause a new request at once.
        renewal = self.replica.on_append_failed(self._appended)
        end = READ_ONLY if cut_back else OUTCOME_UNKNOWN
        for reply in failed:
            message = reply.message
            refusal = AllRefused(message.calls, end) if isinstance(message, Frames) else end
            self._answer(reply.to, refusal, answers)
        return answers + self._perform(renewal)

    def on_incarnation(self, incarnation: bytes) -> None:
        self._refuses_copies = False
        self.replica.on_incarnation(incarnation)
        if self.exact is not None:
            self.exact.on_incarnation(incarnation)

    def on_time(self, time: ClusterTime, now_s: float) -> None:
        """Follow the cluster's time, which has been updated at the monotonic time `now_s`."""
        self.replica.knows_time = time.is_known(now_s)
        self.replica.has_compared_time = time.is_compared
        if self.exact is not None:
            self.exact.on_time(LeaseClock.of(time), time.settled_ms(now_s) - int(now_s * 1000))

    def on_tick(self, now_ms: int, wall_ms: int, unreachable: frozenset[bytes]) -> list[NodeEffect]:
        self._now_ms, self._wall_ms = now_ms, wall_ms
        effects: list[Effect] = self.contact.on_tick(self.replica.hints.owners(), unreachable)
        skip = unreachable | self.contact.interrupted | self.admission.paused_peers(now_ms)
        effects += [*self.replica.on_tick(now_ms, skip), *self._ranges.on_tick(now_ms)]
        self.replica.forest.on_tick()
        self.limiter.on_tick(now_ms, self.spare.share)
        if self.replica.dots.begun:
            effects += self._unlogged.retry(self.replica)
            effects += self.replica.corrections(self._ring, unreachable)
            effects += self.sweeper.on_tick(now_ms, self.admission.memory.is_full)
            effects += self.reaper.on_tick(now_ms)
            self.rounds.on_tick(now_ms, unreachable)
            doubted = self.replica.in_doubt - self.source.inheriting
            effects += self.rebuild.on_tick(doubted, unreachable, now_ms, self._is_quiet)
            effects += self._paced(self.sync.advance(now_ms))
            effects += self.source.on_tick(now_ms, unreachable, self._is_quiet, self.spare.share)
            effects += self.target.on_tick(now_ms, self.reaper.retried_ms)
        else:
            self.source.abort(only_closed=True)  # or writes stay blocked until the disk recovers
        if self.exact is not None and self.healer is not None:
            effects += self.exact.on_tick(now_ms, wall_ms, unreachable)
            has_room = not (self.admission.memory.is_critical or self.admission.disk.is_critical)
            earlier = self.replica.without_blocks
            healing = self.healer.on_tick(now_ms, unreachable, earlier, has_room)
            effects += self.exact.route_local(healing)
        if self._watches is not None:
            effects += self._watches.on_tick(now_ms)
        self.was_quiet, self._is_quiet = self._is_quiet, True
        return self._perform(effects)

    def on_stop(self) -> list[NodeEffect]:
        return self._perform(self._unlogged.retry(self.replica))

    @property
    def has_unlogged(self) -> bool:
        return self._unlogged.needs_retry

    def on_wake(self, now_ms: int) -> list[NodeEffect]:
        self._now_ms = max(self._now_ms, now_ms)
        exact = self.exact.on_wake(self._now_ms) if self.exact is not None else []
        ranges = self._ranges.on_wake(self._now_ms)
        watches = self._watches.on_wake(self._now_ms) if self._watches is not None else []
        effects = [*exact, *self.source.on_wake(self._now_ms), *ranges, *watches]
        if NEVER < self._resume_ms <= self._now_ms + 1:  # times are rounded down
            self._resume_ms = NEVER
            effects += self._resume_recovery()
        return self._perform(
            [*effects, *self.sweeper.on_wake(self._now_ms), *self.reaper.on_wake()]
        )

    def _resume_recovery(self) -> list[Effect]:
        if not self.replica.dots.begun:
            return []
        now_ms = self._now_ms
        self.limiter.on_tick(now_ms)
        effects = self._handoff.advance(now_ms, self.contact.interrupted)
        return self._paced(effects + self.rebuild.advance(now_ms) + self.sync.advance(now_ms))

    def _paced(self, effects: list[Effect]) -> list[Effect]:
        """Return `effects`, with a Wake if some recovery waits for the rate limiter."""
        delay_ms = self.sync.delay_ms or self.rebuild.delay_ms or self._handoff.delay_ms
        if not delay_ms or self._now_ms <= self._resume_ms <= self._now_ms + delay_ms + 1:
            return effects
        self._resume_ms = self._now_ms + delay_ms
        return [*effects, Wake(delay_ms)]

    def on_votes_synced(self, position: int) -> list[NodeEffect]:
        return self._perform(self.exact.on_synced(position)) if self.exact is not None else []

    @property
    def has_exact_effects(self) -> bool:
        """Whether Paxos messages or log writes are queued. If so, the C fast path must wait."""
        return bool(self._exact_out)

    def on_exact_effects(self, effects: Sequence[Effect]) -> list[NodeEffect]:
        """Process the Paxos messages and log writes that the C fast path has left to Python."""
        assert self.exact is not None
        return self._perform(self.exact.route_local(effects))

    def on_votes_failed(self, cut_back: bool) -> list[NodeEffect]:
        return self._perform(self.exact.on_failed(cut_back)) if self.exact is not None else []

    def on_peer_view(self, node: bytes, view: View) -> None:
        self.contact.on_exchanged(node)
        self.source.on_peer_view(node, view)

    def on_published(self, is_durable: bool) -> list[NodeEffect]:
        return self._perform(self.source.on_published(is_durable))

    def on_granted(self, grant: Grant, is_durable: bool) -> list[NodeEffect]:
        return self._perform(self.target.on_granted(grant, is_durable))

    def on_peer(
        self, node: bytes, request: NodeRequest, reply: PeerResult, now_ms: int = 0
    ) -> list[NodeEffect]:
        self._now_ms = max(self._now_ms, now_ms)
        out = self._dispatch_reply(node, request, reply)
        if isinstance(reply, Refused) and reply.code == Code.OTHER_EPOCH:
            out.append(ExchangeViews(node))
        return out

    def repair_status(self) -> dict[str, Any]:
        status = {**self.rounds.status(), **self.sync.status()}
        if self.healer is not None:
            status["demanded"] += self.healer.demanded
            status["failed"] += self.healer.failed
        return status

    def _dispatch_reply(
        self, node: bytes, request: NodeRequest, reply: PeerResult
    ) -> list[NodeEffect]:
        if self.exact is not None and self.exact.has_sent(request):
            return self._perform(self.exact.on_peer(node, request, reply, self._now_ms))
        if self.healer is not None and self.healer.has_sent(request):
            return self.on_exact_effects(self.healer.on_peer(node, request, reply, self._now_ms))
        if self.sync.has_sent(request):
            return self._perform(self._paced(self.sync.on_end(reply, self._now_ms)))
        if self.rebuild.has_sent(request):
            return self._perform(self._paced(self.rebuild.on_peer(request, reply, self._now_ms)))
        if self.source.has_sent(request):
            return self._perform(self.source.on_peer(request, reply, self._now_ms))
        if isinstance(request, Reap):
            return self._perform(self.reaper.on_reaped(node))
        if isinstance(request, Merge) and request.durable:  # the delivery of a hinted copy
            if isinstance(reply, Merged):
                effects = self.replica.on_delivered(node, self.target.must_keep)
                self.limiter.on_tick(self._now_ms)
                self._handoff.on_delivered(node, request, self._now_ms)
                effects += self._handoff.advance(self._now_ms, self.contact.interrupted)
                return self._perform(self._paced(effects))
            self._handoff.on_not_delivered(node)
            self.admission.on_not_delivered(node, reply, self._now_ms)
        elif isinstance(request, Confirm):
            if isinstance(reply, Confirmed):
                return self._perform(self.reaper.on_confirmed(node, request, reply))
            self.reaper.on_refused(request)
        return []

    def _perform(self, effects: Sequence[Effect]) -> list[NodeEffect]:
        out: list[NodeEffect] = []
        if self._exact_out:
            effects, self._exact_out = [*self._exact_out, *effects], []
        if self._watches is not None and self._watches.has_changes:
            effects = [*effects, *self._watches.on_changed()]
        for effect in effects:
            if isinstance(effect, Reply):
                if self._is_due(effect):
                    self._answer(effect.to, effect.message, out)
                else:
                    assert effect.after < self.replica.queue.next, "the awaited record exists"
                    self._waiting.append(effect)
                    if self._needs_sync(effect):
                        out += self._fsync_for([effect])
            elif isinstance(effect, Persist):
                if self._answers_at_once:
                    self.replica.on_persisted(effect.position)
                    self._unlogged.on_persist(effect)
                out.append(effect)
            elif not isinstance(effect, Send):
                out.append(effect)
            elif effect.node == self.replica.node:
                out += self._serve_locally(effect.message)
            else:
                epoch = epoch_for(self._ring, effect.message)
                out.append(SendToPeer(effect.node, effect.message, epoch))
        return out

    def _serve_locally(self, message: NodeRequest) -> list[NodeEffect]:
        """Handle a request that this node sends to itself, without comparing ring versions."""
        to, owned, closed = LocalCaller(message), self.replica.owned, self.source.closed
        if isinstance(message, Merge) and check_epoch(
            self._ring, owned, closed, message, ANY_EPOCH
        ):
            return self.on_peer(self.replica.node, message, CLOSED)
        if (refused := self.admission.merge_refusal(message)) is not None:
            return self.on_peer(self.replica.node, message, refused)
        return self._perform(self._serve(to, message, 0, self._now_ms, self._wall_ms))

    def _release(self) -> list[NodeEffect]:
        out: list[NodeEffect] = []
        waiting, self._waiting = self._waiting, []
        for reply in waiting:
            if self._is_due(reply):
                self._answer(reply.to, reply.message, out)
            else:
                self._waiting.append(reply)
        return out + self._fsync_for(self._waiting) if self._waiting else out

    def _fsync_for(self, waiting: Sequence[Reply]) -> list[NodeEffect]:
        due, appended = self._unlogged.due, self._appended
        wants = any(self._needs_sync(one) and max(one.after, due) <= appended for one in waiting)
        return [Fsync()] if wants else []

    def _answer(
        self, to: ReplyTo, message: NodeReply | Frames | AllRefused, out: list[NodeEffect]
    ) -> None:
        if isinstance(to, LocalCaller):
            assert not isinstance(message, Frames | AllRefused)
            if isinstance(to.request, Confirm) and to.request.writers:
                self.own_confirms += 1
            out += self.on_peer(self.replica.node, to.request, message)
        else:
            out.append(SendReply(to, message))

    def _needs_sync(self, reply: Reply) -> bool:
        return reply.durable or self._answers_after_fsync

    def _is_due(self, reply: Reply) -> bool:
        # If another node deletes its copy because of the reply, the reply waits for the fsync at
        # every durability level (rule durable-release). A long log backlog delays any reply.
        if reply.durable or self._answers_after_fsync:
            return max(reply.after, self._unlogged.due) <= self.synced
        is_due_now = self._answers_at_once and not self._unlogged.is_over_limit
        return is_due_now or reply.after <= self._appended


def _refuse_unknown(to: ReplyTo, message: Never) -> list[Effect]:
    """Refuse a message of unknown type. `Never` makes mypy report any unhandled request type."""
    return [Reply(to, UNKNOWN_REQUEST)]


def _is_valid_block(block: Merge, partitions: int) -> bool:
    places = block.partitions
    if not is_well_formed(block.keys, block.states) or not isinstance(places, list | tuple):
        return False
    are_numbers = len(places) == len(block.keys) and set(map(type, places)) <= {int}
    return are_numbers and all(0 <= one < partitions for one in set(places))


def _check_deadline(
    message: NodeRequest, expires_ms: int, now_ms: int, max_ms: int
) -> Refused | None:
    if expires_ms and expires_ms < now_ms:
        return EXPIRED
    # A mint that is delayed for longer could resurrect a key whose tombstone was removed.
    if isinstance(message, Mint) and not 0 < expires_ms <= now_ms + max_ms:
        return STALE_MINT
    return None
