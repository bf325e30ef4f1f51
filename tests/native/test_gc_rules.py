"""Tests that the C rules for collecting exact keys' garbage agree with the Python rules."""

from __future__ import annotations

import contextlib
import random
import struct

import pytest

from dynamo_ray import native
from dynamo_ray.core.exact.acceptor import Acceptor, Estimate
from dynamo_ray.core.exact.ballots import encode_register, initial_acceptor_ids, make_ballot
from dynamo_ray.core.exact.content import ENTRY, HEAD, Content
from dynamo_ray.core.exact.gc_rules import SHORT_CONTENT_BYTES, GarbageRules
from dynamo_ray.core.exact.metadata import META_KEY, PartitionMeta
from dynamo_ray.core.exact.registers import Registers
from dynamo_ray.core.messages.paxos import Forget
from dynamo_ray.native.bulk_rules import CompiledGarbageRules

pytestmark = pytest.mark.skipif(native.module() is None, reason="needs the C extension")

IDS, NOW_MS, OLD_BEFORE_MS = initial_acceptor_ids(3), 5000, 500
PLACES = [(0, b"a"), (0, b"b"), (0, b"absent")]
CONDITIONAL = make_ballot(b"", 5, b"proposer")


def random_acceptor(seed: int) -> Acceptor:
    """Return an acceptor whose registers, timers and metadata are near the limits of the rules."""
    rng = random.Random(seed)

    def usually(usual, *others):
        return usual if rng.random() < 0.85 else rng.choice(others)

    def new_id() -> bytes:
        return usually(rng.randrange(1000), 0, 2**40, 2**64 - 1).to_bytes(8) + rng.randbytes(8)

    def ballot(counter: int) -> bytes:
        return make_ballot(IDS, counter, b"proposer")

    stored = native.new_map()
    stored[META_KEY] = PartitionMeta(IDS, reserved=ballot(usually(5, 4, 6))).to_bytes()
    acceptor = Acceptor(b"proposer", Registers([stored]), 3)
    acceptor.meta(0)
    acceptor.least_promised[0], acceptor.wall_offset_ms = ballot(usually(1, 5)), 0
    acceptor.voting, acceptor.closed = usually({0: IDS}, {}), frozenset(usually((), [0]))
    acceptor.registers.pending = usually({}, {(0, META_KEY): 1}, {PLACES[0]: 1})
    for place in PLACES:
        done = b"".join(ENTRY.pack(new_id(), 0, 0, 1, 0) for _ in range(rng.randrange(3)))
        value = bytes(SHORT_CONTENT_BYTES - HEAD.size - len(done) + rng.randrange(2))
        lifetime = usually(100, 0, 0, 2**40, 2**63), new_id()
        held = Content(usually(value, None), 7, *lifetime, new_id(), done, rng.random() < 0.5)
        accepted = usually((ballot(2), held.to_bytes()), (b"", b""))
        if place != PLACES[-1]:
            stored[place[1]] = encode_register(ballot(usually(4, 5, 6)), *accepted)
        timer = held.since, NOW_MS - rng.randrange(100, 106)
        if timer := usually(timer, None, Estimate(*timer), (new_id(), 0), (held.since, NOW_MS + 1)):
            acceptor.ttl_started_at[place] = timer
    return acceptor


def outcome(rules: GarbageRules, acceptor: Acceptor):
    items = rules.expire(acceptor, PLACES, CONDITIONAL, NOW_MS)
    found = rules.examine(acceptor, [(0, META_KEY), *PLACES], NOW_MS, OLD_BEFORE_MS)
    ballots = b"", *(make_ballot(IDS, counter, b"proposer") for counter in (1, 2, 3))
    messages = [Forget([key], [0], [ballot]) for _, key in PLACES for ballot in ballots]
    removable = [rules.removable(acceptor, message) for message in messages]
    return (
        items,
        found,
        removable,
        dict(acceptor.registers.maps[0].items()),
        acceptor.ttl_started_at,
    )


@pytest.mark.extended
def test_c_and_python_find_the_same_garbage_and_propose_the_same_tombstones(monkeypatch) -> None:
    expected = [outcome(GarbageRules(), random_acceptor(seed)) for seed in range(1500)]
    in_python, examine = [], GarbageRules.examine
    monkeypatch.setattr(
        GarbageRules, "examine", lambda *all_: in_python.append(1) or examine(*all_)
    )
    for seed, one in enumerate(expected):
        assert outcome(CompiledGarbageRules(native.module()), random_acceptor(seed)) == one, seed
    assert sum(len(one[0]) for one in expected) > 200 and len(in_python) < 700


@pytest.mark.extended
def test_damaged_registers_and_arguments_do_not_crash_the_garbage_collection_in_c() -> None:
    rules, rng = CompiledGarbageRules(native.module()), random.Random(1)
    for seed in range(1500):
        acceptor = random_acceptor(seed)
        stored = acceptor.registers.maps[0]
        damaged = bytearray(stored[b"a"])
        damaged[rng.randrange(min(200, len(damaged)))] = rng.randrange(256)
        stored[b"a"] = bytes(damaged[: rng.choice([None, rng.randrange(200)])])
        with contextlib.suppress(IndexError, struct.error):
            outcome(rules, acceptor)
    for place in (None, (), (1, b"a"), (2**70, b"a"), (b"a", 0)):
        assert rules.expire(acceptor, [place], CONDITIONAL, NOW_MS) == []
        with pytest.raises((TypeError, ValueError, IndexError, OverflowError)):
            rules.examine(acceptor, [place], NOW_MS, OLD_BEFORE_MS)
    assert rules.removable(acceptor, Forget([META_KEY, b"b"], [0, 0], [b"", None])) == []
    with pytest.raises(ValueError):
        rules.removable(acceptor, Forget([b"b"], [0], []))
