"""Tests that the C table stores the registers of exact keys compactly and without loss."""

import random
from typing import Any

import pytest

from dynamo_ray.core.client.ids import IdGenerator
from dynamo_ray.core.exact.ballots import (
    encode_register,
    initial_acceptor_ids,
    make_ballot,
    with_new_acceptor_id,
)
from dynamo_ray.core.exact.content import ENTRY, Content, ExactOperation, apply, pruned
from dynamo_ray.core.messages.exact import Kind
from dynamo_ray.native import module, new_map
from tests.native.test_table import left_by

pytestmark = pytest.mark.skipif(module() is None, reason="the C library is not built")
KEYS, WALL_MS = 1000, 1_766_000_000_123


def register(
    writers: bytes = b"a",
    kind: int = Kind.PUT,
    ttl_ms: int = 0,
    copies: int = 3,
    recovered: int = 0,
    counter: int = 1000,
) -> bytes:
    """Return a key's register after a write of 100 bytes by each client (letter) in `writers`."""
    ids, content = initial_acceptor_ids(copies), Content(b"old", counter)
    for index in range(recovered):
        ids = with_new_acceptor_id(ids, index, b"suffix %d" % index)
    for turn, writer in enumerate(writers):
        wall_ms = WALL_MS + 1000 * turn
        (id_,) = IdGenerator(bytes([writer]) * 5).begin(wall_ms, 1)
        write = ExactOperation(kind, b"v" * 100, None, ttl_ms, id_, wall_ms - 1)
        content = pruned(apply(content, write)[0])
    promised, accepted = (make_ballot(ids, counter + step, b"proposer") for step in (64, 0))
    return encode_register(promised, accepted, content.to_bytes())


# Each register, and the most memory that it may take with a key of 16 bytes.
REGISTERS = {
    "new": (register(), 230),
    "overwritten": (register(b"aaa"), 230),
    "lifetime": (register(ttl_ms=60_000), 230),
    "three stored ids": (register(b"abc"), 250),
    "twenty stored ids": (register(bytes(range(20))), 500),
    "all owners recovered": (register(b"aa", recovered=3), 250),
    "large counters": (register(b"aa", counter=2**63 - 99), 250),
    "one copy": (register(copies=1), 230),
    "seven copies": (register(copies=7), 230),
    "tombstone": (register(kind=Kind.DELETE), 110),
    "promise": (encode_register(make_ballot(bytes(36), 1000, b"proposer"), b"", b""), 80),
}


def table_of(state: bytes) -> dict[bytes, bytes]:
    table = new_map()
    for number in range(KEYS):
        table[b"key-%012d" % number] = state
    return table


def check_round_trip(state: bytes) -> None:
    table: Any = new_map()
    table[b"key"] = state
    assert table[b"key"] == table.copy()[b"key"] == state
    assert table.content == len(b"key" + state)


@pytest.mark.parametrize("name", REGISTERS)
@pytest.mark.usefixtures("python_allocator")
def test_c_table_stores_paxos_state_compactly_and_reports_its_memory_use_accurately(
    name: str,
) -> None:
    state, most = REGISTERS[name]
    table, taken = left_by(lambda: table_of(state))
    counted = table.__sizeof__()
    assert counted // KEYS <= most
    assert -1 < (counted - taken) / KEYS < 16, "only the allocator's rounding is added"
    assert table.tombstones == table.expiring == 0, "these count ordinary keys"


def test_stored_size_of_a_register_is_the_same_after_one_write_and_after_several() -> None:
    assert len({table_of(register(one)).__sizeof__() for one in (b"a", b"aaa", b"abab")}) == 1


@pytest.mark.parametrize("name", REGISTERS)
def test_paxos_state_round_trips_through_the_c_table_even_if_corrupt_or_truncated(
    name: str,
) -> None:
    state, _ = REGISTERS[name]
    for at in range(len(state)):
        check_round_trip(state[:at])
        for bits in (0, 1, 32, 255):
            check_round_trip(state[:at] + bytes([state[at] ^ bits]) + state[at + 1 :])


def test_random_paxos_state_of_any_size_round_trips_through_the_c_table() -> None:
    rng = random.Random(0)
    for size in range(1100):  # past the largest head that is packed
        promised = rng.randbytes(rng.choice((0, 15, 16, 52, 255, 256)))
        value = rng.randbytes(rng.choice((0, 1, 2048, 2049, 70_000)))
        content = Content(value, size, done=rng.randbytes(size % 30 * ENTRY.size)).to_bytes()
        check_round_trip(encode_register(promised, rng.randbytes(len(promised)), content))
        check_round_trip(encode_register(promised, rng.randbytes(size), content))
        check_round_trip(encode_register(b"p" * 16, b"a" * size, b""))
