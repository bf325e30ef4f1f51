"""The state machine of a get: read from the owners, answer after R replies, then read repair.

An owner counts towards R only if it cannot have lost writes. If fewer than R count, a strict get
fails. A sloppy get then reads from stand-ins too, and flags the values as possibly stale
("degraded"). In a degraded read, a missing key is an error, because it may exist on another node.
See Dynamo §4.5 and §5.

Only the nearest owner sends large values. The others send digests, which count once the values
are at hand. If that owner is late, fails or is stale, an owner that has sent a digest is asked for
its values (digest_replies.py).

What a stand-in returns goes only into a degraded answer, and never into a repair. It may have been
replaced, which changes no partition's epoch, and hold deleted values (rule joint-removal).
"""

from collections.abc import Sequence

from dynamo_ray.core.coordination.digest_replies import DigestReplies
from dynamo_ray.core.coordination.minted_keys import OVERLOADED_TEXT
from dynamo_ray.core.coordination.routing import Route, StandIns
from dynamo_ray.core.messages.effects import Done, GetOutcome, OperationEffect, Send
from dynamo_ray.core.messages.messages import BUSY, Code, Failure, Fetch, Fetched, Merge
from dynamo_ray.core.messages.unions import DataRequest
from dynamo_ray.core.versions.digests import is_digest
from dynamo_ray.core.versions.merge import merge

States = Sequence[bytes | None]


