"""Tests in virtual time that connecting, closing and updating finish in time.

The extended tests of test_call_deadlines.py also cover threads that use a socket themselves.
"""

from asyncio import create_task, gather, get_running_loop, sleep, to_thread
from contextlib import suppress
from functools import partial
from itertools import count

import pytest

import dynamo_ray
from dynamo_ray import ClosedError, DynamoError, OperationTimeoutError
from dynamo_ray.process import runtime
from tests.client.callers import end_of
from tests.client.test_call_deadlines import CALLS, LATE_S, TIMEOUT_S, bring_into, together
from tests.support.loopback import Loopback
from tests.support.virtual_time import run_with_blocking_clients

in_each_state = pytest.mark.parametrize("state", ["answers", "hangs", "is gone"])


def connect(cluster):
    """Return a function that connects to the addresses that the cluster has now."""
    address = [f"{host}:{port}" for host, port in cluster.addresses]
    return partial(dynamo_ray.connect, address=address, token=cluster.token, timeout_s=TIMEOUT_S)


def in_thread(call, *args, **options):
    return create_task(to_thread(end_of, partial(call, *args, **options)))


@pytest.fixture
def with_client(tmp_path):
    """Return a decorator that runs a scenario at once, with a cluster and a blocking client."""

    async def main(scenario):
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await to_thread(connect(cluster))
            await to_thread(client.get, "key")
            get_running_loop().callback_s = 1e-5  # `staleness` polls the clock without a timer
            await scenario(cluster, client)
            await to_thread(client.close, 0)

    return lambda scenario: run_with_blocking_clients(partial(main, scenario))


@pytest.mark.parametrize("is_exact", [False, True])
def test_an_update_ends_in_time_if_nodes_hang_after_its_read(with_client, is_exact):
    @with_client
    async def _(cluster, client):
        def hang(value):
            for name in cluster.nodes:
                cluster.hang(name)
            return b""

        end = await in_thread((client.exact if is_exact else client).update, "key", hang)
        assert isinstance(end.error, OperationTimeoutError) and TIMEOUT_S / 2 < end.took_s < LATE_S


@in_each_state
def test_connecting_and_closing_end_in_time(with_client, state):
    @with_client
    async def _(cluster, client):
        again = connect(cluster)
        await bring_into(state, cluster)
        for end in (await in_thread(lambda: again().close()), await in_thread(client.close)):
            assert isinstance(end.error, DynamoError | None) and end.took_s < LATE_S


@in_each_state
def test_calls_after_close_are_refused_at_once(with_client, state):
    @with_client
    async def _(cluster, client):
        awaited = await dynamo_ray.connect_async(**connect(cluster).keywords)
        await bring_into(state, cluster)
        await gather(awaited.close(0), to_thread(client.close, 0))
        ends = await gather(*(in_thread(call, client) for call in CALLS.values()))
        for end in ends + await together(CALLS, awaited):
            assert isinstance(end.error, ClosedError) and end.took_s < TIMEOUT_S


@pytest.mark.extended
@in_each_state
def test_calls_in_progress_end_soon_after_close(with_client, state):
    @with_client
    async def _(cluster, client):
        await bring_into(state, cluster)
        calls = {name: in_thread(call, client) for name, call in CALLS.items()}
        await sleep(0.02)
        await to_thread(client.close, 0.1)
        for name, call in calls.items():
            end = await call
            assert isinstance(end.error, DynamoError | None) and end.took_s < LATE_S, name


def test_threads_that_write_or_wait_do_not_delay_close(with_client):
    @with_client
    async def _(cluster, client):
        def write(thread):
            for number in count():
                client.put(f"{thread}:{number}", b"x")

        calls = [in_thread(write, thread) for thread in range(8)]
        calls.append(in_thread(client.exact.wait, "key", after=0, timeout_s=600))
        await sleep(0.1)
        began = runtime.monotonic()
        await to_thread(client.close, 120)
        assert all(isinstance(end.error, ClosedError) for end in await gather(*calls))
        assert runtime.monotonic() - began < 1


def test_measuring_staleness_ends_with_its_client(with_client):
    @with_client
    async def _(cluster, client):
        awaited = await dynamo_ray.connect_async(**connect(cluster).keywords)
        began, measuring = runtime.monotonic(), create_task(awaited.staleness(1))
        await sleep(0.01)
        await awaited.close(0)
        with suppress(ClosedError):
            await measuring
        with pytest.raises(ClosedError):
            await awaited.staleness(1)
        assert runtime.monotonic() - began < 0.5
