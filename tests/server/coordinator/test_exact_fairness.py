"""Tests that a busy client of exact keys does not crowd out other clients."""

import asyncio
from pathlib import Path

import pytest

from dynamo_ray.core.messages.exact import ClientExact, ExactDone, Kind
from dynamo_ray.core.settings import Limits, Settings
from tests.client.exact.exact_owner import install
from tests.client.transport.test_failover import send
from tests.support.loopback import Loopback, run, until

MANY = 250


@pytest.mark.extended
def test_client_with_many_linearizable_requests_does_not_get_other_clients_refused(
    tmp_path: Path,
) -> None:

    async def main() -> None:
        settings = Settings(partitions=1, limits=Limits(in_flight=40))
        async with Loopback(tmp_path, nodes=3, coordinators=1, settings=settings) as cluster:
            registers = install(cluster)
            registers.delay_s = 0.3
            (server,) = cluster.coordinators.values()
            busy = (await cluster.connect())._shared.traffic
            other = await cluster.connect(timeout_s=10)
            answers: list[object] = []
            keys = [b"%d" % i for i in range(MANY)]
            nothing, zeros = [None] * MANY, [0] * MANY
            message = ClientExact(
                keys, [int(Kind.GET)] * MANY, nothing, nothing, zeros, [b""] * MANY
            )
            for _ in range(100):
                send(busy, message, 10, answers.append, lambda _: True)
            await until(lambda: server.exact_requests.in_flight >= 40)
            assert (await asyncio.wait_for(other.exact.put("key", b"v"), 5)).version == 1
            ends = {tuple(row[:2]): row[2] for row in server.metrics()["dynamo_operations_total"]}
            assert (ends["exact_put", "ok"], ends["exact_put", "refused"]) == (1, 0)
            await until(lambda: len(answers) == 100)
            assert sum(isinstance(one, ExactDone) for one in answers) >= 40

    run(main())
