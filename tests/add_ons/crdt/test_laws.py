"""Property tests of the merge of shared values, and of their stored form."""

from dataclasses import replace
from itertools import pairwise
from random import Random

import msgpack
import pytest

from dynamo_ray.add_ons.crdt.encoding import DAMAGED, decode, encode
from dynamo_ray.add_ons.crdt.logic.header import BODY_AT, FORMAT_AT, KIND_AT, header
from dynamo_ray.add_ons.crdt.logic.names import BLOCK, union
from dynamo_ray.add_ons.crdt.logic.value import Kind, Part, Value, addition, merge, removal
from dynamo_ray.add_ons.crdt.payloads import merged_payload, shared_contents
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.errors import WrongTypeError

CASES = 300
WRITERS = [bytes([n]) * 30 for n in (1, 2, 3)]
NUMBERS = [*range(12), *range(BLOCK - 2, BLOCK + 2), 2**62]
ENTRIES = {
    Kind.SET: ["a", b"a", "", "é", 0, -(2**63), 2**64 - 1],
    Kind.DICT: [("f",), ("f", "a"), ("f", b"a"), ("f", 1), ("f", 7, b"\x01"), ("g", 0, b"\xc0")],
    Kind.FLAG: [()],
}
ALL_ENTRIES = [entry for some in ENTRIES.values() for entry in some]


@pytest.fixture
def rngs():
    return map(Random, range(CASES))


def any_value(rng, entries=ALL_ENTRIES):
    """Return an arbitrary state. A name stands for the same entry in all of them."""
    parts = {}
    for writer in rng.sample(WRITERS, rng.randint(0, 3)):
        seen = rng.sample(NUMBERS, rng.randint(1, len(NUMBERS)))
        held = {n: entries[(n + writer[0]) % len(entries)] for n in seen if rng.random() < 0.7}
        parts[writer] = Part(union((n, n + 1) for n in seen), held)
    return Value(rng.choice(list(Kind)), parts)


def seen_names(value):
    spans = [(writer, span) for writer, part in value.parts.items() for span in part.seen]
    return {(writer, number) for writer, span in spans for number in range(*span)}


def held_names(value):
    return set(value.find(lambda _: True))


def test_union_of_integer_ranges_is_canonical_and_covers_the_same_numbers(rngs):
    for rng in rngs:
        spans = [(start, start + rng.randint(1, 4)) for start in rng.choices(range(30), k=8)]
        joined = union(spans[:3], spans[3:])
        assert {n for one in joined for n in range(*one)} == {n for x in spans for n in range(*x)}
        assert all(first[1] < second[0] for first, second in pairwise(joined))


def test_merge_keeps_exactly_the_entries_that_no_state_has_removed(rngs):
    for rng in rngs:
        values = [any_value(rng) for _ in range(rng.randint(0, 4))]
        merged = merge(values)
        removed = set().union(*(seen_names(one) - held_names(one) for one in values))
        assert held_names(merged) == set().union(*map(held_names, values)) - removed
        assert seen_names(merged) == set().union(*map(seen_names, values))


def test_crdt_merge_is_commutative_associative_and_idempotent(rngs):
    for rng in rngs:
        values = [any_value(rng) for _ in range(rng.randint(1, 5))]
        before = list(map(encode, values))
        pool = values + rng.choices(values, k=rng.randint(0, 3))
        while len(pool) > 1:
            rng.shuffle(pool)
            size = rng.randint(2, 3)
            pool = [merge(pool[:size]), *pool[size:]]
        assert encode(pool[0]) == encode(merge(values)) == merged_payload(before)
        assert list(map(encode, values)) == before, "the merge has changed its arguments"


