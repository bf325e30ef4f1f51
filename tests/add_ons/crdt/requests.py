"""Runs shared values on a cluster in virtual time, and records or delays their requests."""

import asyncio
from functools import wraps
from inspect import Parameter, Signature, signature

from dynamo_ray.add_ons.crdt.logic import policy
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.core.settings import settings_from
from tests.support.loopback import Loopback, run


def on_cluster(**limits):
    """Return a decorator that runs an async test with a client of a new three-node cluster."""

    def decorate(test):
        async def scenario(folder, **fixtures):
            async with Loopback(folder, 3, 1, settings_from({"limits": limits})) as cluster:
                await test(cluster, await cluster.connect(), **fixtures)

        @wraps(test, assigned=("__name__", "__doc__"))
        def wrapper(tmp_path, **fixtures):
            run(scenario(tmp_path, **fixtures))

        _, _, *others = signature(test).parameters.values()
        folder = Parameter("tmp_path", Parameter.POSITIONAL_OR_KEYWORD)
        wrapper.__signature__ = Signature([folder, *others])
        del wrapper.__wrapped__
        return wrapper

    return decorate


def recording(client):
    """Return a copy of `client`, and the list to which it appends the kind of each request."""
    kinds = []
    return client.with_options(trace=lambda trace: kinds.append(trace.operation)), kinds


def slow_compactions(monkeypatch, seconds):
    """Delay the put of each compaction. Return how many were under way as each one began."""
    _write_back, running, counts = AsyncClient._write_back, [], []

    async def delayed(*arguments):
        running.append(None)
        counts.append(len(running))
        try:
            await asyncio.sleep(seconds)
            return await _write_back(*arguments)
        finally:
            running.pop()

    monkeypatch.setattr(AsyncClient, "_write_back", delayed)
    return counts


async def twenty_writers(cluster, change, each):
    """Make `20 * each` changes through clients that share no lock, as if in separate processes."""

    async def write(at):
        client = await cluster.connect()
        for number in range(at * each, (at + 1) * each):
            await change(client, number)

    await asyncio.gather(*map(write, range(20)))


LARGE = "x" * 2 * policy.SMALL_BYTES
