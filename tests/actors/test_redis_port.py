"""Tests that the Redis port of a real cluster follows its setting through kills and restarts."""

import os
import signal
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice

import pytest
import redis

import dynamo_ray
from dynamo_ray.actors.ray_cluster import log_filter

pytestmark = [pytest.mark.slow, pytest.mark.ray]


def until(look):
    deadline = time.monotonic() + 90
    while not (found := look()):
        assert time.monotonic() < deadline
        time.sleep(0.1)
    return found


def coordinators(cluster) -> list[dict]:
    try:
        return [one for one in cluster.status().coordinators if one["state"] == "up"]
    except dynamo_ray.DynamoError:
        return []


def listeners(cluster) -> list[int]:
    return [one["pid"] for one in coordinators(cluster) if one.get("redis", {}).get("listening")]


def kill(pids) -> None:
    log_filter.expect_members(pids)
    for pid in pids:
        os.kill(pid, signal.SIGKILL)


def read(url: str) -> bytes:
    with redis.Redis.from_url(url, socket_timeout=30) as client:
        return client.get("k")


def is_closed(port: int) -> bool:
    with socket.socket() as one:
        return one.connect_ex(("127.0.0.1", port)) != 0


def free_ports() -> Iterator[int]:
    """Yield free ports below the range from which Ray's processes get theirs."""
    for port in range(24_000, 25_000):
        with suppress(OSError):
            socket.create_server(("127.0.0.1", port)).close()
            yield port


def test_redis_port_setting_survives_kills_and_restarts(ray_here, tmp_path) -> None:
    port, other = islice(free_ports(), 2)
    options = {"nodes": 1, "partitions": 8, "data_dir": tmp_path / "data"}
    with dynamo_ray.start("cache", redis_port=port, **options) as cluster:
        url = cluster.redis_url()
        with redis.Redis.from_url(url) as client, cluster.connect() as native:
            assert client.set("k", "v") and native.exact.get("k").value == b"v"

        [holder] = listeners(cluster)
        kill([holder])
        until(lambda: {*listeners(cluster)} - {holder} and len(coordinators(cluster)) == 2)
        assert read(url) == b"v"

        # Ray restarts these coordinators with the arguments of a start that had the port on.
        assert cluster.set_redis_port("off") == dynamo_ray.RedisStatus() and is_closed(port)
        kill(pids := [one["pid"] for one in coordinators(cluster)])
        until(lambda: len({one["pid"] for one in coordinators(cluster)} - {*pids}) == 2)
        time.sleep(1)
        assert is_closed(port) and cluster.status().redis.port is None

        dynamo_ray.start("cache", redis_port=other, exist_ok=True, **options)
        url = dynamo_ray.redis_url("cache")
        assert read(url) == b"v" and url.endswith(f":{other}")
    assert is_closed(other)
    with dynamo_ray.start("cache", coordinators=1, **options):
        assert read(url) == b"v" and is_closed(port)
