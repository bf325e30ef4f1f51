"""Brings a block of this node's Paxos registers up to date.

The node reads the keys from all owners. A value that a majority has accepted under one ballot is
*chosen*: every proposal with a higher ballot builds on it. So the node can store it under that
ballot, whatever it has promised. The other owners change nothing, and no client's round is refused.

If the latest value is not known to be chosen, as when another owner is down, the node proposes it
again in a full Paxos round (rule chosen-repair).
"""

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter

from dynamo_ray.core.exact.ballots import NO_BALLOT, NO_NODE_ID, accepted_in, encode_register
from dynamo_ray.core.exact.content import lifetime_of
from dynamo_ray.core.exact.metadata import PartitionMeta
from dynamo_ray.core.exact.owner import ExactOwner
from dynamo_ray.core.exact.proposer import latest_content
from dynamo_ray.core.exact.registers import KeyRef, Row
from dynamo_ray.core.exact_repair.steps import Ask, Pause, RepairError, Steps, require
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.paxos import KeyVote, Vote, Voted

SETTLE_MS = 50  # lets a client's write finish, before a round of this node would compete with it
Ballots = Mapping[KeyRef, bytes]
Votes = Sequence[KeyVote]  # on one key; only those that were granted


class _TooLongError(RepairError):
    """Raised if the values of a block do not fit into one reply."""


