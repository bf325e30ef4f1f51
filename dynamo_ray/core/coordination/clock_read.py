"""The read with which a put without a context begins: a get of clocks, without values or repair.

It asks like any get, but needs W owners, so that it has seen every write that shares an owner with
the put. With fewer that do not doubt their data, and not all, it is degraded. An absent key is then
no error, because the put must go on.

The put's context is the join of the answers. Racing puts need tickets of the same node
(core/versions/tickets.py), so the read also waits for the owner that will mint, until that is late.
A ticket must be later than all that the context covers. It is so if its node's answer has all that
the others have, or if it was asked for after theirs. So the minter is asked once more if its answer
lacks something. If no ticket is late enough, the put has none.

A healthy read runs in C (native/coordinator/clocks.c).
"""

from itertools import chain, islice

from dynamo_ray.core.coordination.get import Get, merge_columns
from dynamo_ray.core.coordination.routing import Route
from dynamo_ray.core.messages.effects import Done, GetOutcome, OperationEffect
from dynamo_ray.core.messages.messages import Code, Fetch, Fetched
from dynamo_ray.core.messages.unions import DataRequest
from dynamo_ray.core.versions.tickets import has_seen_all, tickets_from


class ClockRead(Get):
    """The state machine for a batch of keys with the same preference list. Its answer closes it."""

    def __init__(self, fetch: Fetch, route: Route, w: int, strict: bool, minter: bytes) -> None:
        super().__init__(fetch, route, w, strict)
        self._fetch = fetch
        self.minter = minter
        self._is_minter_late = self._is_asked_again = False
        self._is_ticket_last = self._has_replaced_owners = False
        self._tickets: dict[bytes, bytes] = {}  # of the first key, by node

    def on_fetched(self, node: bytes, fetched: Fetched) -> list[OperationEffect]:
        if self._is_asked_again and node not in self._pending:
            return []  # it may show yet newer writes
        if node in self._answers and node in self._pending:
            if not (fetched.complete and fetched.ticket):
                return self.on_failure(node)
            del self._answers[node]
            self._is_ticket_last = not self._has_replaced_owners
        if fetched.ticket and node not in self._answers:
            self._tickets[node] = fetched.ticket
        return super().on_fetched(node, fetched)

    def on_refused(
        self, node: bytes, code: int, request: DataRequest | None = None, text: str = ""
    ) -> list[OperationEffect]:
        if node in self._answers:  # its first answer stands
            return self.on_failure(node)
        return super().on_refused(node, code, request, text)

    def on_late(self, node: bytes) -> list[OperationEffect]:
        self._is_minter_late |= node == self.minter
        return self._check()

    def on_removed(self, nodes: frozenset[bytes]) -> list[OperationEffect]:
        self._has_replaced_owners |= self._is_asked_again
        self._tickets = {node: one for node, one in self._tickets.items() if node not in nodes}
        return super().on_removed(nodes)

    def check_invariants(self) -> None:
        if self.minter in self._pending & self._counted:
            assert self._is_asked_again and not self.answered, "the minter is pending in vain"
        else:
            super().check_invariants()

    def _check(self) -> list[OperationEffect]:
        if self.closed or self._is_asked_again or self._is_waiting() or not self._is_minter_stale():
            return super()._check()
        self._is_asked_again = True
        self._pending.clear()
        self._not_awaited.clear()
        return self._fetch_from(self.minter)

    def _is_minter_stale(self) -> bool:
        if self._is_minter_late or self.minter not in self._counted or len(self._counted) < self._r:
            return False
        own = self._answers[self.minter]
        return not all(map(has_seen_all, own, merge_columns(self._of_owners()), strict=True))

    def _is_waiting(self) -> bool:
        awaits_minter = (
            not self._is_minter_late and self.minter in self._pending - self._not_awaited
        )
        return awaits_minter or super()._is_waiting()

    def _is_cut_off(self) -> bool:
        """Return whether the put would fail here too. Another coordinator may then do better."""
        healthy = chain(self._route.healthy_owners, self._route.healthy_candidates)
        return len([*islice(healthy, self._r)]) < self._r

    def _finish(self, in_time: bool = True) -> list[OperationEffect]:
        is_short, failure = len(self._counted) < self._r, self._failure(in_time)
        degraded = is_short and not self._answers.keys() >= set(self._route.owners)
        self._pending.clear()
        if degraded and (self._strict or failure[0] == Code.OVERLOADED or self._is_cut_off()):
            return self._give_up(*failure)
        self.answered = self.closed = True
        owners, count = self._route.owners, len(self._fetch.keys)
        nodes = [one for one in (*owners, *self._answers) if is_short or one in owners]
        nodes = sorted(self._answers.keys() & nodes, key=[self.minter, *nodes].index)
        joined = merge_columns([self._answers[node] for node in nodes] or [[None] * count])
        clocks, tickets = list(joined), list[bytes | None]([None] * count)
        if self._is_ticket_last:
            tickets[:] = tickets_from(self._tickets[self.minter], count)
        for node in filter(self._tickets.__contains__, nodes):
            if None not in tickets:
                break
            offers = zip(self._answers[node], tickets_from(self._tickets[node], count), strict=True)
            for row, (clock, ticket) in enumerate(offers):
                if tickets[row] is None and has_seen_all(clock, joined[row]):
                    clocks[row], tickets[row] = clock, ticket
        return [Done(GetOutcome(clocks, degraded, (), tickets))]