class Get:
    """The state machine for a batch of gets whose keys have the same preference list.

        fetching ──R owners count, or no reply is awaited──► answered ──none is pending──► closed

    A node that is asked is in `_pending` until it replies or fails. Its reply goes into `_answers`,
    and an owner that has all its writes also enters `_counted`. The answer does not wait for the
    suspected nodes in `_not_awaited`, but uses their replies. Closing sends the read repairs.
    An owner whose reply is held in `_digests` is still `_pending`.

    Like a put, a healthy get runs in C (native/coordinator/gets.c).
    """

    def __init__(
        self, fetch: Fetch, route: Route, r: int, strict: bool = False, nearest: bytes = b""
    ) -> None:
        self._fetch = Fetch(fetch.keys, fetch.partitions)
        self._fetch_digests = fetch
        self._nearest = nearest
        self._digests = DigestReplies()
        self._route = route
        self._r = r
        self._strict = strict
        self._stand_ins = StandIns(route)
        self._pending: set[bytes] = set()
        self._not_awaited: set[bytes] = set()
        self._counted: set[bytes] = set()
        self._answers: dict[bytes, States] = {}
        self._merged: list[bytes | None] | None = None  # the answer, with the later replies
        self._busy = 0  # owners that refused because of load
        self.answered = False
        self.closed = False
        # States in which a late reply showed a write that the caller's answer lacked.
        self.missed: list[bytes] = []

    def start(self) -> list[OperationEffect]:
        assert self._r > 0 and not self._pending
        suspected = self._route.suspected
        healthy = [owner for owner in self._route.owners if owner not in suspected]
        effects = [x for owner in healthy for x in self._fetch_from(owner, owner == self._nearest)]
        if len(healthy) < self._r:
            for owner in self._route.owners:
                if owner in suspected:
                    # A suspected node may still be alive. Only a strict get waits for it, because a
                    # strict get cannot use stand-ins.
                    if not self._strict:
                        self._not_awaited.add(owner)
                    effects += self._fetch_from(owner)
            effects += self._fetch_from_stand_ins()
        return effects + self._check()

    def on_fetched(self, node: bytes, fetched: Fetched) -> list[OperationEffect]:
        if self.closed or node in self._answers:
            return []
        if self._digests.hold(node, fetched):
            self._pending.add(node)
            self._not_awaited.discard(node)
            return self._check()
        return self._accept(node, fetched) + self._check()

    def _accept(self, node: bytes, fetched: Fetched) -> list[OperationEffect]:
        self._pending.discard(node)
        self._answers[node] = fetched.states
        effects: list[OperationEffect] = []
        if not fetched.complete:
            effects = self._replace(node)
        elif node in self._route.owners:
            self._counted.add(node)
        if self._merged is not None and fetched.states != self._merged:
            before = self._merged
            self._merged = merge_columns([self._merged, fetched.states])
            pairs = zip(before, self._merged, strict=True)
            self.missed += [state for was, state in pairs if state is not None and state != was]
        return effects

    def on_late(self, node: bytes) -> list[OperationEffect]:
        """Ask another owner for the values that `node` is late with."""
        self._digests.senders.discard(node)
        return self._check()

    def waits_for_values(self, node: bytes) -> bool:
        """Return whether the answer waits for values from `node` that another owner could send."""
        return bool(self._digests.held) and node in self._digests.senders and not self.answered

    def on_refused(
        self, node: bytes, code: int, request: DataRequest | None = None, text: str = ""
    ) -> list[OperationEffect]:
        if code == Code.TOO_LONG and not self.answered:
            return self._give_up(Code.TOO_LONG, self._r, len(self._counted))
        if code in BUSY and node in self._pending.intersection(self._route.owners):
            self._busy += 1
        return self.on_failure(node)

    def on_failure(
        self, node: bytes, maybe_applied: bool = True, request: DataRequest | None = None
    ) -> list[OperationEffect]:
        if self.closed or node not in self._pending:
            return []
        self._pending.discard(node)
        self._digests.forget(node)
        return self._replace(node) + self._check()

    def on_unsent(self, send: Send[DataRequest]) -> list[OperationEffect]:
        return self.on_failure(send.node, False)

    def on_suspected(self, node: bytes) -> list[OperationEffect]:
        """Stop waiting for a suspected node's reply, unless the read quorum needs that reply."""
        if self.answered or node not in self._pending - self._not_awaited:
            return self.on_failure(node)
        self._not_awaited.add(node)
        self._digests.senders.discard(node)
        effects = self._replace(node)
        others = self._pending.intersection(self._route.owners) - self._not_awaited
        stand_ins = (self._pending - self._not_awaited).union(self._answers)
        if stand_ins <= set(self._route.owners) and len(self._counted) + len(others) < self._r:
            self._not_awaited.discard(node)
        return effects + self._check()

    def on_removed(self, nodes: frozenset[bytes]) -> list[OperationEffect]:
        """Discard the replies of nodes that left the cluster, and read from their replacements."""
        effects: list[OperationEffect] = []
        void = nodes.intersection([*self._answers, *self._digests.held])
        if not void or self.answered:
            return effects
        # Digests may have been resolved with the values of a node that has left.
        for node in sorted(void | self._digests.resolved):
            self._counted.discard(node)
            self._answers.pop(node, None)
            self._digests.forget(node)
            if node in self._route.owners:
                effects += self._fetch_from(node)
        return effects

    def on_deadline(self) -> list[OperationEffect]:
        if self.answered:
            self._pending.clear()
            self._digests.held.clear()
            return self._check()
        return self._finish(in_time=False)

    def check_invariants(self) -> None:
        """Assert what holds after `start` and after each later event. Only tests call this."""
        owners, pending, replied = set(self._route.owners), self._pending, set(self._answers)
        assert pending.isdisjoint(replied), "a node is pending after its reply"
        assert self._counted <= owners & replied, "only an owner that has replied may count"
        assert len(self._counted) + self._busy <= len(owners), "an owner counts twice"
        assert not self._strict or pending | replied <= owners, "a strict get has a stand-in"
        for states in self._answers.values():
            assert len(states) == len(self._fetch.keys), "a reply needs one state per key"
            assert not any(map(is_digest, states)), "a digest was accepted without its values"

        held, senders = set(self._digests.held), self._digests.senders
        assert held <= owners & pending, "only a pending owner's digest may be held"
        assert held.isdisjoint(senders), "an owner both sends values and waits for them"
        assert not held or senders & pending, "a digest waits for values that no owner sends"
        assert self._digests.resolved <= replied, "a digest was resolved, but is no reply"

        if not self.answered:
            assert self._is_waiting(), "no reply is needed, but there is no answer"
            assert pending - self._not_awaited, "no reply is awaited, but there is no answer"
            assert not self.closed, "the get is closed without an answer"
            assert self._merged is None and not self.missed, "states are merged before the answer"
        elif self._merged is None:
            assert self.closed, "a get that has given up is still open"
        else:
            assert self.closed == (not pending), "a get closes exactly when no node is pending"
            merged = merge_columns([self._merged, *self._of_owners()])
            assert merged == self._merged, "the merged states lack an owner's reply"

    def _give_up(
        self, code: Code, required: int, received: int, text: str = ""
    ) -> list[OperationEffect]:
        assert not self.answered, "a get has one answer"
        self.answered = True
        self.closed = True
        keys = len(self._fetch.keys)
        failures = tuple(Failure(i, code, required, received, text) for i in range(keys))
        return [Done(GetOutcome([None] * keys, False, failures))]

    def _fetch_from(self, node: bytes, wants_values: bool = True) -> list[OperationEffect]:
        self._pending.add(node)
        if wants_values and node in self._route.owners and node not in self._route.suspected:
            self._digests.senders.add(node)
        return [Send(node, self._fetch if wants_values else self._fetch_digests)]

    def _resolve_digests(self) -> list[OperationEffect]:
        """Accept the held replies whose values are at hand, and see that the others' will come."""
        effects: list[OperationEffect] = []
        for node in list(self._digests.held) if self._of_owners() else ():
            if (
                fetched := self._digests.resolve(node, merge_columns(self._of_owners()))
            ) is not None:
                effects += self._accept(node, fetched)
        if (sender := self._digests.next_sender(self._pending)) is not None:
            effects += self._fetch_from(sender)
        return effects

    def _replace(self, node: bytes) -> list[OperationEffect]:
        if self.answered or node not in self._route.owners:
            return []
        waiting = self._pending.intersection(self._route.owners) - self._not_awaited
        short = len(self._counted) + len(waiting) < self._r
        return self._fetch_from_stand_ins() if short else []

    def _fetch_from_stand_ins(self) -> list[OperationEffect]:
        # Read from up to N stand-ins, because any of them may hold a write that owners missed.
        if self._strict:
            return []
        effects: list[OperationEffect] = []
        for owner in self._route.owners:
            node = self._stand_ins.next_for(owner)
            if node is not None:
                effects += self._fetch_from(node)
        return effects

    def _check(self) -> list[OperationEffect]:
        if self.closed:
            return []
        effects = self._resolve_digests() if self._digests.held else []
        if not self.answered:
            if self._is_waiting():
                return effects
            effects += self._finish()
        if not self._pending:
            self.closed = True
            effects += self._repair()
        return effects

    def _is_waiting(self) -> bool:
        return len(self._counted) < self._r and bool(self._pending - self._not_awaited)

    def _finish(self, in_time: bool = True) -> list[OperationEffect]:
        assert len(self._counted) <= len(self._answers)
        assert not self.answered, "a get has one answer"
        self.answered = True
        degraded = len(self._counted) < self._r
        absent: States = [None] * len(self._fetch.keys)
        columns = list(self._answers.values()) if degraded else self._of_owners()
        self._merged = merge_columns(columns or [absent])
        failures: tuple[Failure, ...] = ()
        states: list[bytes | None] = list(self._merged)
        if degraded:
            failed = [i for i, state in enumerate(states) if self._strict or state is None]
            why = self._failure(in_time)
            failures = tuple(Failure(i, *why) for i in failed)
            for i in failed:
                states[i] = None
        return [Done(GetOutcome(states, degraded, failures))]

    def _failure(self, in_time: bool) -> tuple[Code, int, int, str]:
        """Return (error code, R, replies counted, error text) for a get without a read quorum."""
        counted = len(self._counted)
        if counted + self._busy >= self._r:
            # The quorum would have been met if no owner had been overloaded.
            return Code.OVERLOADED, self._r, counted, OVERLOADED_TEXT
        return Code.UNAVAILABLE if in_time else Code.UNKNOWN, self._r, counted, ""

    def _of_owners(self) -> list[States]:
        return [states for node, states in self._answers.items() if node in self._route.owners]

    def _repair(self) -> list[OperationEffect]:
        assert self.answered and not self._pending
        merged = self._merged
        of_owners = self._of_owners()
        if merged is None or not of_owners:
            return []
        if len(of_owners) < len(self._answers):
            merged = merge_columns(of_owners)
        effects: list[OperationEffect] = []
        for owner in self._route.owners:
            held = self._answers.get(owner)
            if held is None or held == merged:
                continue
            behind = [i for i, state in enumerate(merged) if state is not None and held[i] != state]
            if behind:
                effects.append(Send(owner, self._repair_of(behind, merged)))
        return effects

    def _repair_of(self, behind: list[int], merged: list[bytes | None]) -> Merge:
        return Merge(
            [self._fetch.keys[i] for i in behind],
            [self._fetch.partitions[i] for i in behind],
            [merged[i] or b"" for i in behind],
        )


def merge_columns(columns: list[States]) -> list[bytes | None]:
    """Merge the nodes' replies, each a list of states, into one state per key."""
    result = list(columns[0])
    for column in columns[1:]:
        if column == result:
            continue
        for i, state in enumerate(column):
            held = result[i]
            if state is not None and state != held:
                result[i] = state if held is None else merge(held, state)
    return result
