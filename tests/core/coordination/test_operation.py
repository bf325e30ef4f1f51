"""Tests of where an operation sends its messages if the ring has changed since it began."""

from types import SimpleNamespace
from typing import Any, cast

from dynamo_ray.core.coordination.fairness import QueuedRequest
from dynamo_ray.core.coordination.operation import Operation
from dynamo_ray.core.coordination.rerouting import Part
from dynamo_ray.core.membership.ring import Member, Ring
from dynamo_ray.core.messages.effects import Send
from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.settings import Settings
from tests.core.histories import node_id

A, B, C, D = map(node_id, "abcd")
OLD = (A, B)
MEMBERS = tuple(Member(node_id(letter), letter) for letter in "abcd")


def ring(*owners: bytes) -> Ring:
    """Return a ring with two copies per partition, whose owners are listed slot by slot."""
    return Ring(len(owners) // 2, 2, MEMBERS, owners)


def merge_for(hint_for: bytes = b"") -> Merge:
    return Merge([b"k0", b"k1"], [0, 1], [b"s0", b"s1"], hint_for)


def operation(before: Ring, *reached: bytes) -> Operation:
    values = {
        "state_machine": None,
        "rows": [],
        "owners": OLD,
        "epoch": before.epoch_of(0),
        "weight": 1,
    }
    routing = cast(Any, SimpleNamespace(settings=Settings(), suspected=frozenset(), ring=before))
    request = QueuedRequest(None, "client", None, 1.0)
    made = Operation(request, cast(Any, None), cast(Any, SimpleNamespace(**values)), routing)
    made.reached.update({node: {node} for node in reached})
    return made


def test_write_is_not_rerouted_to_a_new_owner_that_already_got_it_as_a_fallback_replica() -> None:
    """D stood in for A and now owns B's slot, so B's copy is neither sent to D nor kept for D."""
    before, now = ring(A, B, A, B), ring(A, D, A, D)
    for send in (Send(B, merge_for()), Send(C, merge_for(B))):
        (free,) = operation(before, C).parts(send, now)
        assert free.epoch == now.epoch_of(0)
        (taken,) = operation(before, C, D).parts(send, now)
        assert taken == Part(None, send.node, send.message, before.epoch_of(0)), (
            "it keeps the old epoch and will be refused"
        )
