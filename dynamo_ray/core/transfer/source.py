"""The source's side of the transfer of a slot (a partition replica), while both nodes serve.

A transfer has five steps:

    1. The source copies the slot's data to the target until little is left.
    2. It refuses writes to the partition for a few tenths of a second, and sends the rest. The code
       calls this *closing* the partition. Other owners and stand-ins accept the writes meanwhile.
    3. The target fsyncs the data, and records on disk that it must not delete that data. The code
       calls this *committing* the transfer.
    4. The source publishes the target as the slot's new owner in the view.
    5. The source keeps its copy until the target confirms that it has taken over (release.py).

See the rule synced-transfer in docs/internals/invariants.md.

The token from the target's `Offered` is valid until the target restarts or gets another `Offer`. In
step 2, the source repeats an `Offer` that is over a second old.
"""

# Slots are copied one at a time, but steps 2 to 4 run in batches, because every member must process
# each change of the ring, which costs more than copying a small partition.

from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from typing import Any

from dynamo_ray.core.anti_entropy.base import Direction
from dynamo_ray.core.anti_entropy.initiator import AntiEntropy
from dynamo_ray.core.anti_entropy.schedule import ComparisonTask
from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.vote_transfer import VoteTransfer
from dynamo_ray.core.membership.membership import Slot, TransferRequest, View
from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import Effect, ExchangeViews, Publish, Send, Wake
from dynamo_ray.core.messages.messages import Code, Merge, Refused
from dynamo_ray.core.messages.paxos import TransferRegisters
from dynamo_ray.core.messages.repair import CommitTransfer, Offer, Offered, TransferCommitted
from dynamo_ray.core.messages.unions import NodeRequest, PeerResult
from dynamo_ray.core.pace import TRANSFER_SHARE, Pacer, RateLimiter, transfer_ms
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.transfer.confirmation import Confirmation
from dynamo_ray.core.transfer.contention import competing_sources, in_sending_order
from dynamo_ray.core.transfer.replacement import SlotReplacement

MAX_LAG_KEYS = 100  # few enough keys to hash and send while writes are blocked
# How long writes may be blocked. The time doubles whenever it was too short, up to the second
# limit. Otherwise a transfer between slow disks would block writes again and again, and never end.
MAX_CLOSED_MS, MAX_RETRY_CLOSED_MS = 3000, 24_000
SILENCE_MS = 1000  # a target that replied within this time cannot have restarted since


class Step(Enum):
    """The phases of moving a replica to another node. The values appear in status reports."""

    OFFERING = "offering"  # asks whether the target takes the slot
    SENDING_VOTES = "entrusting"  # copies the registers of exact keys, if this node votes
    COPYING = "copying"  # repeats comparisons until few keys differ, or they get no fewer
    READY = "ready"  # waits for the rest of its batch
    CLOSING = "closing"  # refuses writes, and waits until the earlier ones are logged
    FINISHING = "finishing"  # runs the last comparison
    COMMITTING = "sealing"  # sends the last registers, and then `CommitTransfer`
    COMMITTED = "sealed"  # the target has fsynced everything; waits for the rest of its batch
    PUBLISHING = "publishing"  # the view with the new owner is being saved
    FAILED = "failed"  # the source remains the owner, and begins again later


COPYING_STEPS = Step.OFFERING, Step.SENDING_VOTES, Step.COPYING
COMMITTED_STEPS = Step.COMMITTED, Step.PUBLISHING


