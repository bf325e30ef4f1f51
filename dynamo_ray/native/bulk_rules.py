"""Python wrappers of the C code (exact/) that runs Paxos for many keys in one batch."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.bulk_rules import BulkRules, Proposal, ProposerState
from dynamo_ray.core.exact.gc_rules import Garbage, GarbageRules, Queues, Timing, Tombstones
from dynamo_ray.core.exact.registers import Keys, Updates
from dynamo_ray.core.messages.effects import PersistVotes
from dynamo_ray.core.messages.exact import Operate
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.messages.paxos import ALL_ACCEPTED, Accept, Accepted, Forget

if TYPE_CHECKING:
    from dynamo_ray.native._compiled import Library

# In the order of the struct in acceptor.h, and of the enums in propose.c and vote.c.
_state_of = attrgetter(
    *("registers.maps", "registers.pending", "registers.changed", "registers.is_torn"),
    *("voting", "closed", "metadata", "least_promised", "timers"),
)
_writes_of = attrgetter("keys", "partitions", "kinds", "values", "conditions", "ttls_ms", "ids")
_proposals_of = attrgetter("keys", "partitions", "ballots", "contents", "bases")


class CompiledBulkRules(BulkRules):
    """Proposes and accepts batches of Paxos writes in C. Rejections are left to the Python code."""

    def __init__(self, compiled: Library) -> None:
        self._compiled = compiled

    def propose(
        self, acceptor: Acceptor, message: Operate, rows: Sequence[int], state: ProposerState
    ) -> list[Proposal]:
        writes = _writes_of(message), message.settled_ms, tuple(rows)
        return self._compiled.propose(_state_of(acceptor), *writes, state)

    def vote(
        self, acceptor: Acceptor, message: Accept, now_ms: int
    ) -> tuple[Updates, Accepted | Refused]:
        proposals = message.following, _proposals_of(message)
        updates = self._compiled.accept_all(_state_of(acceptor), *proposals, now_ms)
        return (
            super().vote(acceptor, message, now_ms) if updates is None else (updates, ALL_ACCEPTED)
        )


class CompiledGarbageRules(GarbageRules):
    """Garbage collection of Paxos state, implemented in C. Falls back to Python in rare cases."""

    KINDS = Garbage.EXPIRED, Garbage.TOMBSTONE, Garbage.PROMISE

    def __init__(self, compiled: Library) -> None:
        self._compiled = compiled

    def schedule(self, acceptor: Acceptor, keys: Keys, timing: Timing) -> None:
        count = self._compiled.find_garbage(_state_of(acceptor), _columns_of(keys), timing)
        if count < len(keys):
            super().schedule(acceptor, dict(islice(keys.items(), count, None)), timing)

    def enqueue(self, acceptor: Acceptor, keys: Keys, timing: Timing, queues: Queues) -> None:
        state = _state_of(acceptor)
        count = self._compiled.find_garbage(state, _columns_of(keys), timing, queues, self.KINDS)
        if count < len(keys):
            super().enqueue(acceptor, dict(islice(keys.items(), count, None)), timing, queues)

    def expire(self, acceptor: Acceptor, keys: Keys, conditional: bytes, now_ms: int) -> Tombstones:
        state, columns = _state_of(acceptor), _columns_of(keys)
        return Tombstones(*self._compiled.propose_tombstones(state, columns, conditional, now_ms))

    def forget(self, acceptor: Acceptor, message: Forget) -> list[PersistVotes]:
        columns = message.keys, message.partitions, message.ballots
        found = self._compiled.all_removable(_state_of(acceptor), columns)
        return super().forget(acceptor, message) if found is None else acceptor.forget(*found)


def _columns_of(keys: Keys) -> tuple[list[bytes], list[int]]:
    return list(keys), list(keys.values())
