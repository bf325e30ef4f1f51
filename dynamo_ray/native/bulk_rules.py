"""Connects the C rules for bulk Paxos rounds (exact/) to a node's proposer and acceptor."""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import TYPE_CHECKING

from dynamo_ray.core.exact.acceptor import Acceptor, Row
from dynamo_ray.core.exact.bulk_rules import BulkRules, Proposal, ProposerState
from dynamo_ray.core.messages.exact import Operate
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.messages.paxos import ALL_ACCEPTED, Accept, Accepted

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
    """The rules for bulk rounds in C. A vote with any refusal is left to the Python rules."""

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
