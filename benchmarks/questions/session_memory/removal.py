"""Measures how many dead keys a cluster removes while a client writes new ones at full speed."""

import time
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import dynamo_ray
from benchmarks.harness.retries import patiently
from benchmarks.questions.session_memory.memory import answering_nodes

BATCH_KEYS, SAMPLES = 5000, 12
VALUE = bytes(16)  # minutes of writes at full speed must fit in memory


class Sample(NamedTuple):
    at_s: float
    written: int
    held: int  # by the node that has most


def write(
    cluster: dynamo_ray.Cluster, client: dynamo_ray.Client, deletes: bool, seconds: float
) -> list[Sample]:
    """Write keys that are deleted at once, or else expire after a second; return even samples."""
    began, written, samples = time.monotonic(), 0, [Sample(0.0, 0, 0)]
    while len(samples) <= SAMPLES:
        items = {b"session:%012d" % (written + at): VALUE for at in range(BATCH_KEYS)}
        patiently(partial(client.put_many, items, ttl_s=None if deletes else 1))
        if deletes:
            patiently(partial(client.delete_many, items))
        written += BATCH_KEYS
        if time.monotonic() - began >= len(samples) * seconds / SAMPLES:
            held = max(node.keys for node in answering_nodes(cluster))
            samples.append(one := Sample(time.monotonic() - began, written, held))
            print(f"{one.at_s:5.0f} s: {written:11,} written {held:11,} held", flush=True)
    return samples


def rates(samples: Sequence[Sample]) -> tuple[float, float]:
    """Return the keys written and the keys removed per second, in a run's second half."""
    first, last = samples[len(samples) // 2], samples[-1]
    written, seconds = last.written - first.written, last.at_s - first.at_s
    return written / seconds, max(0, written - (last.held - first.held)) / seconds
