"""The state machine of a storage node: it serves requests, and passes other events to its parts.

    request ─► checks ─► Mint, Merge, Fetch ─► core/replica/replica.py   a put or a get
                  │      an exact key ───────► exact_keys.py
               refused   a scan or a repair ─► ranges.py, repair_requests.py
    tick ─► background.py: hints, anti-entropy, transfers, and tombstones (core/tombstones/)

Each part returns effects. `finish` gives them to the server, except replies that must wait for the
log (held_replies.py), and requests of the node to itself.

With the C extension, a healthy put or get skips `on_request`, but changes the same replica
and obeys the same rules on the log (core/node/fast_path.py).

`now_ms` is monotonic time and `wall_ms` is the cluster's time. A tick has the *settled* one, which
ignores a recent jump of the clocks (core/membership/cluster_time.py). The glossary is at the end of
docs/internals/architecture.md.
"""

from collections.abc import Mapping, Sequence

from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.membership.cluster_time import ClusterTime
from dynamo_ray.core.membership.drained import Phase, record_ids
from dynamo_ray.core.membership.membership import View, merge_views
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.conditions import BEHIND, HINTS_FULL, STALLED
from dynamo_ray.core.messages.effects import (
    Effect,
    ExchangeViews,
    Grant,
    LocalCaller,
    NodeEffect,
    Persist,
    Reply,
    ReplyTo,
    Send,
    SendReply,
    SendToPeer,
)
from dynamo_ray.core.messages.epochs import ANY_EPOCH, CLOSED, OTHER_EPOCH, check_epoch, epoch_for
from dynamo_ray.core.messages.messages import (
    AllRefused,
    Code,
    Fetch,
    Frames,
    Merge,
    Mint,
    Refused,
)
from dynamo_ray.core.messages.paxos import RecoverRegisters
from dynamo_ray.core.messages.ranges import Range
from dynamo_ray.core.messages.repair import (
    CommitTransfer,
    Confirm,
    Offer,
)
from dynamo_ray.core.messages.unions import (
    ExactRequest,
    NodeReply,
    NodeRequest,
    PeerResult,
)
from dynamo_ray.core.messages.watches import Poll
from dynamo_ray.core.node.background import BackgroundWork
from dynamo_ray.core.node.exact_keys import EXACT_NOT_READY, ExactKeys, NoExactKeys
from dynamo_ray.core.node.held_replies import HeldReplies
from dynamo_ray.core.node.log_wait import LogWait
from dynamo_ray.core.node.ranges import RangeQueries
from dynamo_ray.core.node.repair_requests import RepairRequests
from dynamo_ray.core.node.request_checks import check_deadline, is_client_work, is_corrupt_block
from dynamo_ray.core.node.write_admission import READ_ONLY, WriteAdmission
from dynamo_ray.core.pace import NEXT_TICK
from dynamo_ray.core.replica.replica import CORRUPT, Replica
from dynamo_ray.core.settings import Durability, Settings
from dynamo_ray.core.tombstones.emptying import DRAINED

VIEW_NOT_SAVED = Refused(
    Code.NOT_READY, "the node has not yet saved the latest membership view to disk; try again"
)
OUTCOME_UNKNOWN = Refused(
    Code.UNKNOWN, "the node's log failed and the write may have been applied; read the key to check"
)


