"""Tests of how a client with `transport="ray"` follows a coordinator's clock."""

import asyncio
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from dynamo_ray.actors import ray_channels
from dynamo_ray.actors.ray_channels import RayChannel
from dynamo_ray.wire.options import ignore
from tests.support.loopback import run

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
        handle = SimpleNamespace(reading=method(remote_ms), handle=method(lambda: b"\x92\x01\x02"))
        channel = RayChannel(handle, lambda: handle)
        channel.take_reading(remote_ms())
        clock.now = DAY_S
        assert channel.earliest_remote_ms() <= remote_ms() < channel.remote_expiry(0)
        channel.call(0, (), ignore, ignore)
        await asyncio.sleep(0.01)
        assert channel.earliest_remote_ms() == remote_ms()

    run(scenario())
