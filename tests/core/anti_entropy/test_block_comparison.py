"""Tests of anti-entropy by fingerprints and blocks: its cost, its limits and its failures."""

import random
from dataclasses import replace

import pytest

from dynamo_ray.core.anti_entropy import block_comparison, responder
from dynamo_ray.core.messages.messages import Code, Merge, Merged, Refused
from dynamo_ray.core.messages.repair import (
    CompareLeaves,
    Copied,
    FetchBlock,
    FingerprintList,
    LeafDigests,
    ListFingerprints,
    MergeBlock,
)
from dynamo_ray.core.replica import fingerprints
from dynamo_ray.core.replica.blocks import BLOCK_BYTES, BLOCK_KEYS
from dynamo_ray.core.tombstones.local_steps import drop
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.core.versions.version import hide_expired
from tests.core.histories import dot, state, version
from tests.core.transfers import SHARED, A, B, World, keys

OLD = state(version(dot("a", 1), b"old"))
NEW = state(version(dot("a", 2), b"new"), also_seen=[dot("a", 1)])
OTHER = state(version(dot("b", 1), b"other"))
DELETED = state(version(dot("a", 3), None), also_seen=[dot("a", 1), dot("a", 2)])
either_way = pytest.mark.parametrize("receiver", [A, B], ids=["pulled", "pushed"])


def pair(a, b):
    world = World(SHARED, {A: [a], B: [b]})
    world.nodes[A].background.rounds._due = lambda other: (
        None
    )  # only the comparisons that a test asks for
    return world


def towards(receiver, has, offered):
    return pair(has, offered) if receiver == A else pair(offered, has)


def run_comparison(world):
    """Run a comparison of A with B, and return whether it succeeded."""
    rounds, failed = world.nodes[A].background.rounds, world.nodes[A].background.rounds.failed
    rounds.on_demand([0], frozenset())
    for _ in range(1000):
        world.nodes[B].replica.forest.on_tick()
        world.tick(A)
        if not rounds.is_urgent:
            return rounds.failed == failed
    return False


def moved(world):
    traffic = world.nodes[A].background.sync.traffic
    return traffic.keys_received + traffic.keys_sent


def use_small_blocks(monkeypatch):
    monkeypatch.setattr(block_comparison, "BLOCK_KEYS", 3)
    monkeypatch.setattr(responder, "BLOCK_KEYS", 3)
    monkeypatch.setattr(block_comparison, "LISTED_KEYS", 40)


def test_equal_copies_take_one_round_trip():
    world = pair(keys(100), keys(100))
    assert run_comparison(world) and world.kinds == ["CompareLeaves"]


@pytest.mark.parametrize("seed", range(10))
def test_both_owners_end_with_the_merged_states(seed, monkeypatch):
    use_small_blocks(monkeypatch)
    rng, states = random.Random(seed), [OLD, NEW, OTHER, DELETED, merge(OLD, OTHER)]
    a, b = ({b"%d" % rng.randrange(200): rng.choice(states) for _ in range(150)} for _ in "ab")
    world = pair(a, b)
    assert run_comparison(world)
    wanted = a | {key: merge(a.get(key, one), one) for key, one in b.items()}
    assert world.disks[A][0] == world.disks[B][0] == wanted


@pytest.mark.extended
@either_way
def test_cost_follows_the_missed_keys(receiver, monkeypatch):
    world, hashed, original = pair(keys(3000), keys(3000)), [], fingerprints.fingerprint
    assert run_comparison(world)
    monkeypatch.setattr(fingerprints, "fingerprint", lambda *x: hashed.append(x) or original(*x))
    for key in keys(10, "missed"):
        world.merge(B if receiver == A else A, key, OTHER)
    assert run_comparison(world) and world.held(A) == world.held(B)
    assert moved(world) == 10 and len(hashed) <= 20
    assert world.nodes[A].background.sync.traffic.bytes_moved < 8000


def test_fingerprint_covers_the_value_but_not_its_purge():
    of = fingerprints.fingerprint
    one = version(dot("a", 1), b"one")
    assert of(b"k", state(one)) != of(b"k", state(one._replace(payload=b"two")))
    expiring = state(one._replace(expiry_ms=5))
    assert of(b"k", expiring) != of(b"k", expiring[:-1] + b"x")
    assert of(b"k", expiring) == of(b"k", hide_expired(expiring, 9)) != of(b"k", state(one))


