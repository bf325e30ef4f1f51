"""Tests that the C code fingerprints Paxos registers exactly like the Python code."""

import random

import pytest

from dynamo_ray.core.exact.ballots import encode_register, make_ballot
from dynamo_ray.core.exact.content import ENTRY, Content
from dynamo_ray.core.exact.metadata import META_KEY, PartitionMeta
from dynamo_ray.core.exact_repair.fingerprints import RegisterFingerprints, TableFingerprints
from dynamo_ray.core.replica.fingerprints import Selection
from dynamo_ray.native import new_map
from tests.native.node_paths import compiled

pytestmark = compiled


@pytest.mark.parametrize("copies", [1, 3, 7, 21])
def test_fingerprints_are_equal_whatever_the_owners_have_promised(copies):
    rng, plain, table, ids = random.Random(copies), {}, new_map(), bytes(12 * copies)
    python, fast = RegisterFingerprints([plain]), TableFingerprints([table])

    def ballot():
        return make_ballot(ids, rng.randrange(1 << 40), rng.randbytes(8))

    for _ in range(4):
        for key in [b"k%d" % rng.randrange(200) for _ in range(100)]:
            value, done = rng.choice((None, b"", b"v", bytes(9000))), rng.choice((0, 1, 80))
            content = Content(value, 1, done=rng.randbytes(done * ENTRY.size)).to_bytes()
            accepted = (ballot(), content) if rng.random() < 0.9 else (b"", b"")
            for of in plain, table:
                of[key] = encode_register(ballot(), *accepted)
                of[META_KEY] = PartitionMeta(ids, reserved=ballot()).to_bytes()
            python.on_changed([0], [key])
        assert python.digests(0, 7) == fast.digests(0, 7)
        wanted = Selection(b"\1\0\1", python.listed(0, b"\1")[40:200], b"", False)
        assert python.select(0, wanted, 500, 0) == fast.select(0, wanted, 500, 0) != []