class SlotTransfer:
    """The source's state machine for the transfer of one slot.

        takes writes    OFFERING ──► SENDING_VOTES ──► COPYING ──► READY
                           ┌────────────────`close`──────────────────┘
                           ▼
        closed          CLOSING ──► FINISHING ──► COMMITTING ──► COMMITTED ──► PUBLISHING

    A failed request or save, or `should_abort`, leads to FAILED. No step is ever taken back: the
    partition reopens only when `TransferSource` discards the transfer. That class also takes the
    two steps that a batch shares, out of READY and out of COMMITTED.

    `sync` sends the ordinary keys, with this object as its schedule. `votes` chooses the registers.
    """

    def __init__(
        self,
        replica: Replica,
        limiter: RateLimiter,
        page_bytes: int,
        slot: int,
        partition: int,
        request: TransferRequest,
        votes: VoteTransfer | None,
    ) -> None:
        self.slot = slot
        self.partition = partition
        self.request = request
        self.votes = votes
        self.step = Step.OFFERING
        self.is_queued = True
        """Whether the copying of data waits for an earlier transfer of this source."""
        self.is_unthrottled = False
        """Whether to skip throttling, because the partition changes faster than it is copied."""
        self.sync = AntiEntropy(replica, self, limiter, page_bytes, Direction.PUSH)
        self.max_closed_ms = MAX_CLOSED_MS
        """For how long this attempt may block writes."""
        self.settled_ms = 0
        """The time at which the step became READY, and later COMMITTED."""
        self._replica = replica
        self._limiter = limiter
        # The open request, unless `sync` has sent it.
        self._message: Offer | TransferRegisters | CommitTransfer | None = None
        self._token = b""  # from the target's answer to the offer
        self._replied_ms = 0  # when the last request ended
        self._votes_sent_ms = 0
        self._sent_before = 0  # keys sent before the current comparison
        self._last_sent: int | None = None  # keys of the previous comparison at the same pace
        self._closed_ms = 0
        self._closed_at: int | None = None  # the last log position when writes were blocked

    @property
    def is_copying(self) -> bool:
        return self.step in COPYING_STEPS

    @property
    def is_closed(self) -> bool:
        return self._closed_at is not None

    @property
    def changed(self) -> int:
        """An estimate of the number of keys that have changed since the last comparison."""
        return self._replica.fingerprints.changed(self.partition)

    @property
    def delay_ms(self) -> int:
        """The time until the rate limiter allows the next request, or 0 if none waits for it."""
        return self._limiter.delay_ms if self._has_votes_due else self.sync.delay_ms

    @property
    def _has_votes_due(self) -> bool:
        return self.step is Step.SENDING_VOTES and self._message is None

    def should_abort(self, now_ms: int, unreachable: frozenset[bytes]) -> bool:
        """Return whether to abort the transfer, because the target is unreachable or too slow.

        Too slow means that writes to the partition have been blocked for over `max_closed_ms`.
        """
        if self.step in COMMITTED_STEPS:  # a committed transfer never times out
            return False
        is_late = self.is_closed and now_ms - self._closed_ms > self.max_closed_ms
        return is_late or self.request.target in unreachable

    def offer(self) -> list[Effect]:
        return self._send(Offer(self.partition, self.slot, self.request.generation + 1))

    def close(self, now_ms: int, max_closed_ms: int) -> list[Effect]:
        assert self.step is Step.READY
        self.step = Step.CLOSING
        self._closed_ms = now_ms
        self.max_closed_ms = max_closed_ms
        self._closed_at = self._replica.queue.last
        if now_ms - self._replied_ms <= SILENCE_MS:
            return self.advance(now_ms)
        # The target may have restarted or forgotten the offer, and only a request reveals that.
        return self.offer() if self.votes is None else self._send_votes(self.votes)

    def advance(self, now_ms: int) -> list[Effect]:
        """Send the current step's next request, if it is due."""
        if self.votes is not None and self._has_votes_due:
            # Keys that changed meanwhile follow without pauses, or they might never get fewer.
            if not self._limiter.allows(self.votes.has_sent_all_once):
                return []
            self._votes_sent_ms = now_ms
            return self._send_votes(self.votes)
        if self.step is Step.CLOSING and self._message is None and self._may_finish():
            self._begin(Step.FINISHING)
        return [*self.sync.advance(now_ms), *self._commit_if_due()]

    def has_sent(self, request: NodeRequest) -> bool:
        is_own = self._message is not None and request is self._message
        return is_own or self.sync.has_sent(request)

    def on_peer(self, request: NodeRequest, reply: PeerResult, now_ms: int) -> list[Effect]:
        self._replied_ms = now_ms
        if self.sync.has_sent(request):
            return [*self.sync.on_end(reply, now_ms), *self._commit_if_due()]
        self._message = None
        if isinstance(request, Offer) and isinstance(reply, Offered):
            self._token = reply.token
            if self.step is Step.OFFERING:  # `close` may repeat the offer
                self._begin(Step.COPYING if self.votes is None else Step.SENDING_VOTES)
            return self.advance(now_ms)
        elif isinstance(request, TransferRegisters) and self.votes is not None:
            return self._on_votes_reply(self.votes, request, reply, now_ms)
        elif isinstance(request, CommitTransfer) and isinstance(reply, TransferCommitted):
            self.step = Step.COMMITTED
            self.settled_ms = now_ms
        else:
            self.step = Step.FAILED
        return []

    def _send_votes(self, votes: VoteTransfer) -> list[Effect]:
        return self._send(votes.next(self._token, is_closed=self.step is Step.COMMITTING))

    def _on_votes_reply(
        self, votes: VoteTransfer, request: TransferRegisters, reply: PeerResult, now_ms: int
    ) -> list[Effect]:
        if not votes.on_page_reply(request, reply):
            self.step = Step.FAILED
            return []
        if self.step is Step.SENDING_VOTES:
            if request.keys:
                self._limiter.on_tick(now_ms)
                size = sum(map(len, filter(None, request.registers)))
                self._limiter.spend(0, transfer_ms(now_ms - self._votes_sent_ms, size))
                self.sync.traffic.spend(size)
            if votes.is_caught_up:
                self._begin(Step.COPYING)
        return self.advance(now_ms)

    def _send(self, message: Offer | TransferRegisters | CommitTransfer) -> list[Effect]:
        assert self._message is None, "one request is open at a time"
        self._message = message
        return [Send(self.request.target, message)]

    def _commit_if_due(self) -> list[Effect]:
        if self.step is not Step.COMMITTING or self._message is not None:
            return []
        if self.votes is not None and not self.votes.is_complete:
            return self._send_votes(self.votes)
        return self._send(self.commit())

    def commit(self) -> CommitTransfer:
        assert self.votes is None or self.votes.is_complete
        assert self.is_closed, "a later write would not reach the target"
        return CommitTransfer(self.partition, self.slot, self.request.generation + 1, self._token)

    def _begin(self, step: Step) -> None:
        self.step = step
        self._sent_before = self.sync.traffic.keys_sent

    def _may_finish(self) -> bool:
        """Return whether a comparison would now see every write from before the closing."""
        return self._replica.queue.is_persisted(self._closed_at or 0)

    # ---- the Schedule protocol, for `self.sync`

    def next(self) -> ComparisonTask | None:
        if self.is_queued or self.step not in (Step.COPYING, Step.FINISHING):
            return None
        return ComparisonTask(self.partition, self.request.target, True, False)

    @property
    def is_urgent(self) -> bool:
        return self.is_closed or self.is_unthrottled

    def on_end(self, task: ComparisonTask, began_ms: int, is_done: bool) -> None:
        if not is_done:
            self.step = Step.FAILED
        elif self.step is Step.FINISHING:
            assert self._replica.queue.is_persisted(self._closed_at or 0)
            self.step = Step.COMMITTING
        else:
            self._end_or_repeat_copying()

    def _end_or_repeat_copying(self) -> None:
        """Decide after a comparison whether the slot is READY, or needs another.

        Each comparison should send at most half as many keys as the one before. The first time
        that fails, the rate limit is lifted. The second time, only closing the partition can help.
        """
        sent = self.sync.traffic.keys_sent - self._sent_before
        shrinks = self._last_sent is None or self._last_sent >= 2 * sent
        if self._is_caught_up(sent) or (self.is_unthrottled and not shrinks):
            self.step = Step.READY
            self.settled_ms = self._replied_ms
            return
        self.is_unthrottled = self.is_unthrottled or not shrinks
        self._last_sent = sent if shrinks else None
        self._sent_before = self.sync.traffic.keys_sent

    def _is_caught_up(self, sent: int) -> bool:
        return sent <= MAX_LAG_KEYS and self.changed <= MAX_LAG_KEYS


