"""Tests that a node's C code sends the same digests as Python."""

import pytest

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.messages import Fetch, Mint
from dynamo_ray.core.versions.mint import CONCURRENT
from tests.core.histories import read_of
from tests.native.coordinator_paths import compiled
from tests.native.node_paths import RING, Served, frame_of


@compiled
@pytest.mark.parametrize("above", [1, 103, 104, 16_384])
def test_replies_with_digests_are_equal(above):
    in_c, in_python = Served(with_fast_path=True), Served()
    keys, partitions = [b"key"], [partition_of(b"key", RING.partitions)]
    puts = [(b"four", None), (None, None), (b"", None), (bytes(20_000), None), (b"v", CONCURRENT)]
    for number, (value, context) in enumerate(puts):
        ids, context = [b"%16d" % number], context or read_of(in_c.maps[partitions[0]].get(b"key"))
        mint = Mint(keys, partitions, [value], [context], ids, [0], b"", False, above)
        for message in mint, Fetch(keys, partitions, above):
            reply = in_c.ask(frame_of(1, message))
            assert reply == in_python.ask(frame_of(1, message)) and len(reply) < 300
    assert in_c.taken == 10 and in_c.records() == in_python.records()
