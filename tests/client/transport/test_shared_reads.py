"""Tests of a key that many callers of a client read at once, judged by sim/black_box/."""

import asyncio

import pytest

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.native import module
from dynamo_ray.process import runtime
from dynamo_ray.sim.black_box.limits import Limits
from dynamo_ray.sim.black_box.promises import judge
from dynamo_ray.sim.workloads.recorded_calls import RecordedCalls
from tests.client.transport.test_locality import cluster_of, make_busy

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(module() is None, reason="the model needs the fast path"),
]
CALLERS, READS = 24, 30


def read_while_another_writes(pause_s):
    """Return the promises that were broken, and the coordinators' requests for each get."""
    with cluster_of(6, own_hosts=True, between_zones_s=0.001) as cluster:
        model, key = cluster.model, b"bestsellers"
        cluster.connect(cluster.machines[1:2])
        make_busy(cluster)
        recorded = RecordedCalls(lambda: round(model.now * 1e6))

        async def read(client):
            for _ in range(READS):
                await recorded.read(client, "reader", [key], strict=True)
                if pause_s:
                    await asyncio.sleep(pause_s * runtime.rng().random())

        async def write(client):
            for _ in range(READS):
                await recorded.write(client, "writer", [key], strict=True)

        def requests():
            model.wait(0.2)  # inline serving reports its requests when it ends
            return sum(server.requests for server in cluster.coordinators.values())

        (reading, reader), (writing, writer) = cluster.clients.items()
        before, one_way_s = requests(), model.network.one_way_s
        # Replies to the reader are slow, so that a write can end while an older read is under way.
        model.network.one_way_s = lambda *ends: one_way_s(*ends) + 0.002 * (ends[1] == reading.host)
        model.gather([(writing, write(writer)), *((reading, read(reader)) for _ in range(CALLERS))])
        broken = {rule for rule, found in judge(recorded.calls, Limits()).items() if found}
        return broken, (requests() - before) / (CALLERS * READS)


@pytest.mark.parametrize("pause_s, most", [(0, 0.3), (0.003, 0.7)])
def test_callers_share_reads_and_see_every_write_that_ended_before_they_began(pause_s, most):
    broken, requests_per_get = read_while_another_writes(pause_s)
    assert not broken and requests_per_get < most


def test_checker_notices_callers_that_join_a_read_in_flight(monkeypatch):
    get, reads = AsyncClient.get, {}

    async def join(client, key):
        if (at := (client._shared, key)) not in reads or reads[at].done():
            reads[at] = asyncio.ensure_future(get(client, key))
        return await reads[at]

    monkeypatch.setattr(AsyncClient, "get", join)
    assert "values_kept" in read_while_another_writes(0.003)[0]
