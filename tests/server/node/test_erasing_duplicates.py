"""Searches the nodes' files for the value of a put that was minted twice and then replaced."""

import asyncio
from dataclasses import replace

import pytest

from dynamo_ray.core.messages.messages import Merge, Mint
from dynamo_ray.core.node import repair_requests
from dynamo_ray.core.settings import Settings, Times
from dynamo_ray.core.tombstones.backed_up import BackedUp
from dynamo_ray.core.versions.merge import merge_all
from dynamo_ray.process import runtime
from tests.core.histories import read_of
from tests.server.node.erasing import files_with, pass_hours, snapshot_all
from tests.support.loopback import Loopback, run

pytestmark = pytest.mark.extended

KEY, SECRET = b"user:7", b"ada@example.org lives at 12 Elm Street"
SETTINGS = Settings(partitions=1, times=Times(snapshot_s=1e9))


def mint(cluster, name, value, ttl_ms=0):
    """Apply a resent put that replaces all at one node, and return that node's state."""
    server, put_id = cluster.nodes[name], (value or b"").ljust(16)[:16]
    context = read_of(server.node.replica.maps[0].get(KEY))
    message = Mint([KEY], [0], [value], [context], [2 * put_id], [ttl_ms], again=True)
    server.perform(server.node.replica.on_mint(None, message, runtime.wall_ms())[:1])
    return server.node.replica.maps[0][KEY]


def store(cluster, state, names):
    for server in map(cluster.nodes.get, names):
        server.perform(server.node.replica.on_merge(None, Merge([KEY], [0], [state]))[:-1])


async def hide(cluster, later, ttl_ms=0):
    """Mint one put of SECRET at two nodes, and overwrite only one of its versions with `later`."""
    mint(cluster, "n1", SECRET, ttl_ms)
    state = merge_all([mint(cluster, "n1", later), mint(cluster, "n2", SECRET, ttl_ms)])
    store(cluster, state, cluster.nodes)
    await asyncio.sleep(1)
    assert {one[:2] for one in files_with(cluster.folder, SECRET)} == set(cluster.nodes)


@pytest.fixture(autouse=True)
def backed_up(monkeypatch):
    """Keep tombstones for ten days, as after a backup."""
    monkeypatch.setattr(BackedUp, "bounds", lambda *_: b"")


@pytest.mark.parametrize("later", [None, b"anonymous"], ids=["deleted", "replaced"])
@pytest.mark.parametrize("how", ["day", "command"])
def test_hidden_value_leaves_the_files(tmp_path, later, how):
    async def scenario():
        async with Loopback(tmp_path, 3, 1, SETTINGS) as cluster:
            await hide(cluster, later)
            if how == "day":
                await pass_hours(0.5)
                await asyncio.sleep(60)  # the two rounds need a running cluster
                await pass_hours(23, 3600)
            else:
                assert await snapshot_all(cluster, 200) == {}
            assert files_with(tmp_path, SECRET) == []
            await cluster.kill_all()
            await cluster.start_all()
            found = await (await cluster.connect()).get(KEY, r=3)
            assert found.values == ((later,) if later else ())
            assert None not in cluster.states_of(KEY).values()

    run(scenario())


@pytest.mark.parametrize("ttl_ms", [0, 10**9])
def test_command_fails_while_an_owner_misses_the_erasure_and_that_owner_repeats_it(
    tmp_path, monkeypatch, ttl_ms
):
    async def scenario():
        async with Loopback(tmp_path, 3, 1, SETTINGS) as cluster:
            await hide(cluster, b"anonymous", ttl_ms)
            last, reap = cluster.owners_of(KEY)[-1], repair_requests.reap

            def missed(replica, to, message, retried_ms):
                if replica is cluster.nodes[last].node.replica:
                    message = replace(message, digests=[b""] * len(message.keys))
                return reap(replica, to, message, retried_ms)

            with monkeypatch.context() as patch:
                patch.setattr(repair_requests, "reap", missed)
                problems = await snapshot_all(cluster, 130)
            assert list(problems) == [last] and "'user:7'" in problems[last]
            assert await snapshot_all(cluster) == {}
            assert files_with(tmp_path, SECRET) == []

    run(scenario())


def test_hidden_value_is_kept_while_an_absent_copy_can_show_it_again(tmp_path):
    """Two puts have replaced each other at different nodes, so a read must show both."""

    async def scenario():
        async with Loopback(tmp_path, 3, 1, SETTINGS) as cluster:
            mint(cluster, "n1", b"a"), mint(cluster, "n2", b"b")
            mint(cluster, "n2", b"a")
            state = merge_all([mint(cluster, "n1", b"b"), mint(cluster, "n3", b"a")])
            store(cluster, state, ["n1", "n3"])
            await asyncio.sleep(0.01)
            await cluster.kill_node("n2")
            assert (await (await cluster.connect()).get(KEY)).values == (b"b",)
            await pass_hours(1)
            await asyncio.sleep(60)
            assert cluster.states_of(KEY)["n1"] == state
            await cluster.start_all()
            assert set((await (await cluster.connect()).get(KEY, r=3)).values) == {b"a", b"b"}

    run(scenario())
