"""A simulated cache of exact keys, which expire while a node is down."""

from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.workloads.clients import Worker

RETENTION_S = 2
CACHE = Plan(nodes=3, partitions=2, clients=0, real_storage=True, tombstone_ms=1000 * RETENTION_S)


def play(run, scenario):
    """Run `scenario(exact)` in a new client, and return its result."""
    worker, results = Worker(run.cluster, f"client at {run.world.now}"), []

    async def work():
        results.append(await scenario(worker.client.exact))

    worker.start(work())
    assert run.cluster.run(120, lambda: not worker.is_busy) and worker.error() is None
    return results[0]
