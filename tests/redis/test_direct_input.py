"""Tests of Redis connections whose sockets the event loop's C code reads."""

from __future__ import annotations

import asyncio

import pytest

from dynamo_ray.native import has_poller
from dynamo_ray.redis.pipeline import Pipeline
from tests.redis.harness import serving
from tests.support.loopback import run_for_real, until

pytestmark = pytest.mark.skipif(not has_poller(), reason="needs the C event loop")


def test_internal_error_closes_only_its_connection_and_is_counted(tmp_path, monkeypatch):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, other = await cluster.redis(), await cluster.redis()
            asyncio.get_running_loop().set_exception_handler(lambda *_: None)
            with monkeypatch.context() as patch, pytest.raises((EOFError, ConnectionError)):
                patch.setattr(Pipeline, "begin_quick_write", lambda *_: 1 / 0)
                await redis("SET a 1")
            assert cluster.server().disconnects == {"internal_error": 1}
            assert await other("INCR a") == 1

    run_for_real(scenario())


def test_file_descriptor_of_a_closed_connection_is_no_longer_read(tmp_path):
    async def scenario():
        async with serving(tmp_path) as cluster:
            redis, watched = await cluster.redis(), asyncio.get_running_loop()._connections
            (connection,) = cluster.server().connections
            inline = watched[connection._transport.get_extra_info("socket").fileno()]
            redis.writer.close()
            await until(lambda: not cluster.server().connections)
            assert inline not in watched.values()

    run_for_real(scenario())
