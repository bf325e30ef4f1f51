"""Tests of the encoding of a thread's head."""

from random import Random

import pytest

from dynamo_ray.langgraph import UnreadableDataError
from dynamo_ray.langgraph.threads import paging, records
from dynamo_ray.langgraph.threads.heads import PackedEntries, decode_head, encode_head
from dynamo_ray.langgraph.threads.thread import State
from tests.langgraph.harness import chain, on
from tests.langgraph.test_decisions import EMPTY, checkpoint, encoded, grown, writes


@pytest.mark.parametrize("is_unordered", [False, True])
@pytest.mark.parametrize("is_split", [False, True])
def test_head_round_trips_whichever_earlier_encoding_it_continues(is_unordered, is_split):
    rng, formats = Random(0), set()
    texts = [rng.randbytes(size) for size in (0, 50, 700, 5000, 8000)]
    empty = EMPTY._replace(is_unordered=is_unordered, has_split_values=is_split)
    states = [(empty, PackedEntries())]
    for number in range(400):
        head, packed = rng.choice(states[-3:])  # a commit that failed has used its state too
        if rng.random() < 0.15:
            head = head._replace(entries=head.entries[rng.randrange(20) :])
        for _ in range(rng.randrange(3)):
            head = grown(head, checkpoint(f"\ud800{number}", body=rng.choice(texts)))
        packed = packed.updated(head.entries)
        value = encode_head(head, packed)
        formats.add(records.unpack(value)[0])
        assert decode_head(value)[0] == head
        states.append(rng.choice([(head, packed), decode_head(value)]))
    assert formats == {3 if is_split else 2 if is_unordered else 1, 4}


def test_head_does_not_grow_when_commits_add_no_entries():
    value = first = encoded(grown(EMPTY, checkpoint("a", body=bytes(5000))))
    for _ in range(3):
        head, packed = decode_head(value)
        value = encode_head(head, packed.updated(head.entries))
    assert value == first


def test_every_writer_agrees_on_when_a_head_is_full():
    """Writers that disagree would store different pages at one position."""
    outcomes = set()
    for size in range(300, 400):
        head = grown(EMPTY, *[writes("a", bytes(one)) for one in (8000, 8000, size)])
        is_full = bool(paging.divide(head)[1])
        outcomes.add(is_full)
        assert State(head, 1, decode_head(encoded(head))[1]).is_full == is_full
    assert outcomes == {False, True}


@pytest.mark.extended
def test_head_of_a_graph_run_is_stored_in_a_fraction_of_its_size(saver, client):
    chain(saver, *map(str, range(12))).invoke({"log": []}, on(), durability="sync")
    value = client.exact.get(saver._threads.named("t").keys.head).value
    assert len(value) < records.size_of(decode_head(value)[0].entries) / 3


@pytest.mark.parametrize("damage", [lambda one: one[:-20], lambda one: b"\xff" + one])
def test_head_with_a_damaged_stream_is_refused(damage):
    head = grown(EMPTY, checkpoint("a", body=Random(0).randbytes(5000)))
    packed = PackedEntries().updated(head.entries)
    packed.compressed = damage(packed.compressed)
    with pytest.raises(UnreadableDataError, match="damaged"):
        decode_head(encode_head(head, packed))
