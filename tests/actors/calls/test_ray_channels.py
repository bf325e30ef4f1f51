"""Tests of how a client with `transport="ray"` follows a coordinator's clock, and names itself."""

import asyncio
from concurrent.futures import Future
from types import SimpleNamespace

import msgpack
import pytest

from dynamo_ray.actors.calls import ray_channels
from dynamo_ray.actors.calls.ray_channels import RayChannel
from dynamo_ray.actors.hosting.server_thread import _Caller
from dynamo_ray.core.coordination.activity import ClientName
from dynamo_ray.core.messages.encoding import to_fields
from dynamo_ray.core.messages.kinds import NAME
from dynamo_ray.core.messages.messages import ClientGet
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.messages.watches import ClientPoll
from dynamo_ray.wire.keys import PEER
from dynamo_ray.wire.options import ignore
from tests.support.loopback import Loopback, run
from tests.support.sealing import KEY

DAY_S = 86_400


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(ray_channels, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


def method(result):
    def future():
        done = Future()
        done.set_result(result())
        return done

    return SimpleNamespace(remote=lambda *_: SimpleNamespace(future=future))


def test_estimate_is_not_ahead_of_a_slower_clock_after_a_day_and_a_call_renews_it(clock):
    def remote_ms():
        return 1000 + int(clock.now * 1000 * (1 - 50e-6))

    async def scenario():
        handle = SimpleNamespace(
            reading=method(remote_ms), handle=method(lambda: KEY.seal(b"\x92\x01\x02"))
        )
        channel = RayChannel(handle, lambda: handle, key=KEY)
        channel.take_reading(remote_ms())
        clock.now = DAY_S
        assert channel._earliest_remote_ms() <= remote_ms() < channel.remote_expiry(0)
        channel.call(0, (), ignore, ignore)
        await asyncio.sleep(0.01)
        assert channel._earliest_remote_ms() == remote_ms()

    run(scenario())


def test_activity_tells_clients_apart_by_their_names(tmp_path, clock):
    async def scenario():
        async with Loopback(tmp_path, 3, 1) as cluster:

            def remote(request, *release):
                (call, kind, *fields), reply = msgpack.unpackb(KEY.open(request)), Future()
                sealed = Future()
                reply.add_done_callback(lambda _: sealed.set_result(KEY.seal(reply.result())))
                cluster.coordinators["c1"].handle(_Caller(PEER, reply), call, kind, fields)
                return SimpleNamespace(future=lambda: sealed)

            handle = SimpleNamespace(handle=SimpleNamespace(remote=remote))
            sampling = asyncio.create_task((await cluster.connect()).activity(1.0))
            await asyncio.sleep(0.1)
            names = ClientName("web", 7), ClientName("etl", 8)
            for name, keys in zip(names, ([b"a", b"b"], [b"c"]), strict=True):
                get = 1 << 50, *to_fields(ClientGet(keys, RequestOptions(2, False)))
                channel = RayChannel(handle, lambda: handle, lambda name=name: name, KEY)
                channel.call(ClientGet.KIND, get, ignore, ignore)
            found = [(one.client, one.reads_per_s) for one in (await sampling).clients]
            assert found == [(names[0], 2), (names[1], 1)]

    run(scenario())


def test_poll_of_a_named_client_does_not_hold_a_thread_of_the_actor(tmp_path, monkeypatch):
    async def scenario():
        async with Loopback(tmp_path, 3, 1) as cluster:
            server, holds = cluster.coordinators["c1"], []
            monkeypatch.setattr(server.watches, "ask", lambda *_, may_hold: holds.append(may_hold))
            poll = 1 << 50, *to_fields(ClientPoll(bytes(16), 1, True, [b"k"], [1]))
            for kind, fields in (NAME, ClientName("web", 7)), (ClientPoll.KIND, poll):
                server.handle(_Caller(PEER, Future()), 1 << 50, kind, list(fields))
            assert holds == [False]

    run(scenario())
