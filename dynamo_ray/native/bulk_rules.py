"""Python wrappers of the C code (exact/) that runs Paxos for many keys in one batch."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING

from dynamo_ray.core.exact.acceptor import Acceptor, Removable, Row
from dynamo_ray.core.exact.bulk_rules import BulkRules, Proposal, ProposerState
from dynamo_ray.core.exact.gc_rules import Finding, Garbage, GarbageRules, Item
from dynamo_ray.core.exact.registers import KeyRef
from dynamo_ray.core.messages.exact import Operate
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.messages.paxos import ALL_ACCEPTED, Accept, Accepted, Forget

if TYPE_CHECKING:
    from dynamo_ray.native._compiled import Library

# In the order of the struct in acceptor.h, and of the enums in propose.c and vote.c.
_state_of = attrgetter(
    *("registers.maps", "registers.pending", "registers.promise"),
    *("voting", "closed", "metadata", "least_promised", "ttl_started_at"),
)
_writes_of = attrgetter("keys", "partitions", "kinds", "values", "conditions", "ttls_ms", "ids")
_proposals_of = attrgetter("keys", "partitions", "ballots", "contents", "bases")


class CompiledBulkRules(BulkRules):
    """Proposes and accepts batches of Paxos writes in C. Falls back to Python to reject a write."""

    def __init__(self, compiled: Library) -> None:
        self._compiled = compiled

    def propose(
        self, acceptor: Acceptor, message: Operate, rows: Sequence[int], state: ProposerState
    ) -> list[Proposal]:
        writes = _writes_of(message), message.settled_ms, tuple(rows)
        return self._compiled.propose(_state_of(acceptor), *writes, state)

    def vote(
        self, acceptor: Acceptor, message: Accept, now_ms: int
    ) -> tuple[list[Row], Accepted | Refused]:
        proposals = message.following, _proposals_of(message)
        rows = self._compiled.accept_all(_state_of(acceptor), *proposals, now_ms)
        return super().vote(acceptor, message, now_ms) if rows is None else (rows, ALL_ACCEPTED)


class CompiledGarbageRules(GarbageRules):
    """Garbage collection of Paxos state, implemented in C. Falls back to Python in rare cases."""

    KINDS = Garbage.EXPIRED, Garbage.TOMBSTONE, Garbage.PROMISE

    def __init__(self, compiled: Library) -> None:
        self._compiled = compiled

    def examine(
        self, acceptor: Acceptor, places: Iterable[KeyRef], now_ms: int, old_before_ms: int
    ) -> list[Finding]:
        batch, times = tuple(places), (now_ms, old_before_ms)
        found = self._compiled.find_garbage(_state_of(acceptor), batch, self.KINDS, *times)
        return super().examine(acceptor, batch, *times) if found is None else found

    def expire(
        self, acceptor: Acceptor, places: Sequence[KeyRef], conditional: bytes, now_ms: int
    ) -> list[Item]:
        state = _state_of(acceptor)
        return self._compiled.propose_tombstones(state, tuple(places), conditional, now_ms)

    def removable(self, acceptor: Acceptor, message: Forget) -> list[Removable]:
        columns = message.partitions, message.keys, message.ballots
        found = self._compiled.all_removable(_state_of(acceptor), columns)
        return super().removable(acceptor, message) if found is None else found