class Node:
    """A storage node. A server calls its methods; only the core and the C code use its parts.

    replica       the ordinary keys, with their hints and their changes that are not yet logged
    admission     which writes fit into the memory and onto the disk
    replies       the replies that wait for the log
    background    all that the node does unasked
    exact_keys    the keys that are written by Paxos. `exact` is their state, once the node votes
    own_confirms  how often it has answered its own `Confirm`s, which disk_check.py must record
    """

    def __init__(
        self,
        replica: Replica,
        settings: Settings,
        placement: Placement,
        granted: Mapping[int, tuple[int, int]] | None = None,
        exact: ExactOwner | None = None,
    ) -> None:
        self.replica = replica
        self.admission = WriteAdmission(replica)
        self.replies = HeldReplies(replica, Durability[settings.durability])
        self.background = BackgroundWork(
            replica, self.admission, settings, placement.ring, granted or {}
        )
        self.exact_keys: ExactKeys | NoExactKeys = NoExactKeys()
        self.exact: ExactOwner | None = None
        self.own_confirms = 0
        self.is_removed = False
        self._log_wait = LogWait(settings.times)
        self._ranges = RangeQueries(replica)
        self._repairs = RepairRequests(replica, self.background, settings.limits.batch_bytes)
        self._settings = settings
        self._mint_max_ms = int(settings.times.max_message_lifetime_s / 2 * 1000)
        self._ring = placement.ring
        self._saved_view = View()
        # The latest times that events have brought, for events that come without one.
        self._now_ms = 0
        self._wall_ms = 0
        self._had_events = True  # since the last tick; or that one had effects, or lacked a node
        if exact is not None:
            self.begin_exact(exact)
        self.on_placement(placement)
        # Copies of partitions that the node does not own may be incomplete, except those that it
        # has promised to keep (rule proven-copies).
        not_owned = frozenset(range(self._ring.partitions)) - replica.owned
        replica.doubted |= not_owned - self.background.target.promised

    # ---- requests

    def on_request(
        self,
        to: ReplyTo,
        message: NodeRequest,
        expires_ms: int,
        now_ms: int,
        wall_ms: int,
        epoch: bytes | None = None,
    ) -> list[NodeEffect]:
        """Serve a request, whose reply goes to `to`.

        `expires_ms` is its monotonic deadline, or 0 for none. `epoch` is a digest of the owners
        that its sender assumes, or None for any.
        """
        if (refusal := self._check(to, message, expires_ms, now_ms, epoch)) is not None:
            return self._answer(to, refusal)
        if isinstance(message, Mint):  # a put, for which this node creates the version
            effects = self.admission.on_mint(to, message, wall_ms)
        elif isinstance(message, Merge):  # that version at another owner or a stand-in; or a repair
            effects = self.replica.on_merge(to, message, wall_ms)
        elif isinstance(message, Fetch):  # a get
            effects = self.replica.on_fetch(to, message)
        elif isinstance(message, ExactRequest):
            effects = self.exact_keys.on_request(to, message, expires_ms, now_ms)
        elif isinstance(message, Range):
            effects = self._ranges.on_request(to, message, now_ms)
        else:
            effects = self._repairs.on_request(to, message, now_ms)
        return self.finish(effects)

    def on_poll(self, to: ReplyTo, poll: Poll, now_ms: int) -> list[NodeEffect]:
        """Serve a coordinator's long poll for changes of exact keys."""
        if isinstance(self.exact_keys, NoExactKeys):
            return [SendReply(to, EXACT_NOT_READY)]
        return self.finish(self.exact_keys.on_poll(to, poll, now_ms))

    def _check(
        self, to: ReplyTo, message: NodeRequest, expires_ms: int, now_ms: int, epoch: bytes | None
    ) -> Refused | None:
        """Return why a request is refused, or None. The background work learns of either."""
        if self.is_closed and isinstance(message, Mint | Merge | Offer | CommitTransfer):
            if isinstance(message, Merge) and self.replica.owned and not message.durable:
                self.background.rounds.on_missed(message.partitions)
            return OTHER_EPOCH if self.is_removed else self._check_owners(message, epoch) or DRAINED
        if isinstance(message, Confirm) and message.records:  # rule empty-when-drained
            if not record_ids(self._view).issuperset(message.records):
                return OTHER_EPOCH
            if not record_ids(self._saved_view).issuperset(message.records):
                return VIEW_NOT_SAVED
        if isinstance(to, LocalCaller):
            if isinstance(message, Merge) and self._check_owners(message, ANY_EPOCH):
                return CLOSED
            return self.admission.merge_refusal(message)
        if is_corrupt_block(message, len(self.replica.maps)):
            return CORRUPT
        if isinstance(message, RecoverRegisters) and not self.is_view_saved:
            # After a power loss, this node could forget that the sender has replaced another node,
            # and help both to recover the same votes (rule one-vote-history).
            return VIEW_NOT_SAVED
        if epoch is not None and is_client_work(message):
            self.background.is_quiet = False
        refusal = check_deadline(message, expires_ms, now_ms, self._mint_max_ms)
        if refusal is None and self.is_removed and isinstance(message, Mint | Merge):
            refusal = OTHER_EPOCH  # a removed node could never pass these writes on
        refusal = refusal or self._check_owners(message, epoch) or self._check_log(message)
        if isinstance(message, Merge):
            refusal = refusal or self.admission.merge_refusal(message) or self.replies.copy_refusal
            if refusal is not None and not message.durable:
                self.background.rounds.on_missed(message.partitions)
        return refusal

    def _check_log(self, message: NodeRequest) -> Refused | None:
        """Refuse a request that would wait for a stuck log (rule bounded-resources)."""
        if not self.admission.is_log_stuck:
            return None
        if isinstance(message, Fetch):
            return READ_ONLY if self.replica.queue.pending_at(message.keys) else None
        return READ_ONLY if isinstance(message, Mint | Range) else None

    def held_partitions(self) -> list[int]:
        """Return the partitions that a scan must read here (core/scan/holdings.py)."""
        return self.replica.held_among(range(self._ring.partitions))

    def condition(self) -> int:
        """Return the flags by which coordinators choose nodes (core/messages/conditions.py)."""
        flags = STALLED * self._log_wait.is_stalled | BEHIND * self.background.is_catching_up
        return flags | HINTS_FULL * (self.replica.hints.is_full or not self.admission.has_capacity)

    def _check_owners(self, message: NodeRequest, epoch: bytes | None) -> Refused | None:
        """Refuse a request that assumes other owners, or a write that a transfer blocks."""
        blocked = self.background.source.closed
        return check_epoch(self._ring, self.replica.owned, blocked, message, epoch)

    # ---- effects

    def finish(self, effects: Sequence[Effect]) -> list[NodeEffect]:
        """Turn the effects of the node's parts into those that its server performs now."""
        self._had_events = True
        out: list[NodeEffect] = []
        for effect in self.exact_keys.with_pending(effects):
            if isinstance(effect, Reply):
                if self.replies.is_due(effect):
                    out += self._answer(effect.to, effect.message)
                else:
                    out += self.replies.hold(effect)
            elif isinstance(effect, Persist):
                self.replies.on_persist(effect)
                out.append(effect)
            elif not isinstance(effect, Send):
                out.append(effect)
            elif effect.node == self.replica.node:
                caller = LocalCaller(effect.message)
                out += self.on_request(caller, effect.message, 0, self._now_ms, self._wall_ms)
            else:
                epoch = epoch_for(self._ring, effect.message)
                out.append(SendToPeer(effect.node, effect.message, epoch))
        return out

    def _answer(self, to: ReplyTo, message: NodeReply | Frames | AllRefused) -> list[NodeEffect]:
        if not isinstance(to, LocalCaller):
            return [SendReply(to, message)]
        assert not isinstance(message, Frames | AllRefused)
        if isinstance(to.request, Confirm) and to.request.is_for_removal:
            self.own_confirms += 1
        return self.on_peer(self.replica.node, to.request, message)

    # ---- the log of ordinary keys

    def on_appended(self, position: int, now_ms: int = 0) -> list[NodeEffect]:
        self._now_ms = max(self._now_ms, now_ms)
        self.replies.on_appended(position)
        return self._send_due_replies()

    def on_synced(self, position: int) -> list[NodeEffect]:
        self.replies.on_synced(position)
        return self._send_due_replies()

    def _send_due_replies(self) -> list[NodeEffect]:
        out: list[NodeEffect] = []
        for reply in self.replies.take_due():
            out += self._answer(reply.to, reply.message)
        return out + self.replies.wanted_fsync()

    def on_append_failed(self, cut_back: bool = True) -> list[NodeEffect]:
        """Roll back the unlogged changes, and refuse their replies.

        Unless the failed append was `cut_back` from the log, a restart may find it, so the outcome
        of its writes is unknown. Its dots must not be used again, so the node refuses mints until
        the server has saved a new incarnation, which is part of each writer id.
        """
        self.replies.on_append_failed()
        self.background.on_append_failed(self._now_ms)
        # At durability `memory` nothing is rolled back, so the waiting replies can be sent.
        out = self._send_due_replies() if self.replies.answers_at_once else []
        failed = self.replies.take_unlogged()
        # Roll back first: a refusal to this node itself can cause a new request at once.
        renewal = self.replica.on_append_failed(self.replies.appended)
        refusal = READ_ONLY if cut_back else OUTCOME_UNKNOWN
        for reply in failed:
            if isinstance(reply.message, Frames):  # the replies to a batch of the C code
                out += self._answer(reply.to, AllRefused(reply.message.calls, refusal))
            else:
                out += self._answer(reply.to, refusal)
        return out + self.finish(renewal)

    def on_incarnation(self, incarnation: bytes) -> None:
        """Begin to mint under a new incarnation, which is on the disk."""
        self.replies.on_incarnation()
        self.replica.on_incarnation(incarnation)
        self.exact_keys.on_incarnation(incarnation)

    def on_stop(self) -> list[NodeEffect]:
        return self.finish(self.replies.retry_appends())

    @property
    def synced(self) -> int:
        """The log position up to which an fsync has been reported."""
        return self.replies.synced

    @property
    def has_unlogged(self) -> bool:
        """Whether the append of acknowledged writes has failed, and is yet to be retried."""
        return self.replies.backlog.needs_retry

    # ---- exact keys, which have a log of their own

    def begin_exact(self, exact: ExactOwner) -> None:
        self.exact = exact
        self.exact_keys = ExactKeys(
            exact, self.replica, self.admission, self.background, self._ring, self._settings
        )
        self._ranges.begin_exact(exact)

    def on_votes_synced(self, position: int) -> list[NodeEffect]:
        return self.finish(self.exact.on_synced(position) if self.exact else [])

    def on_votes_failed(self, cut_back: bool) -> list[NodeEffect]:
        return self.finish(self.exact.on_failed(cut_back) if self.exact else [])

    # ---- time and pace

    def on_time(self, time: ClusterTime, now_s: float) -> None:
        """Follow the cluster's time, which has been updated at the monotonic time `now_s`."""
        self.replica.knows_time = time.is_known(now_s)
        self.replica.has_compared_time = time.is_compared
        self.exact_keys.on_time(time, now_s)

    def before_tick(
        self, time: ClusterTime, now_s: float, wall_ms: int, unreachable: frozenset[bytes]
    ) -> None:
        """Work out from the cluster's time which dead keys the coming tick may remove."""
        if not self.replica.knows_time:  # the wait for other clocks may have ended
            self.on_time(time, now_s)
        self.background.reaper.on_time(wall_ms, time.passed_ms(now_s), unreachable)

    @property
    def wake_ms(self) -> int:
        """The time from which a tick has work, beyond aging the caches, which can wait a second."""
        is_logged = self._log_wait.is_idle(self.replies.answerable, self.replica.queue.last)
        has_fault = self.admission.log_failed or self.has_unlogged or not self.replica.knows_time
        if self._had_events or has_fault or not (is_logged and self._ranges.is_idle):
            return NEXT_TICK
        return min(self.background.wake_ms, self.exact_keys.wake_ms)

    def on_tick(self, now_ms: int, wall_ms: int, unreachable: frozenset[bytes]) -> list[NodeEffect]:
        self._now_ms = now_ms
        self._wall_ms = wall_ms
        self._log_wait.on_tick(self.replies.answerable, self.replica.queue.last)
        self.admission.is_log_stuck = self._log_wait.is_stuck
        effects = self.background.deliver_hints(now_ms, unreachable)
        effects += self._ranges.on_tick(now_ms)
        if not self.admission.log_failed:
            effects += self.replies.retry_appends()
        effects += self.background.on_tick(now_ms, unreachable)
        if self.is_closed:
            effects += self.background.emptying.on_tick(now_ms, unreachable, self._is_empty())
        effects += self.exact_keys.on_tick(now_ms, wall_ms, unreachable)
        out = self.finish(effects)
        self._had_events = bool(effects or out or unreachable)
        return out

    def on_wake(self, now_ms: int) -> list[NodeEffect]:
        """Handle the timer of a `Wake`. Each part gets every timer, and checks what is due."""
        now_ms = max(self._now_ms, now_ms)
        self._now_ms = now_ms
        effects = self.exact_keys.on_wake(now_ms)
        effects += self._ranges.on_wake(now_ms)
        effects += self.background.on_wake(now_ms)
        return self.finish(effects)

    def on_settings(self, settings: Settings) -> None:
        """Adopt the settings that need no restart (core/setting_changes.py)."""
        self._settings = settings
        self.replica.on_limits(settings.limits)
        self.background.reaper.on_times(settings.times)

    def on_rate_limits(self, repair_bytes: int, transfer_bytes: int) -> None:
        """Apply new values of the two rate limits in `Limits`."""
        self.background.limiter.bytes_per_s = repair_bytes
        self.background.source.limiter.bytes_per_s = transfer_bytes

    # ---- other nodes

    def on_peer(
        self, node: bytes, request: NodeRequest, reply: PeerResult, now_ms: int = 0
    ) -> list[NodeEffect]:
        """Handle the reply to one of this node's requests. `reply` is None if none came."""
        self._now_ms = max(self._now_ms, now_ms)
        effects = self.exact_keys.on_peer(node, request, reply, self._now_ms)
        if effects is None:
            effects = self.background.on_peer(node, request, reply, self._now_ms)
        out = [] if effects is None else self.finish(effects)
        if isinstance(reply, Refused) and reply.code == Code.OTHER_EPOCH:
            out.append(ExchangeViews(node))
        return out

    def on_connected(self, node: bytes, now_ms: int) -> None:
        self.background.on_connected(node, now_ms)

    def on_reachable(self, unreachable: frozenset[bytes]) -> None:
        """Note a change of the unreachable nodes before the next tick does."""
        if self.exact is not None:
            self.exact.on_reconnected(unreachable)

    def on_peer_view(self, node: bytes, view: View) -> None:
        self.background.on_peer_view(node, view)

    # ---- membership and transfers

    def on_placement(self, placement: Placement) -> None:
        """Follow a new view, and the ring that is computed from it."""
        has_new_ring = placement.ring is not self._ring
        self._ring = placement.ring
        self._view = placement.view
        self._is_view_saved, self._had_events = False, True
        self.is_removed = self.replica.node in placement.view.removals
        self.replica.on_placement(placement)
        self.background.on_placement(placement)
        self.exact_keys.on_placement(placement, has_new_ring)
        if has_new_ring:
            self._ranges.on_ring()

    @property
    def is_closed(self) -> bool:
        """Whether the node refuses all copies, because others may take it for empty."""
        return self.background.emptying.is_closed

    @property
    def wanted_phase(self) -> Phase:
        """The phase that the server must publish in the node's membership record."""
        return self.background.emptying.wanted

    def _is_empty(self) -> bool:
        has_votes = self.exact is not None and self.exact.acceptor.retained
        return not (has_votes or self.background.target.promised or any(self.replica.maps))

    def on_view_saved(self, view: View) -> None:
        """Record that `view` is fsynced, so the node will know it after a restart."""
        self._saved_view = view

    @property
    def is_view_saved(self) -> bool:
        """Whether all membership changes that this node knows of are saved on disk."""
        if not self._is_view_saved:
            self._is_view_saved = merge_views(self._saved_view, self._view) is self._saved_view
        return self._is_view_saved

    def on_published(self, is_durable: bool) -> list[NodeEffect]:
        return self.finish(self.background.source.on_published(is_durable))

    def is_current(self, grant: Grant) -> bool:
        """Return whether the promise to keep a received slot is still to be saved."""
        return self.background.target.is_current(grant)

    def on_granted(self, grant: Grant, is_durable: bool) -> list[NodeEffect]:
        return self.finish(self.background.target.on_granted(grant, is_durable))

    @property
    def to_rebuild(self) -> frozenset[int]:
        """The doubted partitions that this node can now rebuild from their other owners."""
        # A partition taken over from a replaced node must wait until the other owners know of that.
        return self.replica.doubted - self.background.source.inheriting

    def on_recorded_complete(self, partitions: frozenset[int]) -> None:
        """End the doubt about the `partitions` that a `RecordComplete` has saved, if any."""
        if proven := partitions & self.to_rebuild:
            self.replica.doubted -= proven
        self.background.rebuild.on_recorded()
