"""Tests of how the nodes of one machine share its memory and disk."""

from dynamo_ray.core.membership.membership import NODE_ROLE, MemberRecord, View
from dynamo_ray.core.node.capacity import nodes_on_host


def test_node_that_stays_gets_the_memory_of_those_that_are_being_emptied():
    places = [("here", 1.0), ("here", 0.0), ("here", 0.0), ("there", 1.0)]
    records = [
        MemberRecord(b"i", 1, bytes([i]), NODE_ROLE, f"n{i}", host, i, weight=weight)
        for i, (host, weight) in enumerate(places)
    ]
    view = View().with_records(records)
    assert [nodes_on_host(view, one) for one in records] == [(3, 1), (3, 3), (3, 3), (1, 1)]
