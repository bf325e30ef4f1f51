"""Decides when a node repairs its exact keys. Each node fetches only what it lacks itself.

A proposer tells an owner which writes it did not confirm, or in which partitions it was left out
(missed.py). The owner reads those keys (learner.py), or first finds them by a comparison with the
other owners (comparison.py). It also compares after its start, when a partition's owners change,
every `times.repair_s`, and at an operator's request.

Values whose tombstones were removed without this node are left to exact/compaction.py.
"""

from collections.abc import Iterable
from functools import partial

from dynamo_ray.core.batches import batches_of
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.exact.registers import KeyRef
from dynamo_ray.core.exact_repair.comparison import RegisterComparison
from dynamo_ray.core.exact_repair.fingerprints import (
    BLOCK_KEYS,
    digests_of,
    fingerprints_of,
    unknown_ballots,
)
from dynamo_ray.core.exact_repair.learner import Learner
from dynamo_ray.core.exact_repair.missed import Miss, Misses, Reports, missed_in
from dynamo_ray.core.exact_repair.runner import Runner
from dynamo_ray.core.exact_repair.schedule import Check, CheckSchedule, Reason
from dynamo_ray.core.exact_repair.steps import Pause, RepairError, Steps, require
from dynamo_ray.core.exact_repair.validity import MALFORMED, is_valid_request
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.paxos import (
    Accept,
    CompareRegisters,
    ListRegisters,
    MissedWrites,
    RegistersTransferred,
    Vote,
)
from dynamo_ray.core.messages.unions import ExactRepairRequest, NodeReply, NodeRequest, PeerResult
from dynamo_ray.core.pace import NEXT_TICK, RateLimiter
from dynamo_ray.core.settings import Settings

FAILURE_PAUSE_MS = 100  # so that a failing disk is not tried for one partition after another
NO_VOTES = Refused(
    Code.NOT_READY, "this node is still recovering the partition's exact keys; try again later"
)