class Learner:
    def __init__(self, me: bytes, owner: ExactOwner, get_now_ms: Callable[[], int]) -> None:
        self.healed = 0
        self._me, self._get_now_ms = me, get_now_ms
        self._acceptor, self._proposer = owner.acceptor, owner.proposer
        self._is_old_tombstone = owner.is_old_tombstone

    def behind(self, wanted: Ballots) -> Ballots:
        """Return the entries of `wanted` whose ballots are later than this node's."""
        cutoffs, accepted = self._acceptor.cutoffs, self._accepted
        return {
            place: ballot
            for place, ballot in wanted.items()
            if ballot > (accepted(place) or cutoffs.get(place[0], NO_BALLOT))
        }

    def repair(self, owners: Sequence[bytes], wanted: Ballots) -> Steps[None]:
        """Reach at least the `wanted` ballots, or else the latest that any owner has."""
        try:
            if disputed := (yield from self._learn(owners, wanted)):
                yield Pause(SETTLE_MS)
                if disputed := (yield from self._learn(owners, disputed)):
                    yield from self._propose_again(owners, list(disputed))
        except _TooLongError:
            require(len(wanted) > 1)
            for first in (0, 1):
                yield Pause()
                yield from self.repair(owners, dict([*wanted.items()][first::2]))

    def _learn(self, owners: Sequence[bytes], wanted: Ballots) -> Steps[Ballots]:
        """Store the values that are chosen. Return the entries of `wanted` that remain."""
        acceptor, places = self._acceptor, list(self.behind(wanted))
        others = [node for node in owners if node != self._me]
        if not (places and others):
            return {}
        before = {partition: acceptor.meta(partition) for partition, _ in places}
        votes = yield from self._ask(others, self._request(places))
        require(all(map(acceptor.votes_for, before)))
        for place, granted in zip(places, votes, strict=True):
            if len(granted) < len(others):  # only a silent owner may have the write
                require(any(one.accepted >= wanted[place] for one in granted))
        unchanged = {p for p, meta in before.items() if self._is_unchanged(p, meta)}
        rows, disputed = list[Row](), dict[KeyRef, bytes]()
        for place, granted in zip(places, votes, strict=True):
            latest, own = max(granted, key=attrgetter("accepted")), acceptor.register(*place)
            reached = own.accepted or acceptor.cutoffs.get(place[0], NO_BALLOT)
            if reached >= min(wanted[place], latest.accepted):
                continue
            if not own.accepted and self._is_old_tombstone(latest.content or b""):
                continue  # the garbage collector may just have removed it here
            if latest.content and place[0] in unchanged and self._is_chosen(latest, granted):
                promised = max(own.promised, latest.accepted)
                rows.append((*place, encode_register(promised, latest.accepted, latest.content)))
                self._time(place, own.content, latest.content, granted)
            else:
                disputed[place] = wanted[place]
                self._proposer.on_promised(max(own.promised, *(one.promised for one in granted)))
        if rows:
            yield acceptor.registers.put(rows)
            # The answer to a read waits for the fsync.
            require(all((yield from self._ask([self._me], self._request([rows[-1][:2]])))))
            self.healed += len(rows)
        return self.behind(disputed)

    def _is_chosen(self, latest: KeyVote, votes: Votes) -> bool:
        # The content under a cutoff differs between owners, and under a ballot it must not.
        count = [one.accepted for one in votes].count(latest.accepted)
        return count >= self._proposer.quorum and not latest.accepted.endswith(NO_NODE_ID)

    def _is_unchanged(self, partition: int, before: PartitionMeta) -> bool:
        # A late reply must not revive a key that was deleted and removed meanwhile (rule
        # whole-removal). Each removal, compaction or new acceptor id stores the metadata anew,
        # though perhaps with equal fields.
        return self._acceptor.meta(partition) is before

    def _propose_again(self, owners: Sequence[bytes], places: list[KeyRef]) -> Steps[None]:
        acceptor, quorum = self._acceptor, self._proposer.quorum
        held = [acceptor.register(*place).content for place in places]
        prepare = self._request(places, self._proposer.next_ballot(b""))
        promises = yield from self._ask(owners, prepare)
        rows = [row for row, granted in enumerate(promises) if len(granted) >= quorum]
        require(rows)
        contents = [latest_content(list(promises[row]), held[row])[0].to_bytes() for row in rows]
        ballots = [prepare.ballots[row] for row in rows]
        accept = Vote(
            [prepare.keys[row] for row in rows],
            [prepare.partitions[row] for row in rows],
            [prepare.acceptor_ids[row] for row in rows],
            ballots,
            contents,
            [NO_BALLOT] * len(rows),
            ballots,
        )
        yield from self._ask(owners, accept)
        left = len(places)
        for row, ballot, content in zip(rows, ballots, contents, strict=True):
            if self._accepted(places[row]) == ballot:
                self._time(places[row], held[row], content, promises[row])
                self.healed, left = self.healed + 1, left - 1
        require(not left)

    def _time(self, place: KeyRef, before: bytes, content: bytes, votes: Votes) -> None:
        """Time a healed value's lifetime from when the other owners first saw it."""
        ttl_ms, since = lifetime = lifetime_of(content)
        if lifetime == lifetime_of(before):
            return
        acceptor, now_ms = self._acceptor, self._get_now_ms()
        _, age_ms = max((one.accepted, one.age_ms) for one in votes)
        acceptor.timers.stop_ttl(place)
        if ttl_ms and age_ms > 0:  # 1 ms less, because both nodes round their times
            acceptor.timers.start_ttl(place, (since, now_ms - age_ms + 1, False))
        else:  # as after a restart
            acceptor.age_ms(*place, content, now_ms)
        acceptor.registers.changed[place[1]] = place[0]

    def _accepted(self, place: KeyRef) -> bytes:
        register = self._acceptor.registers.maps[place[0]].get(place[1])
        return accepted_in(register) if register else NO_BALLOT

    def _request(self, places: Sequence[KeyRef], tail: bytes = b"") -> Vote:
        """Return a read, or a prepare if `tail` has the counter and node id of a ballot."""
        partitions, keys = map(list, zip(*places, strict=True))
        ids = [self._acceptor.meta(partition).acceptor_ids for partition in partitions]
        empty, accepted = [NO_BALLOT] * len(keys), list(map(self._accepted, places))
        ballots = [one + tail for one in ids] if tail else empty
        return Vote(keys, partitions, ids, ballots, [None] * len(keys), empty, accepted)

    def _ask(self, nodes: Sequence[bytes], request: Vote) -> Steps[list[Votes]]:
        """Return the votes that `nodes` grant on each key."""
        replies = (yield Ask(nodes, request)).values()
        if any(isinstance(one, Refused) and one.code == Code.TOO_LONG for one in replies):
            raise _TooLongError
        voted = [one for one in replies if isinstance(one, Voted)]
        require(voted)
        if all(all(one.done) for one in voted):
            return list(zip(*[one.rows() for one in voted], strict=True))
        for reply in voted:
            for partition, ids in sorted(
                {*zip(request.partitions, reply.acceptor_ids, strict=True)}
            ):
                if changed := self._acceptor.merge_acceptor_ids(partition, ids):
                    yield self._acceptor.registers.put(changed)
        rows = zip(*[one.rows() for one in voted], strict=True)
        return [[one for one in votes if one.done] for votes in rows]
