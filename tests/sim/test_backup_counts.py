"""A simulation in which a backup meets the hidden duplicate of a deleted value."""

import asyncio
from functools import reduce
from random import Random

import pytest

from dynamo_ray.core.scan.partition_scan import Rows
from dynamo_ray.core.versions.merge import merge
from dynamo_ray.storage.archive import BackupCounts, BackupWriter, Origin
from dynamo_ray.storage.locations import LocalFolder
from tests.sim.test_hedging import Caller, started

pytestmark = pytest.mark.extended

ORIGIN = Origin("carts", "00" * 16, 3, 2, 2, 1, 0, "1", ["n1"], [])


def state_after_a_hedged_put_and_a_delete(run, caller, key, rng):
    async def put_and_delete():
        await caller.worker.client.put(key, b"deleted value")
        await caller.worker.client.delete(key)
        await asyncio.sleep(0.4)

    owners = [run.cluster.node(owner).name for owner in run.cluster.owners(key)]
    until = {name: run.world.now + rng.choice((0, 0.012, 0.02, 0.05, 0.3)) for name in owners}
    run.cluster.network.extra_delay_s = lambda source, target, size: max(
        0, until.get(source, 0) - run.world.now
    )
    run.world.call(caller.worker.process, put_and_delete(), 60)
    tables = [table for node in run.cluster.nodes for table in node.server.node.replica.maps]
    return reduce(merge, [table[key] for table in tables if key in table])


def test_backup_counts_a_deleted_key_as_one_tombstone_although_its_put_was_minted_twice(tmp_path):
    keys, states = [b"k%02d" % number for number in range(40)], []
    with started() as run:
        caller, rng = Caller(run), Random(1)
        for key in keys:
            caller.time(Caller.overwrite, 1.5, 0.5)
            states.append(state_after_a_hedged_put_and_a_delete(run, caller, key, rng))
    assert any(b"deleted value" in state for state in states)
    writer = BackupWriter(LocalFolder(tmp_path), "backup")
    writer.write(0, [Rows(keys, states)])
    assert writer.finish(ORIGIN).counts == BackupCounts(keys=40, values=0, tombstones=40)
