"""The benchmark's Redis: a master and two replicas under three Sentinels."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from benchmarks.harness.processes import free_port
from benchmarks.harness.retries import until
from benchmarks.harness.schedule import RECOVER_S
from benchmarks.peers.redis_servers import RedisServers, require_redis, wait_for_replicas
from dynamo_ray.core.settings import Times

HOST, SERVICE = "127.0.0.1", "benchmark"
SENTINELS, QUORUM = 3, 2
DOWN_AFTER_MS = round(Times().suspect_s * 1000)
# After a split vote, Sentinels wait twice this long. The default is three minutes.
FAILOVER_TIMEOUT_MS = 2000
WAIT_MS = 1000
SOCKET_TIMEOUT_S = 2.0
RETRY_EVERY_S, RETRY_FOR_S = 0.01, 10.0


class WatchedRedis:
    """Redis through redis-py's Sentinel client. A call that fails is repeated for RETRY_FOR_S."""

    has_siblings = False

    def __init__(self, servers: RedisServers, watchers: Any, master: Any) -> None:
        import redis

        self.errors: tuple[type[Exception], ...] = (redis.ConnectionError, redis.TimeoutError)
        self._servers, self._watchers, self._master = servers, watchers, master

    def get(self, key: bytes) -> None:
        assert self._retried(self._master.get, key), "a get has found no value"

    def put(self, key: bytes, value: bytes, context: None) -> None:
        self._retried(self._replicated, "SET", key, value)

    def put_many(self, values: Mapping[bytes, bytes]) -> None:
        self._retried(self._replicated, "MSET", *(x for item in values.items() for x in item))

    def get_many(self, keys: Sequence[bytes]) -> Any:
        return self._retried(self._master.mget, keys)

    def values_of(self, keys: Sequence[bytes]) -> list[Sequence[bytes | None]]:
        return [(value,) for value in self.get_many(keys)]

    def kill(self, role: str) -> None:
        """Kill the "master" or a "replica"."""
        self._servers.kill(self.port_of(role))

    def pid_of(self, role: str) -> int:
        with _client_of(self.port_of(role)) as server:
            return int(server.info("server")["process_id"])

    def port_of(self, role: str) -> int:
        master = int(self._watchers.discover_master(SERVICE)[1])
        return master if role == "master" else max(set(self._servers.ports) - {master})

    def wait_until_healthy(self) -> None:
        """Wait until the master has two replicas, of which one may be a former master."""
        until(self._is_whole, "Redis to have a master and two replicas", RECOVER_S)
        self._master.connection_pool.disconnect()  # it may be connected to the former master
        wait_for_replicas(self._master)

    def _is_whole(self) -> bool:
        masters = set()
        for watcher in self._watchers.sentinels:
            master, replicas = watcher.sentinel_master(SERVICE), watcher.sentinel_slaves(SERVICE)
            masters.add(master["port"])
            links = [
                (one["flags"], one["master-link-status"], one["master-port"]) for one in replicas
            ]
            if master["flags"] != "master" or links != [("slave", "ok", master["port"])] * 2:
                return False
        return len(masters) == 1

    def count_dead(self) -> int:
        return len(self._servers.ports) - 1 - self._master.info("replication")["connected_slaves"]

    def _replicated(self, *command: Any) -> None:
        import redis

        pipe = self._master.pipeline(transaction=False)
        pipe.execute_command(*command)
        pipe.execute_command("WAIT", 1, WAIT_MS)
        if not pipe.execute()[-1]:
            raise redis.TimeoutError("no replica has acknowledged the write")

    def _retried(self, call: Callable[..., Any], *arguments: Any) -> Any:
        deadline = time.monotonic() + RETRY_FOR_S
        while True:
            try:
                return call(*arguments)
            except self.errors:
                if time.monotonic() > deadline:
                    raise
            self._master.connection_pool.disconnect()  # to ask the Sentinels for the master again
            time.sleep(RETRY_EVERY_S)


@contextmanager
def watched_redis() -> Iterator[WatchedRedis]:
    """Run new servers for the duration of the block. Raises Missing if Redis is not installed."""
    require_redis(hiredis=True)
    from redis.backoff import NoBackoff
    from redis.retry import Retry
    from redis.sentinel import Sentinel

    with ExitStack() as stack:
        servers = RedisServers("everysec")
        stack.callback(servers.stop)
        servers.start()
        # A Sentinel asks the master for its replicas at once, and then only every ten seconds.
        with _client_of(servers.ports[0]) as first:
            wait_for_replicas(first)
        addresses = [(HOST, _start_sentinel(servers)) for _ in range(SENTINELS)]
        # redis-py's own retries would add their exponential back-off to the pause.
        watchers = Sentinel(addresses, socket_timeout=SOCKET_TIMEOUT_S, retry=Retry(NoBackoff(), 0))
        for watcher in watchers.sentinels:
            stack.enter_context(watcher)
        until(lambda: all(map(_is_ready, watchers.sentinels)), "the Sentinels to meet", 30)
        yield WatchedRedis(servers, watchers, stack.enter_context(watchers.master_for(SERVICE)))


def _client_of(port: int) -> Any:
    import redis

    return redis.Redis(HOST, port, socket_timeout=SOCKET_TIMEOUT_S)


def _start_sentinel(servers: RedisServers) -> int:
    port = free_port()
    settings = servers.folder / f"sentinel-{port}.conf"
    settings.write_text(
        f"sentinel monitor {SERVICE} {HOST} {servers.ports[0]} {QUORUM}\n"
        f"sentinel down-after-milliseconds {SERVICE} {DOWN_AFTER_MS}\n"
        f"sentinel failover-timeout {SERVICE} {FAILOVER_TIMEOUT_MS}\n"
    )
    servers.launch(port, str(settings), "--sentinel")
    return port


def _is_ready(watcher: Any) -> bool:
    state = watcher.sentinel_master(SERVICE)
    return bool(state["num-slaves"] == 2 and state["num-other-sentinels"] == SENTINELS - 1)
