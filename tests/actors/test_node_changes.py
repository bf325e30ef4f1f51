"""Tests of adding, removing and replacing nodes on Ray while clients read and write.

Faults during such changes are tested in tests/server/test_changing.py, in the simulator and in
tests/system/chaos/test_changes.py.
"""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray.errors import BadRequestError, UnavailableError
from tests.support.load import Load
from tests.support.loopback import run_for_real

pytestmark = pytest.mark.ray


@pytest.fixture
def small(ray_here: str, tmp_path: Path) -> Iterator[dynamo_ray.Cluster]:
    """A minimal cluster for one test."""
    folder = tmp_path / "small"
    with dynamo_ray.start(
        "small", nodes=3, partitions=16, coordinators=1, data_dir=folder, node_memory="500MB"
    ) as cluster:
        yield cluster


def names(cluster: dynamo_ray.Cluster) -> set[str]:
    return {node.name for node in cluster.status().nodes}


def test_node_changes_under_load_lose_no_write_or_request(
    small: dynamo_ray.Cluster,
) -> None:
    results: list[Any] = []

    async def under_load(load: Load, act: Callable[[], object]) -> None:
        await load.more(20)
        await asyncio.to_thread(act)
        await load.more(20)

    async def main() -> None:
        async with await dynamo_ray.connect_async(address=small.addresses, token=small.token) as c:
            async with Load(c, workers=2) as load:
                await under_load(load, lambda: small.add_node(moved=results.append))
                assert names(small) == {"n1", "n2", "n3", "n4"}
                await under_load(load, lambda: small.remove_node("n1"))
                assert names(small) == {"n2", "n3", "n4"}
                await asyncio.to_thread(interrupted_removal, small)
                await asyncio.to_thread(lost, small, "n2")
                await under_load(load, lambda: small.replace_node("n2"))
                assert names(small) == {"n3", "n4", "n5"}
            assert (load.errors, load.doubled) == ([], [])
            await load.check(c)

    run_for_real(main())
    assert results[-1].left == 0 and results[-1].keys > 0
    status = small.status()
    assert {node.owned for node in status.nodes} == {16}
    assert not any(node.doubted for node in status.nodes)
    assert {node.memory["bound"] for node in status.nodes} == {500 * 10**6}, "new nodes need it too"
    for node in status.nodes:
        assert "pandas" not in Path(f"/proc/{node.pid}/maps").read_text(), "pandas was loaded"


def interrupted_removal(cluster: dynamo_ray.Cluster) -> None:
    """Check that a rebalance stops the process that an interrupted node removal left running."""
    from dynamo_ray.actors import fleet
    from dynamo_ray.cluster import node_changes as changing

    node = cluster.add_node("extra")
    cluster.drain_node(node)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fleet.stopping, "end", lambda *_: None)
        cluster.remove_node(node)
    assert node not in names(cluster) and node in fleet.registry.member_names(
        cluster.name, fleet.NODE
    )
    assert changing.observe(cluster.name)[2][node]["state"] == "removed"
    cluster.rebalance()
    assert node not in fleet.registry.member_names(cluster.name, fleet.NODE)


def lost(cluster: dynamo_ray.Cluster, name: str) -> None:
    """Kill a node permanently, and check that its removal fails because it cannot transfer data."""
    import ray

    from dynamo_ray.actors import fleet

    with pytest.raises(BadRequestError, match="is up"):
        cluster.replace_node(name)
    ray.kill(fleet.registry.find(cluster.name, fleet.NODE, name), no_restart=True)
    with pytest.raises(UnavailableError, match="cannot hand over"):
        cluster.remove_node(name)
