"""Tests that the Redis server's error handling does not hide a failed assertion of the core."""

import asyncio

import pytest

from dynamo_ray.process import runtime
from dynamo_ray.server.fail_stop import enable_fail_stop
from tests.add_ons.redis.harness import serving
from tests.server.test_fail_stop import break_invariant
from tests.support.loopback import run_for_real, until

pytestmark = pytest.mark.extended


def fail_outside_the_core(*_):
    raise AssertionError


@pytest.mark.parametrize("bug", [break_invariant, fail_outside_the_core])
@pytest.mark.parametrize(
    "place, command",
    [
        ("dispatch.Dispatcher.execute", b"PING"),
        ("store.Store._page", b"DBSIZE"),
        ("logic.jobs.run_steps", b"GET k"),
        ("pipeline.join_all", b"GET k"),
        ("pipeline.Pipeline._on_replies", b"GET k"),
    ],
)
def test_assertion_during_a_redis_command_ends_the_process_only_if_raised_in_the_core_package(
    tmp_path, monkeypatch, caplog, place, command, bug
):
    async def scenario():
        async with serving(tmp_path) as cluster:
            client = await cluster.redis()
            enable_fail_stop(asyncio.get_running_loop())
            with monkeypatch.context() as patch:
                patch.setattr(runtime, "end_process", exits.append)
                patch.setattr(f"dynamo_ray.add_ons.redis.{place}", bug)
                client.writer.write(command + b"\n")
                await until(lambda: "unexpected error" in caplog.text)

    exits = []
    run_for_real(scenario())
    assert bool(exits) == (bug is break_invariant)
