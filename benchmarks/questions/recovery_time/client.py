"""A client in its own process, which makes pairs of a get and a put on a fixed schedule."""

import gc
import multiprocessing
import time
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import dynamo_ray
from benchmarks.questions.recovery_time.keyspace import VALUE_BYTES

KEYS = [b"client:%d" % number for number in range(1000)]
REPLY_S = 120


class Pairs(NamedTuple):
    """The pairs of one period, each timed from its scheduled start."""

    latencies_s: list[float]
    seconds: float
    failed: int


class SteadyClient:
    def __init__(self, pipe: Connection) -> None:
        self._pipe = pipe

    def begin(self) -> None:
        self._pipe.send(None)
        self._receive()

    def end(self) -> Pairs:
        self._pipe.send(None)
        return Pairs(*self._receive())

    def _receive(self) -> Any:
        if not self._pipe.poll(REPLY_S):
            raise TimeoutError(f"the client's process has not answered for {REPLY_S} s")
        return self._pipe.recv()


@contextmanager
def steady_client(cluster: dynamo_ray.Cluster, rate: int) -> Iterator[SteadyClient]:
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=_serve, args=(cluster, rate, theirs), daemon=True)
    process.start()
    try:
        yield SteadyClient(ours)
    finally:
        process.kill()
        process.join()


def _serve(cluster: dynamo_ray.Cluster, rate: int, pipe: Connection) -> None:
    client = cluster.connect()
    gc.freeze()
    while True:
        pipe.send(pipe.recv())
        began, latencies_s, failed = time.monotonic(), list[float](), 0
        while len(latencies_s) % 16 or not (latencies_s and pipe.poll()):
            key, due = KEYS[len(latencies_s) % len(KEYS)], began + len(latencies_s) / rate
            time.sleep(max(0.0, due - time.monotonic()))
            try:
                client.put(key, bytes(VALUE_BYTES), context=client.get(key).context)
            except dynamo_ray.DynamoError:
                failed += 1
            latencies_s.append(time.monotonic() - due)
        pipe.recv()
        pipe.send((latencies_s, time.monotonic() - began, failed))
