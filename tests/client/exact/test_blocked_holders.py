"""Tests the manual's rule for a lock's `ttl_s`, with a holder that is blocked in virtual time."""

import asyncio
from types import SimpleNamespace

import pytest

from dynamo_ray import Lock, LockLostError
from dynamo_ray.client.exact import locks
from dynamo_ray.core.settings import Settings
from dynamo_ray.sim.virtual.network import Network
from dynamo_ray.sim.virtual.patching import simulated
from dynamo_ray.sim.virtual.world import World
from tests.client.exact.test_locks import Faulty, lose_reply
from tests.support.loopback import HOST, Loopback


class Holder:
    """A program with a lock. Its event loop runs only while it sleeps, as if it held the GIL."""

    def __init__(self, world, cluster, process):
        self.world, self._process = world, process
        self._exact = world.call(process, cluster.connect()).exact

    def enter(self, ttl_s, **faults):
        lock = Lock(None, "k", ttl_s, None)
        lock._use()
        self.keys = Faulty(self._exact, **faults)
        self.world.call(self._process, lock._driver.acquire(self.keys))
        return lock

    def sleep(self, seconds):
        self.world.run(seconds)

    def block(self, seconds):
        self._process.pause()
        self.world.run(seconds)
        self._process.resume()


@pytest.fixture
def holder(tmp_path, monkeypatch):
    world = World(1)
    with simulated(world, None):
        network = Network(world)
        servers, program = (network.join(world.process(name, HOST)) for name in "ab")
        settings = Settings(n=1, r=1, w=1, partitions=2)
        cluster = Loopback(tmp_path, nodes=1, coordinators=1, settings=settings)
        world.call(servers, cluster.__aenter__())
        holder = Holder(world, cluster, program)
        monkeypatch.setattr(locks, "time", SimpleNamespace(sleep=holder.sleep))
        world.enter(program)
        yield holder
        world.close()


def until_just_before_a_renewal(holder, lock, ttl_s):
    holder.sleep(lock.left_s - ttl_s * 2 / 3 - 0.001)


@pytest.mark.parametrize("between", ["check", "sleep"])
@pytest.mark.parametrize("block_s", [1, pytest.param(14.5, marks=pytest.mark.extended)])
def test_lock_outlasts_blocks_at_the_edge_of_the_rule(holder, block_s, between):
    lock = holder.enter(ttl_s := 2 * block_s + 1)
    for _ in range(2):
        until_just_before_a_renewal(holder, lock, ttl_s)
        for _ in range(3):
            holder.block(block_s)
            lock.check() if between == "check" else holder.sleep(0.1)
    assert lock.is_held


def test_holder_is_told_of_a_block_just_beyond_half_of_the_lifetime(holder):
    lock = holder.enter(3)
    until_just_before_a_renewal(holder, lock, 3)
    holder.block(1.51)
    with pytest.raises(LockLostError, match="paused or blocked"):
        lock.check()


@pytest.mark.extended
@pytest.mark.parametrize("faults", [[], [lose_reply]], ids=["answered", "timed out"])
def test_lock_outlasts_a_block_that_begins_during_a_renewal(holder, faults):
    lock = holder.enter(30, renew=[*faults])
    holder.world.run(30, lambda: holder.keys.counts["renew"])
    for _ in range(2):
        holder.block(14.5)
        lock.check()


@pytest.mark.parametrize(("work_s", "most_s"), [(0.001, 0), (0.1, 0.01), (7, 0.5)])
def test_checks_wait_only_briefly_for_a_renewal_that_hangs(holder, work_s, most_s):
    lock = holder.enter(30, renew=[lambda send: asyncio.sleep(99)])

    def waited_s(after_s):
        holder.sleep(after_s)
        began = holder.world.now
        lock.check()
        return holder.world.now - began

    assert waited_s(9) == 0
    waited_s(2)
    assert waited_s(work_s) == pytest.approx(most_s, rel=0.15)
