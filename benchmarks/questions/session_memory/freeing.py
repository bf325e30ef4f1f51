"""Measures how much memory a node returns to the system when nine keys in ten are removed."""

import random
import time
from functools import partial
from statistics import mean

import dynamo_ray
from benchmarks.harness.processes import resident_bytes
from benchmarks.harness.retries import patiently
from benchmarks.questions.session_memory.memory import answering_nodes

LOADED_BYTES, BATCH_BYTES, SAMPLES = 100_000_000, 500_000, 10
KEY_BYTES = 100  # about what a key takes beside its value


def measure(
    cluster: dynamo_ray.Cluster, client: dynamo_ray.Client, size: int, exact: bool, seconds: int
) -> None:
    """Write values of `size` bytes, delete all but a random tenth, and print a node's memory."""
    pids = [node.pid for node in answering_nodes(cluster)]
    empty, store = mean(map(resident_bytes, pids)), client.exact if exact else client

    def show(when: str) -> None:
        held = max(node.keys + node.exact.get("keys", 0) for node in answering_nodes(cluster))
        grown = mean(map(resident_bytes, pids)) - empty
        print(f"{when:>8}: {held:9,} keys held, {grown / 1e6:+.0f} MB", flush=True)

    keys = [b"session:%012d" % number for number in range(LOADED_BYTES // (size + KEY_BYTES))]
    step = max(1, BATCH_BYTES // (size + KEY_BYTES))
    for at in range(0, len(keys), step):
        patiently(partial(store.put_many, dict.fromkeys(keys[at : at + step], bytes(size))))
    show("written")
    doomed = random.sample(keys, len(keys) * 9 // 10)
    for at in range(0, len(doomed), step):
        patiently(partial(store.delete_many, doomed[at : at + step]))
    show("deleted")
    for number in range(1, SAMPLES + 1):
        time.sleep(seconds / SAMPLES)
        show(f"{number * seconds / SAMPLES:.0f} s")