MAX_BATCH_SLOTS = 16
"""The maximum number of replica transfers that are completed in one batch."""
MANY_PARTITIONS = 1024
MAX_BATCH_SMALL_SLOTS = 32
"""The maximum transfers per batch in a ring of MANY_PARTITIONS or more, where each is small."""
MAX_BEGUN_SMALL_SLOTS = 3
"""The maximum number of transfers begun at a time, in a ring of MANY_PARTITIONS or more.

A transfer begins with two round trips and an fsync, which take as long as copying a small slot.
"""
SMALL_KEYS = 500
MAX_CHANGED_KEYS = 300
"""A batch of copied slots is completed early once more than this many of its keys have changed."""
MAX_BATCH_EXACT_KEYS = 3000  # likewise, because the source deletes them in one step
RETRY_MS = 1000
EPOCH_RETRY_MS = 20  # after a refused epoch: time to exchange views. It doubles up to RETRY_MS.
# How long a copied slot waits for others. It must begin again if the target is suspected meanwhile,
# or forgets the offer, and on a busy machine that may happen before any batch is full.
MAX_READY_MS = 5000
MAX_COMMITTED_MS = 300  # how long a committed slot waits for others


class TransferSource:
    """Runs a node's outgoing transfers, and publishes all its changes of slots' owners.

    A slot that the view asks this node to give away moves through these fields:

        _transfer_requests ──offer──► _transfers ──committed──► _publishing ──saved──► _release
                 ▲                        │ failed
                 └───── _retry_at_ms ◄────┘

    It stays in `_transfers` until the view is saved, and in `_transfer_requests` as long as the
    view has the request. If the request goes, so does its transfer, unless that is PUBLISHING.
    Of the transfers that are not yet READY, only the oldest copies ordinary keys.

    One `Publish` is open at a time. It also carries the entries that cancel impossible requests,
    and those of slots that this node inherits from a departed one (replacement.py). `closed`
    holds the partitions of the closed transfers, and those that are being inherited.
    """

    def __init__(self, replica: Replica, settings: Settings) -> None:
        limits = settings.limits
        self._acceptor: Acceptor | None = None
        self._replica = replica
        self._copies = settings.n
        self._page_bytes = limits.batch_bytes
        has_small_slots = settings.partitions >= MANY_PARTITIONS
        self._batch_slots = MAX_BATCH_SMALL_SLOTS if has_small_slots else MAX_BATCH_SLOTS
        self._begun_slots = MAX_BEGUN_SMALL_SLOTS if has_small_slots else 1
        self._placement: Placement | None = None
        self._now_ms = 0
        self._unreachable: frozenset[bytes] = frozenset()

        # The pace
        self.limiter = RateLimiter(limits.transfer_bytes, TRANSFER_SHARE, burst_ms=0)
        self._share = TRANSFER_SHARE  # of its time that this node may spend on copying
        self._sources: float | None = None  # that divide TRANSFER_SHARE; None until counted again
        self._pacer = Pacer()

        # What the next attempt of a failed transfer needs, by slot
        self._retry_at_ms: dict[int, int] = {}
        self._epoch_retry_ms: dict[int, int] = {}  # the delay after the next refused epoch
        self._unthrottled: set[int] = set()
        self._max_closed_ms = MAX_CLOSED_MS  # for all slots, until none is left to give away

        # Totals of the transfers that have ended, for `status`
        self._completed = 0
        self._keys = 0
        self._bytes = 0

        # The slots under way
        self._transfer_requests: dict[int, TransferRequest] = {}  # in sending order
        self._transfers: dict[int, SlotTransfer] = {}  # oldest first
        self._cancellations: dict[int, Slot] = {}
        self._inheriting = SlotReplacement(replica.node)
        self._publishing: Mapping[int, Slot] = {}
        self._release = Confirmation(replica)
        self.closed: frozenset[int] = frozenset()
        """The partitions for which this node currently refuses writes."""

    @property
    def is_idle(self) -> bool:
        return self._release.is_idle and not (
            self._transfers
            or self._transfer_requests
            or self._inheriting.slots
            or self._cancellations
        )

    @property
    def inheriting(self) -> frozenset[int]:
        return self._inheriting.partitions

    def begin_votes(self, acceptor: Acceptor) -> None:
        """Include exact keys from now on. Transfers that began without them start again."""
        self._acceptor = acceptor
        self.abort(only_closed=False)

    def abort(self, only_closed: bool) -> None:
        for transfer in list(self._transfers.values()):
            if transfer.step is not Step.PUBLISHING and (transfer.is_closed or not only_closed):
                self._end_transfer(transfer)
        self._update_closed()

    def on_placement(self, placement: Placement) -> None:
        me = self._replica.node
        requested = placement.requested(me)
        self._transfer_requests = {slot: requested[slot] for slot in in_sending_order(requested)}
        if not requested:
            self._max_closed_ms = MAX_CLOSED_MS
        self._placement = placement
        self._sources = None
        self._cancellations = placement.cancellations(me)
        self._inheriting.on_placement(placement, self._replica.doubted)
        self._release.on_placement(placement)
        # Inherited partitions came without a transfer, so their data may be incomplete.
        self._replica.doubted |= self._inheriting.partitions
        for transfer in list(self._transfers.values()):
            is_requested = self._transfer_requests.get(transfer.slot) == transfer.request
            if transfer.step is not Step.PUBLISHING and not is_requested:
                self._end_transfer(transfer)
        self._update_closed()

    def on_peer_view(self, node: bytes, view: View) -> None:
        self._inheriting.on_peer_view(node, view)
        self._update_closed()

    def on_tick(
        self,
        now_ms: int,
        unreachable: frozenset[bytes],
        is_quiet: bool = False,
        idle_share: float = 1.0,
    ) -> list[Effect]:
        """Advance all transfers. `idle_share` is the part of the time that clients leave free."""
        if unreachable != self._unreachable:
            self._sources = None
        self._now_ms = now_ms
        self._unreachable = unreachable
        self._share = 1.0 if is_quiet else self._duty_cycle()
        self.limiter.on_tick(now_ms, self._share * idle_share)
        if self.is_idle:
            return []
        out: list[Effect] = [*self._inheriting.exchanges_due(unreachable)]
        out += self._release.on_tick(unreachable)
        for transfer in self._transfers.values():
            if transfer.should_abort(now_ms, unreachable):
                transfer.step = Step.FAILED
                if transfer.request.target not in unreachable:  # so it was too slow
                    longer_ms = min(2 * transfer.max_closed_ms, MAX_RETRY_CLOSED_MS)
                    self._max_closed_ms = max(self._max_closed_ms, longer_ms)
            else:
                out += transfer.advance(now_ms)
        return out + self._advance()

    def _duty_cycle(self) -> float:
        if self._sources is None and self._placement is not None and self._transfer_requests:
            self._sources = competing_sources(
                self._placement, self._replica.node, self._unreachable
            )
        return TRANSFER_SHARE / (self._sources or 1)

    def on_wake(self, now_ms: int) -> list[Effect]:
        self._now_ms = max(self._now_ms, now_ms)
        self._pacer.on_wake(self._now_ms)  # the timer may also be that of a retry
        self.limiter.on_tick(self._now_ms)
        out: list[Effect] = []
        for transfer in self._transfers.values():
            if transfer.is_copying:
                out += transfer.advance(self._now_ms)
        return out + self._advance()

    def has_sent(self, request: NodeRequest) -> bool:
        return self._release.has_sent(request) or self._sender(request) is not None

    def _sender(self, request: NodeRequest) -> SlotTransfer | None:
        # Most requests are for the slot that is being copied, which is among the latest.
        latest_first = reversed(self._transfers.values())
        return next((transfer for transfer in latest_first if transfer.has_sent(request)), None)

    def on_peer(self, request: NodeRequest, reply: PeerResult, now_ms: int = 0) -> list[Effect]:
        self._now_ms = max(self._now_ms, now_ms)
        if self._release.has_sent(request):
            self._release.on_peer(request, reply)
            return []
        transfer = self._sender(request)
        assert transfer is not None
        out = transfer.on_peer(request, reply, self._now_ms)
        if transfer.step is Step.FAILED:
            self._abort_failed()
            if isinstance(reply, Refused) and reply.code == Code.OTHER_EPOCH:
                return out + self._retry_soon(transfer.slot)
            return out  # continue at the next tick, so that requests cannot loop
        if out and not isinstance(request, Merge):
            return out  # the transfer has sent its next request, and the batch is as it was
        return out + self._advance()

    def _retry_soon(self, slot: int) -> list[Effect]:
        # Epochs differ briefly whenever another slot of the same partition has just moved.
        delay_ms = self._epoch_retry_ms.get(slot, EPOCH_RETRY_MS)
        self._epoch_retry_ms[slot] = min(2 * delay_ms, RETRY_MS)
        self._retry_at_ms[slot] = self._now_ms + delay_ms
        return [Wake(delay_ms)] if delay_ms < RETRY_MS else []

    def on_published(self, is_durable: bool) -> list[Effect]:
        """End the transfers of the open `Publish`. They have failed unless the view was saved."""
        published = self._publishing
        self._publishing = {}
        targets: dict[bytes, None] = {}
        for transfer in [self._transfers[slot] for slot in published if slot in self._transfers]:
            if is_durable:
                self._completed += 1
                self._release.on_published(transfer.request.target, transfer.commit())
                targets[transfer.request.target] = None
                self._end_transfer(transfer)
                self._unthrottled.discard(transfer.slot)
                self._epoch_retry_ms.pop(transfer.slot, None)
            else:
                transfer.step = Step.FAILED
        if not is_durable:
            self._abort_failed()
            return []  # continue at the next tick, as above
        return [*map(ExchangeViews, targets), *self._advance()]

    def status(self, name: Callable[[bytes], str]) -> dict[str, Any]:
        transfers = sorted(self._transfers.values(), key=lambda transfer: not transfer.is_copying)
        shown = transfers[0] if transfers else None
        return {
            "partition": None if shown is None else shown.partition,
            "to": None if shown is None else name(shown.request.target),
            "step": None if shown is None else shown.step.value,
            "left": len(self._transfer_requests),
            "given": self._completed,
            "keys": self._keys + sum(transfer.sync.traffic.keys_sent for transfer in transfers),
            "bytes": self._bytes + sum(transfer.sync.traffic.bytes_moved for transfer in transfers),
        }

    def _advance(self) -> list[Effect]:
        """Begin further transfers, and close and publish the batches that are due."""
        self._abort_failed()
        out: list[Effect] = []
        while self._may_begin_another() and (offer := self._offer_next()):
            out += offer
        first = next(self._copying(), None)
        if first is not None and first.is_queued:
            first.is_queued = False
            out += first.advance(self._now_ms)
        return [*out, *self._close_ready(), *self._due_to_publish(), *self._schedule_wake()]

    def _copying(self) -> Iterator[SlotTransfer]:
        return (transfer for transfer in self._transfers.values() if transfer.is_copying)

    def _may_begin_another(self) -> bool:
        copying = [transfer.partition for transfer in self._copying()]
        are_small = all(len(self._replica.maps[partition]) <= SMALL_KEYS for partition in copying)
        # A source that pauses half of the time can begin its next transfer during a pause.
        return are_small and len(copying) < (self._begun_slots if self._share > 0.5 else 1)

    def _schedule_wake(self) -> list[Effect]:
        # Wake up when the rate limit allows the next request, so that pages are evenly spaced.
        delay_ms = max((transfer.delay_ms for transfer in self._copying()), default=0)
        return [Wake(delay_ms)] if self._pacer.needs_timer(self._now_ms, delay_ms) else []

    def _abort_failed(self) -> None:
        for transfer in list(self._transfers.values()):
            if transfer.step is Step.FAILED:
                self._retry_at_ms[transfer.slot] = self._now_ms + RETRY_MS  # other slots go first
                self._end_transfer(transfer)
        self._update_closed()

    def _offer_next(self) -> list[Effect]:
        for slot, request in self._transfer_requests.items():
            if slot not in self._transfers and self._may_offer(slot, request):
                return self._begin_transfer(slot, request)
        return []

    def _begin_transfer(self, slot: int, request: TransferRequest) -> list[Effect]:
        partition = slot // self._copies
        assert partition not in self._replica.doubted
        assert request.target != self._replica.node
        votes = None
        if self._acceptor is not None:
            votes = VoteTransfer(self._acceptor, partition, self._page_bytes)
        transfer = SlotTransfer(
            self._replica, self.limiter, self._page_bytes, slot, partition, request, votes
        )
        transfer.is_unthrottled = slot in self._unthrottled
        self._transfers[slot] = transfer
        return transfer.offer()

    def _may_offer(self, slot: int, request: TransferRequest) -> bool:
        # Never give away a doubted partition: the target would treat it as complete.
        is_doubted = slot // self._copies in self._replica.doubted
        is_whole = slot not in self._inheriting.slots and not is_doubted
        is_due = self._retry_at_ms.get(slot, 0) <= self._now_ms
        return is_whole and is_due and request.target not in self._unreachable

    def _close_ready(self) -> list[Effect]:
        ready = [transfer for transfer in self._transfers.values() if transfer.step is Step.READY]
        if not ready or not self._is_batch_due(ready):
            return []
        out = [
            effect
            for transfer in ready
            for effect in transfer.close(self._now_ms, self._max_closed_ms)
        ]
        self._update_closed()
        return out

    def _is_batch_due(self, ready: list[SlotTransfer]) -> bool:
        is_last = not any(transfer.is_copying for transfer in self._transfers.values())
        is_urgent = any(transfer.is_unthrottled for transfer in ready)
        if is_last or is_urgent or len(ready) >= self._batch_slots:
            return True
        if any(self._now_ms - transfer.settled_ms > MAX_READY_MS for transfer in ready):
            return True
        exact_keys = sum(transfer.votes.keys for transfer in ready if transfer.votes is not None)
        if exact_keys > MAX_BATCH_EXACT_KEYS:
            return True
        return sum(transfer.changed for transfer in ready) > MAX_CHANGED_KEYS

    def _update_closed(self) -> None:
        closed = {transfer.partition for transfer in self._transfers.values() if transfer.is_closed}
        self.closed = self._inheriting.partitions | closed
        if self._acceptor is not None:
            self._acceptor.closed = self.closed

    def _end_transfer(self, transfer: SlotTransfer) -> None:
        """Discard a finished or aborted transfer. Late replies to its requests are ignored."""
        del self._transfers[transfer.slot]
        if transfer.votes is not None:
            transfer.votes.end()
        self._keys += transfer.sync.traffic.keys_sent
        self._bytes += transfer.sync.traffic.bytes_moved
        if transfer.is_unthrottled:
            self._unthrottled.add(transfer.slot)

    def _due_to_publish(self) -> list[Effect]:
        """Publish the cancelled, inherited and committed slots, unless a `Publish` is open."""
        inherited = self._inheriting.to_publish()
        committed = self._committed()
        slots = {
            slot: entry
            for slot, entry in self._cancellations.items()
            if slot not in self._inheriting.slots
        }
        slots |= inherited
        for transfer in committed:
            slots[transfer.slot] = Slot(transfer.request.generation + 1, transfer.request.target)
        if self._publishing or not slots:
            return []
        for transfer in committed:
            assert transfer.step is Step.COMMITTED and transfer.partition in self.closed
            transfer.step = Step.PUBLISHING
        self._publishing = slots
        return [Publish(slots, frozenset(slot // self._copies for slot in inherited))]

    def _committed(self) -> list[SlotTransfer]:
        """Return the committed transfers once their whole batch is, or one has waited too long."""
        closed = [transfer for transfer in self._transfers.values() if transfer.is_closed]
        committed = [transfer for transfer in closed if transfer.step is Step.COMMITTED]
        waits = any(transfer.step not in COMMITTED_STEPS for transfer in closed)
        is_late = any(
            self._now_ms - transfer.settled_ms > MAX_COMMITTED_MS for transfer in committed
        )
        return committed if is_late or not waits else []
