"""Tests that a client behind a load balancer outlasts its coordinator."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from dynamo_ray import UnavailableError
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.messages.kinds import STATUS
from dynamo_ray.core.settings import Settings
from dynamo_ray.process import runtime
from dynamo_ray.wire.keys import client_credentials
from tests.support.loopback import Loopback, run

BALANCER = "balancer", 7400


@asynccontextmanager
async def behind_balancer(folder, timeout_s=10):
    """Yield a cluster, its client, and a list whose first coordinator gets new connections."""
    async with Loopback(folder, 3, 2, settings=Settings(partitions=8)) as cluster:
        targets, connect = list(cluster.addresses), runtime.connect
        backends = list(targets)

        async def from_outside(*address):
            if address in targets:  # only clients dial a coordinator
                raise ConnectionRefusedError
            return await connect(*(backends[0] if address == BALANCER else address))

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(runtime, "connect", from_outside)
            session = Session([BALANCER], client_credentials(cluster.token))
            await session.open(10)
            async with AsyncClient(session).with_options(timeout_s=timeout_s) as client:
                await client.put("cart", b"tea")
                yield cluster, client, backends


async def listed(client):
    return [key async for key in client.keys("cart")]


CALLS = {
    "get": lambda client: client.get("cart"),
    "put": lambda client: client.put("cart", b"milk"),
    "get_many": lambda client: client.get_many(["cart", "other"]),
    "exact": lambda client: client.exact.add("visits"),
    "shared set": lambda client: client.shared_set("tags").add("new"),
    "first_seen": lambda client: client.exact.first_seen(["order"]),
    "keys": listed,
    "usage": lambda client: client.usage(),
    "status": lambda client: client._ask(STATUS, ()),
}


@pytest.mark.parametrize("end", ["end_coordinator", "kill_coordinator"])
def test_no_call_fails_while_the_balancer_still_picks_the_old_coordinator(tmp_path, end):
    async def scenario():
        async with behind_balancer(tmp_path) as (cluster, client, backends):

            async def restart():
                await runtime.sleep(0.2)
                await getattr(cluster, end)("c1")
                await runtime.sleep(2)  # until the balancer's next health check
                del backends[0]

            async def repeat(call):
                count = 0
                while not restarting.done():
                    await call(client)
                    count += 1
                    await runtime.sleep(0.05)
                return count

            restarting = asyncio.create_task(restart())
            counts = await asyncio.gather(*map(repeat, CALLS.values()))
            assert int((await client.exact.get("visits")).value) == counts[[*CALLS].index("exact")]

    run(scenario())


def test_client_does_not_wait_for_a_coordinator_that_is_slow_to_leave(tmp_path):
    async def scenario():
        async with behind_balancer(tmp_path, timeout_s=1) as (cluster, client, backends):
            await cluster.coordinators["c1"].leave(5)  # its connections stay open
            del backends[0]
            assert (await client.get("cart")).value == b"tea"

    run(scenario())


def test_calls_fail_by_their_time_out_and_later_at_once_if_no_coordinator_returns(tmp_path):
    async def scenario():
        async with behind_balancer(tmp_path, timeout_s=3) as (cluster, client, _):
            await cluster.kill_coordinator("c1")
            for most_s in (3, 1):
                began = runtime.monotonic()
                with pytest.raises(UnavailableError):
                    await client.get("cart")
                assert runtime.monotonic() - began <= most_s
                await runtime.sleep(15)

    run(scenario())


def test_usage_without_a_coordinator_is_unavailable(tmp_path):
    async def scenario():
        async with behind_balancer(tmp_path) as (cluster, client, _):
            await cluster.kill_coordinator("c1")
            with pytest.raises(UnavailableError):
                await client.usage()

    run(scenario())


def test_usage_waits_beyond_a_round_for_the_next_coordinator(tmp_path):
    async def scenario():
        async with behind_balancer(tmp_path) as (cluster, client, backends):
            await cluster.kill_coordinator("c1")
            counting = asyncio.create_task(client.usage(timeout_s=10))
            await runtime.sleep(6)
            del backends[0]
            assert (await counting).keys == 1

    run(scenario())
