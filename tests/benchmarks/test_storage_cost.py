"""Small runs of the storage benchmark: recovery of each directory layout, and memory per key."""

import asyncio
import gc
from pathlib import Path

import pytest
import uvloop

from benchmarks.harness.child_nodes import Alone, load
from benchmarks.harness.workloads import Keyspace
from benchmarks.questions import storage_cost
from dynamo_ray.native import ENVIRONMENT, module

needs_fast_path = pytest.mark.skipif(module() is None, reason="the fast path is not built")


@pytest.mark.parametrize("kind", storage_cost.KINDS)
def test_benchmark_data_directory_has_all_keys_in_its_snapshot_or_log_as_requested(
    tmp_path: Path, kind: str
) -> None:
    storage_cost._fill_kind(tmp_path, 500, storage_cost.KINDS[kind])
    store = storage_cost.opened(tmp_path)
    found = store.recover()
    assert sum(map(len, found.maps)) == 500 and found.complete
    in_snapshots = sum(path.stat().st_size for path in tmp_path.glob("snap-*/*.arrow"))
    in_logs = sum(path.stat().st_size for path in tmp_path.glob("*.dynr"))
    assert bool(in_snapshots) == (storage_cost.KINDS[kind]["held"] > 0)
    assert in_logs > 50_000 or kind == "snapshot"
    store._disk.close()


@pytest.mark.slow
@pytest.mark.extended
@pytest.mark.parametrize(
    ("native", "most"), [("0", 300), pytest.param("1", 100, marks=needs_fast_path)]
)
def test_memory_overhead_per_key_is_below_target(
    monkeypatch: pytest.MonkeyPatch, native: str, most: int
) -> None:
    """The overhead beyond a 16-byte key and its value is bounded, and the GC tracks no entry."""
    monkeypatch.setenv(ENVIRONMENT, native)
    replica = storage_cost.new_replica()
    for _ in storage_cost.minted(replica, 60_000, 1000):
        pass
    found = storage_cost._per_key(replica.maps, 0)
    if native == "0":  # Python tracks every dict, whatever it holds
        assert not any(gc.is_tracked(one) for one in gc.get_referents(*replica.maps))
    else:
        assert found["maps_tracked_by_gc"] == 0
    assert most / 2 < found["counted_overhead"] < most


@needs_fast_path
@pytest.mark.skipif(not Path("/proc/self/statm").exists(), reason="memory is read from /proc")
def test_linearizable_key_uses_at_most_250_bytes_of_memory_when_written_or_recovered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ENVIRONMENT, "1")
    storage_cost._fill_with_registers(tmp_path, 5000)
    rows = (
        storage_cost._memory_of_registers(5000, "1"),
        storage_cost._memory_of_recovery(tmp_path, "1"),
    )
    for found in rows:
        assert found["keys"] == 5000
        assert found["counted_overhead"] + storage_cost.KEY_BYTES + storage_cost.VALUE_BYTES <= 250


@pytest.mark.slow
@pytest.mark.extended
def test_single_node_serves_and_recovers_after_restart(tmp_path: Path) -> None:
    async def scenario() -> None:
        node, space = Alone("alone"), Keyspace(keys=2000)
        await node.start()
        try:
            await load(node, space)
            assert (await node.ask("snapshot"))["records"] == 2000
            await node.put(b"one", b"more")
            await node.stop()
            await node.start()
            assert await node.get(b"one") == b"more"
            assert await node.get(space.keys[7]) == space.values[7]
            assert (await node.ask("status"))["recovery"]["records"] == 2001
        finally:
            await node.close()

    uvloop.run(asyncio.wait_for(scenario(), 40))
