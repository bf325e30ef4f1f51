"""Tests of rerouting a message that a node refused because the ring has changed."""

from typing import Any

from dynamo_ray.core.coordination.rerouting import Part, reroute
from dynamo_ray.core.membership.ring import Member, Ring
from dynamo_ray.core.messages.messages import Fetch, Merge, Mint
from dynamo_ray.core.messages.repair import Copy
from dynamo_ray.core.versions.mint import CONCURRENT
from tests.core.histories import node_id

A, B, C, D, E, F = map(node_id, "abcdef")
MEMBERS = tuple(Member(node_id(x), x) for x in "abcdef")
BEFORE = (A, B, C)


def ring(*rows: tuple[bytes, ...]) -> Ring:
    return Ring(len(rows), 3, MEMBERS, tuple(node for row in rows for node in row))


def mint(*partitions: int, hint_for: bytes = b"") -> Mint:
    rows = len(partitions)
    ids, keys = [bytes(16)] * rows, [b"k"] * rows
    return Mint(
        keys, list(partitions), [b"v"] * rows, [CONCURRENT] * rows, ids, [0] * rows, hint_for
    )


def merge(*partitions: int, hint_for: bytes = b"") -> Merge:
    return Merge([b"k"] * len(partitions), list(partitions), [b"s"] * len(partitions), hint_for)


def fetch(*partitions: int) -> Fetch:
    return Fetch([b"k"] * len(partitions), list(partitions))


def test_message_to_a_former_owner_goes_to_the_node_that_replaced_it() -> None:
    now = ring((A, D, C))
    message: Any
    for message in (mint(0), merge(0), fetch(0)):
        assert reroute(now, BEFORE, B, message) == [Part(None, D, message, now.epoch_of(0))]


def test_request_is_retried_at_the_same_node_if_it_is_still_an_owner_after_a_ring_change() -> None:
    now = ring((A, D, C))
    assert reroute(now, BEFORE, A, mint(0)) == [Part(None, A, mint(0), now.epoch_of(0))]


def test_message_is_not_rerouted_to_a_new_owner_that_has_already_received_it() -> None:
    """C now owns B's slot, but was already contacted for its own. Its copy must not count twice."""
    assert reroute(ring((A, C, D)), BEFORE, B, merge(0)) is None
    assert reroute(ring((A, C, B)), BEFORE, B, merge(0)) is None


def test_hint_at_a_fallback_replica_names_the_new_owner_after_a_ring_change() -> None:
    now = ring((A, E, C))
    for message in (mint(0, hint_for=B), merge(0, hint_for=B)):
        (found,) = reroute(now, BEFORE, D, message) or ()
        assert found.node == D and found.epoch == now.epoch_of(0) and found.rows is None
        assert found.message.hint_for == E
        assert found.message.keys == message.keys and found.message.partitions == [0]


def test_fallback_replica_that_became_an_owner_gets_no_hinted_write() -> None:
    assert reroute(ring((A, D, C)), BEFORE, D, merge(0, hint_for=B)) is None
    assert reroute(ring((A, E, D)), BEFORE, D, merge(0, hint_for=B)) is None


def test_read_from_a_fallback_replica_is_retried_at_the_same_node_after_a_ring_change() -> None:
    now = ring((A, E, C))
    assert reroute(now, BEFORE, D, fetch(0)) == [Part(None, D, fetch(0), now.epoch_of(0))]


def test_message_is_split_if_its_keys_now_have_different_owners() -> None:
    now = ring((A, B, C), (A, B, D))
    message = mint(0, 1, 0)
    assert reroute(now, BEFORE, A, message) == [
        Part([0, 2], A, mint(0, 0), now.epoch_of(0)),
        Part([1], A, mint(1), now.epoch_of(1)),
    ]
    assert [part.node for part in reroute(now, BEFORE, C, message) or ()] == [C, D]


def test_batch_is_not_rerouted_after_a_ring_change_if_any_key_has_no_node_to_go_to() -> None:
    assert reroute(ring((A, B, C), (A, C, D)), BEFORE, B, merge(0, 1)) is None


def test_request_to_copy_a_partition_is_not_rerouted_after_a_ring_change() -> None:
    assert reroute(ring((A, D, C)), BEFORE, B, Copy(0, b"")) is None
