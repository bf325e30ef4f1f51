"""Tests of the queue that combines operations into requests."""

import math

from dynamo_ray.core.client.batching import BatchPolicy, BatchQueue


def test_batch_stays_within_both_the_operation_count_limit_and_the_byte_limit():
    queue = BatchQueue(BatchPolicy(), len)
    queue.rows += [b""] * 5 + [bytes(50)] * 3
    assert [len(queue.take(5, 100)) for _ in range(4)] == [5, 2, 1, 0]


def test_operation_above_the_size_limit_is_sent_alone():
    queue = BatchQueue(BatchPolicy(), len)
    queue.rows += [bytes(101), b""]
    assert queue.take(5, 100) == [bytes(101)]


def test_client_slows_and_then_stops_sending_as_more_batches_are_in_flight():
    queue, times = BatchQueue(BatchPolicy(max_in_flight=3, max_fresh=2, fresh_s=1.0)), []
    for now in (5.0, 5.5, 6.0):
        batch = queue.on_sent([b"k"], now)
        times.append(queue.opens_at)
    assert times == [0.0, 6.0, math.inf]
    queue.on_reply(batch, 6.1)
    assert queue.opens_at <= 6.1
