"""Processes compete for one `exact.lock` under splits, pauses, crashes and wrong clocks."""

import asyncio
from collections import Counter

import pytest

from dynamo_ray import DynamoError, LockLostError
from dynamo_ray.process import runtime
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.virtual.world import World
from dynamo_ray.sim.workloads.clients import Worker

TTL_S = 1.0


class Contest:
    def __init__(self, cluster):
        self.cluster, self.world, self.rng = cluster, cluster.world, cluster.world.stream("contest")
        self.workers = [Worker(cluster, f"w{number}") for number in range(3)]
        self.rates = {one.process: self.rng.choice([0.99, 1.01]) for one in self.workers}
        self.inside, self.attempts, self.tokens, self.outcomes = {}, {}, [], Counter()

    def uptime_s(self):
        return runtime.monotonic() * self.rates[self.world.current]

    async def compete(self, worker):
        while True:
            self.attempts[worker] = task = asyncio.create_task(self.attempt(worker))
            await asyncio.wait([task])
            self.outcomes["cancelled" if task.cancelled() else task.result()] += 1
            await asyncio.sleep(self.rng.uniform(0, 0.2))

    async def attempt(self, worker):
        wait_s = self.rng.choice([0, 0.5, None])
        try:
            async with worker.client.exact.lock("k", ttl_s=TTL_S, wait_s=wait_s) as lock:
                self.inside[worker] = lock
                if lock.is_held:
                    self.tokens.append(lock.version)
                    assert self.holders() == [worker]
                await lock.wait_lost(self.rng.choice([0.01, 0.3, 1.5]))
        except LockLostError as error:
            # Nobody breaks the lock, so any other reason means that a rival has changed the key.
            return "lost" if "could not be renewed" in error.reason else repr(error)
        except DynamoError as error:
            return "refused" if error.retryable else repr(error)
        return "done"

    def holders(self):
        """Return the workers, paused or not, whose own clocks say that their leases last."""
        current, found = self.world.current, []
        for worker, lock in self.inside.items():
            self.world.enter(worker.process)
            found += [worker] * (lock.left_s > 0)
        self.world.enter(current)
        return found

    def disturb(self):
        rng, network, members = self.rng, self.cluster.network, self.cluster.members
        worker, member = rng.choice(self.holders() or self.workers), rng.choice([*members.values()])
        hosts, links = [*members, *(one.name for one in self.workers)], []
        match rng.choice(["split", "replies", "pause", "hang", "crash", "reset", "cancel"]):
            case "split":
                side = rng.sample(hosts, len(hosts) // 2)
                links = [(a, b) for a in hosts for b in hosts if (a in side) != (b in side)]
            case "replies":
                links = [(name, worker.name) for name in members]
            case "pause":
                worker.process.pause()
            case "hang":
                member.process.pause()
            case "crash":
                member.stop()
            case "reset":
                network.reset(worker.name)
            case "cancel":
                self.attempts[rng.choice(self.workers)].cancel()
        for link in links:
            network.cut(*link)
        rng.choice([worker, member]).process.wall_offset_s += rng.uniform(-2, 2)
        self.world.run(rng.uniform(0, 2 * TTL_S))
        if links and rng.random() < 0.5:
            network.reset(worker.name)  # the replies are lost, not only late
        self.cluster.undo_faults()
        worker.process.resume()
        self.world.run(rng.uniform(0, TTL_S))


def outcomes_of(seed):
    cluster = SimCluster(World(seed), Plan(partitions=1, skew_ms=5000, exact_clients=1))
    with cluster.running(), pytest.MonkeyPatch.context() as patch:
        cluster.start()
        contest = Contest(cluster)
        patch.setattr(runtime, "uptime_s", contest.uptime_s)
        for worker in contest.workers:
            worker.start(contest.compete(worker))
        cluster.world.run(1)
        for _ in range(12):
            contest.disturb()
        done = contest.outcomes["done"]
        has_recovered = cluster.run(20, lambda: contest.outcomes["done"] > done + 2)
        assert [worker.error() for worker in contest.workers] == [None] * 3, seed
        assert has_recovered and not cluster.world.problems, seed
        assert contest.tokens == sorted(set(contest.tokens)), seed
        return contest.outcomes


@pytest.mark.extended
@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 30), marks=pytest.mark.slow)])
def test_lock_holders_exclude_each_other_and_fencing_tokens_increase(seeds):
    outcomes = sum(map(outcomes_of, seeds), Counter())
    assert set(outcomes) == {"done", "lost", "refused", "cancelled"}