def test_merging_deltas_matches_merging_full_states_and_a_python_set(rngs):
    for rng in rngs:
        whole, changes, plain = Value(), [], set()
        for counter in range(1, 12):
            items = rng.sample(range(6), 2)
            if rng.random() < 0.6:
                changes.append(addition(Kind.SET, Dot(rng.choice(WRITERS), counter), items))
                plain.update(items)
            else:
                changes.append(removal(Kind.SET, whole.find(items.__contains__)))
                plain.difference_update(items)
            whole = merge([whole, changes[-1]])
        rng.shuffle(changes)
        assert merge(changes) == whole and set(whole.entries()) == plain


def test_crdt_state_round_trips_through_its_encoding(rngs):
    for rng in rngs:
        value = any_value(rng)
        in_clock = frozenset(writer for writer in value.parts if rng.random() < 0.5)
        value = replace(value, clock_writers=in_clock)
        assert decode(encode(value)) == value


def test_crdt_is_encoded_in_the_documented_byte_format():
    value = addition(Kind.SET, Dot(b"w", 2), ["a", 7])
    rows = [[b"w", False, [2 * 2**20, 2**20], [2 * 2**20, 1], ["a", 7]]]
    assert encode(value) == b"\x00\xffshared\x00\x01\x01" + msgpack.packb(rows)


@pytest.mark.parametrize("kind", Kind)
def test_header_without_a_body_decodes_as_an_empty_crdt_but_is_not_its_canonical_encoding(kind):
    assert decode(header(kind)) == Value(kind)
    assert encode(Value(kind)) != header(kind)


def test_decoding_a_crdt_in_a_newer_format_raises_an_error_that_says_to_upgrade():
    payload = bytearray(encode(Value()))
    payload[FORMAT_AT] = 2
    with pytest.raises(WrongTypeError, match="has format 2; upgrade"):
        decode(bytes(payload))


def test_truncated_value_is_reported_as_damaged():
    payload = encode(addition(Kind.DICT, Dot(WRITERS[0], 1), ENTRIES[Kind.DICT]))
    for size in {*range(FORMAT_AT, len(payload))} - {BODY_AT}:
        with pytest.raises(WrongTypeError, match="is damaged; restore"):
            decode(payload[:size])


@pytest.mark.parametrize(
    "rows",
    [
        7,
        {},
        [[b"w", False, [0, 9], [1]]],
        [[7, False, [0, 9], [1], ["a"]]],
        [[b"w", False, [0], [], []]],
        [[b"w", False, [9, -5], [], []]],
        [[b"w", False, [0, 0.5], [], []]],
        [[b"w", False, [0, 9], [1, 1], ["a"]]],
        [[b"w", False, [0, 9], ["1"], ["a"]]],
        [[b"w", False, [0, 9], [1], [{"a": 1}]]],
        [[b"w", False, [0, 9], [1], [None]]],
        [[b"w", False, [0, 9], [1], [[7, "a"]]]],
        [[b"w", False, [0, 9], [1], [["f", ["a"]]]]],
        [[b"w", False, [0, 9], [1], [["f", "late", b"\x01"]]]],
        [[b"w", False, [0, 9], [1], [["f", 7, b"\xc1"]]]],
        [[b"w", False, [0, 9], [1], [["f", 7, b"\x01", 0]]]],
    ],
    ids=str,
)
def test_malformed_body_is_reported_as_damaged(rows):
    with pytest.raises(WrongTypeError, match="is damaged; restore"):
        shared_contents(header(Kind.DICT) + msgpack.packb(rows))


@pytest.mark.extended
def test_value_with_altered_bytes_is_read_or_reported_as_damaged(rngs):
    errors = []
    for rng in rngs:
        intact = encode(any_value(rng, ENTRIES[rng.choice(list(Kind))]))
        for _ in range(10):
            altered = bytearray(intact)
            altered[rng.randrange(KIND_AT, len(intact))] = rng.randrange(256)
            try:
                shared_contents(merged_payload([intact, bytes(altered)]))
                shared_contents(bytes(altered))
            except WrongTypeError as error:
                errors.append(str(error))
    assert len(errors) > CASES and set(errors) == {DAMAGED}
