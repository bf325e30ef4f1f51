"""Tests that a stand-in keeps a quarter of its room for the copies that W needs."""

from dataclasses import replace

import pytest

from dynamo_ray.core.messages.messages import Code, Merge, Merged, Refused
from dynamo_ray.core.replica.hints import Hints
from dynamo_ray.native import module
from dynamo_ray.wire.frames import FrameReader
from tests.native.node_paths import NODES, Served, frame_of, mint_of, of_one_route

OWNER, ROOM = NODES[0], 8  # in copies
needs_c = pytest.mark.skipif(module() is None, reason="the C library is not built")
either_path = pytest.mark.parametrize("with_c", [False, pytest.param(True, marks=needs_c)])


def copies_for_owner():
    keys, partitions = of_one_route(ROOM + 2)
    states = FrameReader().feed(Served().ask(frame_of(1, mint_of(keys, partitions, b"value"))))[0][
        2
    ]
    return [
        Merge(*([one] for one in row), OWNER) for row in zip(keys, partitions, states, strict=True)
    ]


def stand_in(copies, with_c):
    node = Served(NODES[1], with_fast_path=with_c)
    node.replica.hints = Hints(ROOM * max(len(one.states[0]) for one in copies))
    return node


def takes(node, copy):
    """Send a copy. Return whether it was acknowledged, and check that it is held only then."""
    _, kind, *fields = FrameReader().feed(node.ask(frame_of(1, copy)))[0]
    assert kind == Merged.KIND or (kind, fields[0]) == (Refused.KIND, Code.HINTS_FULL)
    (key,), (partition,) = copy.keys, copy.partitions
    held = node.maps[partition].get(key), node.replica.hints.of(key)
    assert held == ((copy.states[0], OWNER) if kind == Merged.KIND else (None, b""))
    return kind == Merged.KIND


@either_path
@pytest.mark.parametrize("has_ttl", [False, True])
def test_last_quarter_of_the_room_is_only_for_needed_copies(with_c, has_ttl):
    copies = [replace(one, has_ttl=has_ttl) for one in copies_for_owner()]
    node = stand_in(copies, with_c)
    assert [takes(node, one) for one in copies] == [True] * 6 + [False] * 4
    needed = [replace(one, is_needed=True) for one in copies[6:]]
    assert [takes(node, one) for one in needed] == [True, True, False, False]


@either_path
def test_needed_copy_is_taken_when_memory_allows_none_beyond_w(with_c):
    copies = copies_for_owner()
    node = stand_in(copies, with_c)
    node.replica.hints.limit_memory(0)
    assert not takes(node, copies[0])
    assert takes(node, replace(copies[0], is_needed=True))
