"""Tests that the C code fingerprints, reads and merges blocks exactly like the Python code."""

import random
from functools import cache
from itertools import count
from zlib import crc32

import pytest

from dynamo_ray.core.messages.repair import MergeBlock
from dynamo_ray.core.replica.blocks import read_block
from dynamo_ray.core.replica.fingerprints import Fingerprints, Selection
from dynamo_ray.core.replica.forest import Hasher
from dynamo_ray.core.versions.version import hide_expired, is_simple
from dynamo_ray.native import module, new_map
from dynamo_ray.native.blocks import CompiledFingerprints
from dynamo_ray.native.node_path import CompiledHasher
from tests.native.node_paths import NODES, WALL_MS, Served, compiled, frame_of, history

pytestmark = compiled
LATER_MS = WALL_MS + 10_000


@cache
def many_states():
    """Return values, siblings, tombstones and expired values, from two nodes' histories."""
    states = {}
    for seed in range(6):
        nodes = Served(NODES[1]), Served()
        for frame in history(seed, *nodes, 60):
            nodes[1].ask(frame)
            states |= dict.fromkeys(x for one in nodes for of in one.maps for x in of.values())
    assert 20 < sum(map(is_simple, states)) < len(states) - 20
    return [*states | dict.fromkeys(hide_expired(one, LATER_MS) for one in states)]


@cache
def many_keys():
    """Return keys of many lengths, of which some share their position."""
    alike = [key for i in range(400_000) if crc32(key := b"%d" % i) & 0xFFFF in (0, 77, 0xFFFF)]
    return alike + [b"k" * (i % 90) + b"%d" % i for i in range(300)]


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(4))
def test_fingerprints_stay_equal_while_a_table_grows_changes_and_shrinks(seed):
    rng, plain, table = random.Random(seed), {}, new_map()
    python, fast = Fingerprints([plain]), CompiledFingerprints([table])
    for removals in (1, 0, 0.3, 0.3, 1, 0.95, 0, 0.5):
        for key in rng.sample(many_keys(), rng.choice((5, 300))):
            state = None if rng.random() < removals else rng.choice(many_states())
            for of in plain, table:
                of.pop(key, None) if state is None else of.update({key: state})
            python.on_changed([0], [key])
        assert python.changed(0) == fast.changed(0)
        for width in 1, 7, 4096:
            assert python.digests(0, width) == fast.digests(0, width)
            leaves = bytes(rng.random() < 0.8 for _ in range(width))
            listed = python.listed(0, leaves)
            assert listed == fast.listed(0, leaves)
            known = listed[: 8 * rng.randrange(100)] + bytes(8) + rng.randbytes(16)
            for after in b"", rng.choice(many_keys()[:10]), rng.choice(many_keys()):
                wanted = Selection(leaves, known, after, rng.random() < 0.3)
                arguments = 0, wanted, rng.choice((3, 1000)), rng.choice((0, LATER_MS))
                assert python.select(*arguments) == fast.select(*arguments)
    table.clear()
    assert fast.digests(0, 1) == bytes(8) and fast.changed(0) == 0


def test_damaged_states_have_equal_fingerprints():
    plain = {b"%d" % i: state[: i % 120] for i, state in enumerate(many_states())}
    table = module().Table(plain)
    assert Fingerprints([plain]).listed(0, b"\1") == table.fingerprints(b"\1")


def test_digests_of_a_block_are_equal():
    assert CompiledHasher(module()).digests(many_states()) == Hasher().digests(many_states())


def test_hashing_is_limited_per_call_in_keys_and_bytes():
    table = module().Table(dict.fromkeys(many_keys(), many_states()[0]))
    assert not table.refresh(100, 10**9) and table.hashed == 100
    assert not table.refresh(100, 1) and table.hashed == 104
    assert table.refresh(1000, 10**9) and table.hashed == len(table)


def test_blocks_are_read_alike():
    rng, states = random.Random(1), many_states()
    plain = [{key: rng.choice(states) for key in rng.sample(many_keys(), 200)} for _ in range(3)]
    tables = [module().Table(of) for of in plain]
    for _ in range(200):
        keys = rng.sample(many_keys(), rng.choice((0, 1, 33, 100)))
        logged = {key: rng.choice((None, states[0])) for key in keys[:: rng.choice((3, 50))]}
        arguments = [rng.randrange(3) for _ in keys], keys, rng.choice((0, 50_000, 10**9)), logged
        assert read_block(plain, *arguments) == read_block(tables, *arguments)


def importing():
    node = Served(with_fast_path=True)
    node.replica.importer = node.fast_path.importer
    return node


@pytest.mark.parametrize("seed", range(6))
def test_blocks_are_merged_and_logged_alike(seed):
    """Some states have this node's own writer ids, and some are expired or damaged."""
    rng, plain, fast, in_python = random.Random(seed), Served(), importing(), count()
    ignores, rows = fast.replica._ignores, 0
    fast.replica._ignores = lambda *row: next(in_python) < 0 or ignores(*row)
    plain.replica.expired_ms = fast.replica.expired_ms = LATER_MS * (seed % 2)
    for call in range(1, 40, 2):
        keys = rng.sample(many_keys(), rng.choice((1, 5, 70))) * rng.choice((1,) * 9 + (2,))
        states = rng.choices(many_states(), k=len(keys))
        if rng.random() < 0.1:
            states[-1] = states[-1][:-1]
        frame = frame_of(call, MergeBlock(keys, [0] * len(keys), states))
        assert plain.ask(frame) == fast.ask(frame) and plain.records() == fast.records()
        rows += len(keys)
    assert 0 < next(in_python) < 0.9 * rows


def test_merged_block_is_rolled_back_if_its_append_fails():
    rng, node, keys = random.Random(2), importing(), many_keys()

    def block(some):
        return MergeBlock(some, [0] * len(some), rng.choices(many_states(), k=len(some)))

    def contents():
        return dict(node.maps[0]), node.maps[0].digests(16), node.replica.queue.held

    node.ask(frame_of(1, block(keys[:150])))
    before = contents()
    node.node.on_request("to", block(keys), 0, 0, 0)
    assert contents() != before
    node.node.on_append_failed()
    assert contents() == before


@pytest.mark.parametrize(
    "call",
    [
        lambda table: table.digests(0),
        lambda table: table.fingerprints(b""),
        lambda table: table.select(bytes(1 << 17), b"", b"", False, 1, 0),
        lambda table: table.read_block([table], [1], [b"k"], 9, {}),
        lambda table: table.read_block([table], [-1], [b"k"], 9, {}),
        lambda table: table.read_block([table], [], [b"k"], 9, {}),
        lambda table: table.read_block([table], [0], ["k"], 9, {}),
        lambda table: table.read_block([{}], [0], [b"k"], 9, {}),
    ],
)
def test_wrong_arguments_raise(call):
    with pytest.raises((ValueError, TypeError, IndexError)):
        call(module().Table({b"k": b"v"}))