class Repairer:
    """The state machine by which one node fetches the writes of exact keys that it has missed.

    _missed      the writes that this node has been told that it missed
    _reports     what this node still has to tell other owners about the writes that they missed
    _schedule    the partitions that are due to be compared with another owner
    _comparison  finds the keys in which this node differs from another owner
    _learner     reads the current values of the keys that this node lacks
    _runner      runs the steps of this work, within the rate limit
    """

    def __init__(
        self, me: bytes, owner: ExactOwner, ring: Ring, settings: Settings, limiter: RateLimiter
    ) -> None:
        self._me, self._ring = me, ring
        self._acceptor, self._proposer = owner.acceptor, owner.proposer
        self._on_owner_back = owner.on_owner_back
        self._page_bytes = page_bytes = settings.limits.batch_bytes // 4
        self._period_ms = int(settings.times.repair_s * 1000)
        self._fingerprints = fingerprints_of(owner.acceptor)
        self._comparison = RegisterComparison(owner.acceptor, self._fingerprints, page_bytes)
        self._runner = Runner(limiter, self._next_steps)
        self._learner = Learner(me, owner, lambda: self._runner.now_ms)
        self._schedule = CheckSchedule(me, ring)
        self._reports = Reports(page_bytes)
        self._missed = Misses()
        self._away: frozenset[bytes] = frozenset()  # the unreachable nodes
        self._without_votes: set[int] = set()
        self._periodic_ms: int | None = None
        self._has_room = True
        self._has_demand = self._were_keys_last = False
        # A new node has missed only writes that their proposers report.
        self._suspect(p for p in self._owned() if p not in owner.acceptor.founding)
        owner.repair, owner.proposer.on_unvoted = self, self._on_unvoted

    # ---- status

    def status(self) -> dict[str, int]:
        now_ms = self._runner.now_ms
        unhealed = self.missed_partitions().union(self._acceptor.cutoffs)
        for misses in self._reports.to.values():
            unhealed |= misses.overdue(now_ms)
        for node in self._away:
            unhealed.update(self._shared_with(node))
        return {"unhealed": len(unhealed), "healed": self._learner.healed}

    def missed_partitions(self) -> set[int]:
        """Return the partitions in which this node may lack writes that it has yet to fetch."""
        missed = self._missed.overdue(self._runner.now_ms)
        for check in self._schedule:
            if Reason.MISSED in check.reason and check.node not in self._away:
                missed.add(check.partition)
        return missed

    @property
    def demanded(self) -> int:
        """The number of comparisons that an operator waits for."""
        return sum(Reason.DEMANDED in x.reason for x in self._schedule) if self._has_demand else 0

    @property
    def failed(self) -> int:
        return self._schedule.failed

    # ---- events

    @property
    def wake_ms(self) -> int:
        has_work = self._missed or any(self._reports.to.values()) or any(self._schedule)
        is_waiting = self._has_demand or self._without_votes or not self._has_room
        if has_work or is_waiting or not self._runner.is_idle:
            return NEXT_TICK
        return self._periodic_ms or NEXT_TICK

    def on_tick(self, now_ms: int, unreachable: frozenset[bytes], has_room: bool) -> list[Effect]:
        """Start the work that is due."""
        for node in sorted(self._runner.unreachable - unreachable):
            for partition in self._shared_with(node):  # this node's rounds have left it out
                self._reports.to[node].add_partition(partition, now_ms)
        self._runner.unreachable = unreachable = unreachable - {self._me}
        back = self._without_votes - self._acceptor.without_votes
        self._announce(self._owned() if has_room and not self._has_room else sorted(back), now_ms)
        self._away, self._has_room = unreachable, has_room
        self._suspect(sorted(self._acceptor.without_votes - self._without_votes))
        self._without_votes = set(self._acceptor.without_votes)
        if self._periodic_ms is None:
            self._periodic_ms = now_ms + self._period_ms
        elif now_ms >= self._periodic_ms:
            self._periodic_ms = now_ms + self._period_ms
            self._schedule.add(self._owned(), Reason.PERIODIC)
        self._has_demand = self.demanded > 0
        for check in self._schedule if self._has_demand else ():
            if check.node in self._away or check.partition not in self._acceptor.voting:
                self._schedule.fail_demand(check)
        self._fingerprints.on_tick(now_ms)
        return self._report(now_ms) + self._runner.advance(now_ms)

    def on_wake(self, now_ms: int) -> list[Effect]:
        return self._runner.on_wake(now_ms)

    def on_ring(self, ring: Ring) -> None:
        before, self._ring = self._ring, ring
        self._runner.stop()  # a majority must not mix the votes of former and present owners
        self._schedule.on_ring(ring)
        self._reports.on_ring(ring)
        self._missed.keep_owned(self._me, ring)
        self._suspect(p for p in self._owned() if before.owners(p) != ring.owners(p))

    def on_demand(self, partitions: Iterable[int]) -> None:
        self._has_demand, voting = True, self._acceptor.voting
        self._schedule.add((p for p in partitions if p in voting), Reason.DEMANDED, self._away)

    def on_unconfirmed(
        self, node: bytes, request: Accept | Vote, reply: PeerResult, now_ms: int
    ) -> None:
        """Note the writes in a request of this node that an owner has refused or not answered."""
        if node in self._away:
            return
        for place, miss in missed_in(request, reply, now_ms):
            if node in self._ring.owners(place[0]):
                self._reports.to[node].add(place, miss)

    def _on_unvoted(self, accept: Accept) -> None:
        self.on_unconfirmed(self._me, accept, None, self._proposer.now_ms)

    def answer(self, request: ExactRepairRequest, now_ms: int) -> NodeReply:
        """Return the reply to another owner. It holds no votes, so it waits for no fsync."""
        acceptor = self._acceptor
        if not is_valid_request(request, self._ring.partitions):
            return MALFORMED
        if isinstance(request, CompareRegisters):
            return digests_of(acceptor, self._fingerprints, request.partitions, request.width)
        if isinstance(request, ListRegisters):
            if request.partition not in acceptor.voting:
                return NO_VOTES
            return unknown_ballots(acceptor, self._fingerprints, request, self._page_bytes)
        places = zip(request.partitions, request.keys, strict=True)
        for place, ballot, size in zip(places, request.ballots, request.sizes, strict=True):
            if self._me in self._ring.owners(place[0]):
                self._missed.add(place, Miss(ballot, size, now_ms, now_ms))
        whole = [p for p in sorted({*request.partitions}) if self._missed.pop((p, META_KEY), None)]
        self._schedule.add(whole, Reason.MISSED)
        for partition in whole:
            self._on_owner_back(partition)
        return RegistersTransferred()

    def has_sent(self, request: NodeRequest) -> bool:
        return isinstance(request, MissedWrites) or self._runner.has_sent(request)

    def on_peer(
        self, node: bytes, request: NodeRequest, reply: PeerResult, now_ms: int
    ) -> list[Effect]:
        if isinstance(request, MissedWrites):
            self._reports.on_reply(node, reply)
            return []
        return self._runner.on_peer(node, reply, now_ms)

    def _announce(self, partitions: list[int], now_ms: int) -> None:
        """Tell the other owners that this node votes again, so that they clear their cutoffs."""
        for partition in partitions:
            for node in self._ring.owners(partition):
                if node != self._me:
                    self._reports.to[node].add_partition(partition, now_ms)

    def _suspect(self, partitions: Iterable[int]) -> None:
        self._schedule.add(partitions, Reason.MISSED | Reason.BOTH_WAYS)

    def _owned(self) -> list[int]:
        return [slot // self._ring.copies for slot in self._ring.slots_of(self._me)]

    def _shared_with(self, node: bytes) -> list[int]:
        """Return the partitions that `node` also owns, if they have exact keys."""
        used = filter(self._acceptor.registers.count, self._owned())
        return [partition for partition in used if node in self._ring.owners(partition)]

    def _report(self, now_ms: int) -> list[Effect]:
        if not self._reports.to:
            return []
        out: list[Effect] = []
        # An owner that is told while the round still runs may find the write nowhere.
        end_ms = min(self._proposer.phases_began_ms, default=now_ms)
        for send in list(self._reports.send(end_ms, self._away)):
            if send.node == self._me:
                self._reports.on_reply(self._me, self.answer(send.message, now_ms))
            else:
                out.append(send)
        return out

    # ---- the work

    def _next_steps(self) -> Steps[None] | None:
        """Return the next piece of work. Missed keys and comparisons take turns."""
        if self._were_keys_last or not self._missed:
            checks = self._schedule.next(self._runner.now_ms, self._away, self._acceptor.voting)
            if checks:
                self._were_keys_last = False
                is_known = checks[0].keys is not None
                return self._compare(checks[0]) if is_known else self._compare_roots(checks)
        self._were_keys_last = True
        return self._repair_missed() if self._missed else None

    def _repair_missed(self) -> Steps[None]:
        yield Pause()
        sized = ((row, row[1].size) for row in self._missed.items())
        rows = next(batches_of(sized, BLOCK_KEYS, self._page_bytes))
        groups: dict[tuple[bytes, ...], dict[KeyRef, bytes]] = {}
        for place, miss in rows:
            groups.setdefault(self._ring.owners(place[0]), {})[place] = miss.ballot
        for owners, wanted in groups.items():
            try:
                yield from self._repair(owners, wanted)
            except RepairError:
                left = {partition for partition, _ in self._learner.behind(wanted)}
                self._schedule.add(sorted(left), Reason.MISSED)
        self._missed.discard(rows)
        yield Pause(1)  # the keys may have needed no request, and so no wait

    def _compare_roots(self, checks: list[Check]) -> Steps[None]:
        yield Pause()
        partitions = [check.partition for check in checks]
        try:
            rows = yield from self._comparison.digests(checks[0].node, partitions, 1)
        except RepairError:
            for check in checks:
                self._schedule.on_failed(check, self._runner.now_ms)
            return
        for check, (ours, theirs, keys) in zip(checks, rows, strict=False):
            if ours is None or theirs is None:  # that owner compares once it has its votes
                check.reason &= ~Reason.DEMANDED
                self._schedule.on_failed(check, self._runner.now_ms)
            elif ours == theirs:
                self._schedule.on_done(check)
            else:
                check.keys = keys

    def _compare(self, check: Check) -> Steps[None]:
        yield Pause()
        node, partition = check.node, check.partition
        try:
            on_block = partial(self._repair_listed, check)
            yield from self._comparison.run(node, partition, check.keys or 0, on_block)
            if Reason.BOTH_WAYS in check.reason:
                ((ours, theirs, _),) = yield from self._comparison.digests(node, [partition], 1)
                if ours != theirs:
                    self._reports.to[node].add_partition(partition, self._runner.now_ms)
        except RepairError:
            check.reason |= Reason.MISSED
            self._schedule.on_failed(check, self._runner.now_ms)
            yield Pause(FAILURE_PAUSE_MS)
        else:
            self._schedule.on_done(check)

    def _repair_listed(self, check: Check, wanted: dict[KeyRef, bytes]) -> Steps[None]:
        before = self._learner.healed
        yield from self._repair(self._ring.owners(check.partition), wanted)
        if self._learner.healed > before:  # a periodic comparison has found a loss
            check.reason |= Reason.MISSED

    def _repair(self, owners: tuple[bytes, ...], wanted: dict[KeyRef, bytes]) -> Steps[None]:
        require(self._has_room or not self._learner.behind(wanted))
        yield from self._learner.repair(owners, wanted)
