"""Tests of writes by a client whose system clock is stepped, for example by NTP."""

from collections import deque
from itertools import islice

import pytest

from dynamo_ray.core.client.exact import ExactClient, ExactWrite
from dynamo_ray.core.client.ids import COUNTER_RANGE
from dynamo_ray.core.exact.content import ENTRY, Content, decode_content
from dynamo_ray.core.messages.exact import ExactDone, Kind, Operate
from tests.core.exact.stage import BulkStage

HOUR_MS = 3_600_000


class Writer:
    def __init__(self) -> None:
        self.stage, self.client = BulkStage(), ExactClient(b"abcde")

    def put(self, key: bytes, value: bytes, skew_ms: int = 0) -> bool:
        """Send a put once, and return whether it was acknowledged."""
        stage, replies = self.stage, list[ExactDone]()
        wall_ms = stage.wall_ms + skew_ms
        sent = self.client.start([ExactWrite(key, value, Kind.PUT)], wall_ms)
        columns = sent.kinds, sent.values, sent.conditions, sent.ttls_ms, sent.ids
        request, node = Operate(sent.keys, [0], *columns, sent.settled_ms), stage.nodes[0].node
        stage.ask(stage.caller, node, request, lambda *end: replies.append(end[2]), 10_000, 5000)
        stage.go(20)
        self.client.finish(sent.ids, replies[0], wall_ms)
        return not replies[0].failures

    def held(self, key: bytes) -> Content:
        return decode_content(self.stage.nodes[0].owner.acceptor.register(0, key).content)


@pytest.mark.extended
def test_write_is_not_taken_for_a_retry_if_the_counter_wraps_after_the_clock_stepped_back():
    writer = Writer()
    assert writer.put(b"other", b"", HOUR_MS) and writer.put(b"k", b"old")
    deque(islice(writer.client.generator._numbers, COUNTER_RANGE - 1), 0)  # writes of other keys
    assert writer.put(b"k", b"new") and writer.held(b"k").value == b"new"


def test_key_stores_few_ids_after_the_clock_stepped_back():
    writer = Writer()
    assert writer.put(b"other", b"", HOUR_MS)
    assert all(writer.put(b"k", b"v") for _ in range(20))
    assert len(writer.held(b"k").done) == ENTRY.size


def test_client_can_write_its_earlier_keys_after_its_ids_were_set_back():
    writer = Writer()
    assert writer.put(b"k", b"1", HOUR_MS)
    assert [writer.put(b"other", b"", 48 * HOUR_MS) for _ in range(2)] == [False, True]
    assert [writer.put(b"k", b"2", 48 * HOUR_MS) for _ in range(2)] == [False, True]