@pytest.mark.extended
@either_way
def test_blocks_are_bounded_and_carry_each_key_once(receiver):
    large = state(version(dot("a", 1), bytes(BLOCK_BYTES // 2)))
    offered = (
        keys(2 * BLOCK_KEYS) | dict.fromkeys(keys(5, "large"), large) | keys(900, "long" * 250)
    )
    world, blocks = towards(receiver, {}, offered), []
    world.on_sent = blocks.append
    world.altered = lambda reply: blocks.append(reply) or reply
    assert run_comparison(world) and world.held(receiver) == offered
    assert moved(world) == len(offered)
    for block in (one for one in blocks if isinstance(one, Copied | Merge)):
        assert (
            len(block.keys) <= BLOCK_KEYS
            and sum(map(len, block.keys + block.states)) <= BLOCK_BYTES
        )


@either_way
def test_no_key_is_missed_while_the_partition_changes_between_blocks(receiver, monkeypatch):
    use_small_blocks(monkeypatch)
    offered, rng = dict.fromkeys(keys(120), OLD), random.Random(1)
    world, sender = towards(receiver, {}, offered), B if receiver == A else A

    def write(message):
        world.merge(sender, rng.choice([*offered]), OTHER)
        world.merge(sender, rng.randbytes(4), OTHER)

    world.on_sent = write
    assert run_comparison(world) and world.held(receiver).keys() >= offered.keys()


@either_way
def test_block_that_waits_for_the_rate_limit_does_not_revive_removed_keys(receiver, monkeypatch):
    use_small_blocks(monkeypatch)
    world = towards(receiver, {}, keys(12))
    world.nodes[A].on_rate_limits(200, 1)
    world.nodes[A].background.rounds.on_demand([0], frozenset())
    world.tick(A)
    assert len(world.held(receiver)) == 3
    for node in A, B:
        world.perform(node, drop(world.nodes[node].replica, 0, [*world.held(node)], 0))
    assert run_comparison(world) and world.held(A) == world.held(B) == {}


@either_way
def test_rate_limit_is_a_ceiling_that_can_change(receiver):
    large = state(version(dot("a", 1), bytes(100_000)))
    world = towards(receiver, {}, dict.fromkeys(keys(40), large))
    world.nodes[A].on_rate_limits(200_000, 1)
    world.nodes[A].background.rounds.on_demand([0], frozenset())
    for _ in range(50):
        world.tick(A)
    assert 10 <= len(world.held(receiver)) <= 17
    world.nodes[A].on_rate_limits(10**9, 1)
    world.tick(A)
    assert len(world.held(receiver)) == 40


@pytest.mark.parametrize("kind", [CompareLeaves, FetchBlock, ListFingerprints, MergeBlock, Merged])
def test_lost_message_fails_the_comparison_and_the_next_one_repairs(kind):
    world = pair({b"k": OLD}, {b"k": OTHER})
    world.lost = world.muted = (kind,)
    assert not run_comparison(world)
    world.lost = world.muted = ()
    assert run_comparison(world)
    assert world.held(A) == world.held(B) == {b"k": merge(OLD, OTHER)}


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (LeafDigests, {"digests": b"short"}),
        (LeafDigests, {"digests": "a string"}),
        (LeafDigests, {"digests": None}),
        (LeafDigests, {"keys": None}),
        (LeafDigests, {"keys": -5}),
        (Copied, {"states": [OTHER[:-1]]}),
        (Copied, {"states": []}),
        (Copied, {"states": [None]}),
        (Copied, {"keys": ["k"]}),
        (Copied, {"size": None}),
        (Copied, {"keys": [b"k"], "states": [OLD], "size": 1}),  # the same block for ever
    ],
)
def test_damaged_reply_fails_the_comparison_and_changes_nothing(kind, fields):
    world = pair({b"k": OLD}, {b"k": OTHER})
    world.altered = lambda reply: replace(reply, **fields) if isinstance(reply, kind) else reply
    assert not run_comparison(world) and world.held(A) == {b"k": OLD}


def test_damaged_list_of_fingerprints_fails_the_comparison():
    world = pair({b"k": OLD}, {})
    world.altered = lambda x: FingerprintList(b"odd") if isinstance(x, FingerprintList) else x
    assert not run_comparison(world)


@pytest.mark.parametrize(
    "message",
    [
        CompareLeaves(1, 0, b""),
        CompareLeaves(0, "many", b""),
        ListFingerprints(0, b""),
        ListFingerprints(0, bytes(5000)),
        FetchBlock(0, [1], b"", b"", False),
        FetchBlock(0, b"\1", b"odd", b"", False),
        FetchBlock(0, b"\1", b"", None, False),
        MergeBlock([b"good", b"bad"], [0, 0], [OLD, OLD[:-1]]),
        MergeBlock([b"good", b"bad"], [0, 0], [OLD]),
        MergeBlock([b"good", b"bad"], [0], [OLD, OLD]),
        MergeBlock([b"good", b"bad"], [0, -1], [OLD, OLD]),
        MergeBlock([b"good", "bad"], [0, 0], [OLD, OLD]),
        Merge([b"good", b"bad"], [0, 1], [OLD, OLD], durable=True),
    ],
)
def test_damaged_request_is_refused_as_a_whole(message):
    world = pair({}, {})
    reply = world.ask(B, message)
    assert isinstance(reply, Refused) and reply.code == Code.BAD_REQUEST and not world.held(B)


def test_repeated_or_late_block_changes_nothing():
    world, block = pair({}, {b"k": DELETED}), MergeBlock([b"k", b"l"], [0, 0], [OLD, OLD])
    [late] = world.nodes[B].on_request("to", block, 5, 6, 0, SHARED.epoch_of(0))
    assert late.message.code == Code.EXPIRED and world.held(B) == {b"k": DELETED}
    assert world.ask(B, block) == world.ask(B, block) == Merged()
    assert world.held(B) == {b"k": DELETED, b"l": OLD} and world.nodes[B].replica.queue.last == 1


@pytest.mark.extended
@either_way
def test_full_node_gives_keys_and_takes_tombstones_but_is_offered_only_one_block(receiver):
    deleted = dict.fromkeys(keys(20, "deleted"), DELETED)
    world = towards(receiver, {b"own": OLD}, keys(3 * BLOCK_KEYS) | deleted)
    world.nodes[receiver].admission.memory.on_sample(2_000_000, 0, 1_000_000)
    assert not run_comparison(world)
    assert world.held(receiver) == {b"own": OLD} | deleted
    assert b"own" in world.held(A) and b"own" in world.held(B)
    assert moved(world) <= BLOCK_KEYS + 21


@either_way
def test_full_node_takes_overwrites_that_free_memory(receiver):
    held = dict.fromkeys(keys(50), state(version(dot("a", 1), bytes(500))))
    world = towards(receiver, held, dict.fromkeys(held, NEW) | keys(5, "new"))
    world.nodes[receiver].admission.memory.on_sample(2_000_000, 0, 1_000_000)
    assert not run_comparison(world) and world.held(receiver) == dict.fromkeys(held, NEW)


@pytest.mark.parametrize("busy", [A, B])
def test_comparison_ends_although_writes_outrun_one_hashing_step(busy, monkeypatch):
    monkeypatch.setattr(fingerprints, "STEP_KEYS", 2)
    world = pair(keys(9), keys(9))
    changed = world.nodes[busy].replica.fingerprints.on_changed
    world.on_sent = lambda message: changed([0] * 9, [*keys(9)])
    assert run_comparison(world)


def test_comparison_that_saw_a_change_does_not_count_after_its_rollback():
    world = pair({}, {})
    world.stalled = {A, B}
    for node in A, B:
        world.merge(node, b"k", OLD)
    world.nodes[A].background.rounds.on_demand([0], frozenset())
    world.tick(A)
    world.fail_append(A)
    world.advance(B)
    assert not world.held(A) and world.nodes[A].background.rounds.failed == 1


def test_comparison_with_a_doubted_copy_repairs_but_does_not_count():
    world = pair({b"k": OLD}, {b"l": OLD})
    world.nodes[B].replica.doubted = frozenset({0})
    assert not run_comparison(world) and world.held(A) == world.held(B)


def test_only_logged_states_are_pushed():
    world = pair({b"hot": OLD}, {})
    world.stalled = {A}
    world.ask(A, Merge([b"hot", b"new"], [0, 0], [NEW, OLD]))
    assert run_comparison(world) and world.held(B) == {b"hot": OLD}


@pytest.mark.parametrize(
    "message",
    [CompareLeaves(0, 0, bytes(8)), ListFingerprints(0, b"\1"), FetchBlock(0, b"\1", b"", b"", 0)],
)
def test_reply_waits_until_its_data_is_logged(message):
    world = pair({}, {})
    world.stalled = {B}
    world.merge(B, b"k", OLD)
    assert world.ask(B, message) is None
    world.advance(B)
    assert len(world.answers) == 2


def test_block_that_cannot_be_logged_is_rolled_back_and_fetched_again():
    world = pair({b"k": OLD}, {b"k": NEW, b"l": OLD})
    world.stalled = {A}
    world.nodes[A].background.rounds.on_demand([0], frozenset())
    world.tick(A)
    world.nodes[A].replica.fingerprints.refresh(0)
    world.fail_append(A)
    assert world.held(A) == {b"k": OLD} and world.nodes[A].background.rounds.failed == 1
    world.nodes[A].on_incarnation(bytes(14))
    assert run_comparison(world) and world.disks[A][0] == {b"k": NEW, b"l": OLD}
