"""The keys and values of a run, and the time that Redis takes to copy them."""

import time
from collections.abc import Iterator
from functools import partial
from random import Random
from statistics import median
from typing import Any

from benchmarks.harness.processes import free_port
from benchmarks.harness.retries import until
from benchmarks.peers.redis_servers import RedisServers, require_redis

BATCH_KEYS, VALUE_BYTES = 2000, 200
LIMIT_S = 1800


def batches(starts: range) -> Iterator[dict[bytes, bytes]]:
    """Yield the batch that begins at each of these key numbers. Its values are always the same."""
    for start in starts:
        rng, numbers = Random(start), range(start, min(start + BATCH_KEYS, starts.stop))
        yield {b"user:%011d" % number: rng.randbytes(VALUE_BYTES) for number in numbers}


def redis_fill_s(keys: int) -> float:
    """Return the median time of three full syncs of an empty replica, without a log."""
    require_redis(hiredis=False)
    import redis

    servers, clients, took_s = RedisServers("no"), [], []
    try:
        for _ in range(4):
            servers.ports.append(port := free_port())
            servers.launch(port, "--save", "", "--repl-diskless-sync-delay", "0")
            clients.append(redis.Redis("127.0.0.1", port, socket_timeout=LIMIT_S))
        for batch in batches(range(0, keys, BATCH_KEYS)):
            clients[0].mset(batch)
        for port, replica in zip(servers.ports[1:], clients[1:], strict=True):
            began = time.monotonic()
            replica.replicaof("127.0.0.1", servers.ports[0])
            until(partial(_is_filled, replica), "Redis' replica", LIMIT_S)
            took_s.append(time.monotonic() - began)
            assert replica.dbsize() == keys
            servers.kill(port)
    finally:
        servers.stop()
    return median(took_s)


def _is_filled(replica: Any) -> bool:
    return bool(replica.info("replication")["master_link_status"] == "up")
