"""Measures in the simulator how a key's state grows when its first owner restarts."""

from dynamo_ray.core.settings import Times
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.run import Run
from dynamo_ray.sim.virtual.network import LinkQuality
from dynamo_ray.sim.workloads.clients import Worker

KEY = b"cart"
PLAN = Plan(
    partitions=1,
    clients=0,
    timeout_ms=int(1000 * Times().timeout_s),
    timeout_max_s=Times().timeout_max_s,
    native=True,
    # Slow heartbeats make hours cheap, and change no retention time.
    heartbeat_s=2.0,
    suspect_s=6.0,
    tick_s=1.0,
    link_quality=LinkQuality(delay_us=100, tail_us=50),
    durability="written",
)


def sizes(restarts: int, rest_s: float) -> list[int]:
    """Return a key's bytes after each put. Between two puts are a rest and a restart."""
    with Run(1, PLAN, ()) as run:
        run.begin()
        world, worker, found = run.world, Worker(run.cluster, "client"), list[int]()
        world.run(1)
        world.call(worker.process, worker.connect())
        owner = run.cluster.node(run.cluster.owners(KEY)[0])

        async def rewrite() -> None:
            assert worker.client is not None
            await worker.client.put(KEY, b"", (await worker.client.get(KEY)).context, w=3)

        for number in range(restarts + 1):
            if number:
                world.run(rest_s)
                owner.restart(0.1)
                world.run(10)
            world.call(worker.process, rewrite())
            found.append(len(owner.replica.maps[0][KEY]))
        assert not world.problems, world.problems
    return found
