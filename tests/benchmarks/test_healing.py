"""Tests of the benchmark that measures how long anti-entropy takes to repair a node."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks import healing
from benchmarks.five import is_quiet
from benchmarks.healing import Copies, Healed, brought_to, lacking
from dynamo_ray.admin.status import NodeStatus, Status
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.settings import Limits, Settings, Times
from tests.support.loopback import Loopback, run_for_real

HEALED = Healed("n5", 1000, 1000, 0.3, 4.0, 5.0, 1000)


def test_absent_and_outdated_keys_both_count_as_unrepaired() -> None:
    wanted = {b"a": b"1", b"b": b"2", b"c": b"3"}
    assert lacking({b"a": b"1", b"b": b"old"}, wanted) == 2
    assert lacking({**wanted, b"d": b"4"}, wanted) == 0


def test_measurement_is_rejected_if_the_node_missed_too_few_writes() -> None:
    HEALED.check()
    with pytest.raises(SystemExit, match="nothing was measured"):
        replace(HEALED, lacked=12, brought=1000).check()


def test_benchmark_result_is_rejected_if_anti_entropy_repaired_too_few_of_the_keys() -> None:
    with pytest.raises(SystemExit, match="something else repaired it"):
        replace(HEALED, brought=3).check()


def test_repaired_keys_include_pulled_and_pushed_ones() -> None:
    def status(*counts: tuple[str, int, int]) -> Status:
        nodes = [
            NodeStatus(name, "up", repair={"keys_received": received, "keys_sent": sent})
            for name, received, sent in counts
        ]
        return Status("c", "", 3, 2, 2, 8, "written", nodes, [])

    before = status(("n1", 9, 100), ("n2", 9, 50), ("n3", 700, 800))
    after = status(("n1", 9, 130), ("n2", 9, 55), ("n3", 60, 2))  # n3's counters were reset
    assert brought_to("n3", before, after) == 60 + 30 + 5


@pytest.mark.parametrize(
    ("repair", "expected"),
    [
        ({"round_s": 3.0, "running": None}, True),
        ({"round_s": None, "running": None}, False),  # some comparisons have never run
        ({"round_s": 3.0, "running": 7}, False),
        ({}, False),  # the node does not answer
    ],
)
def test_node_is_idle_only_if_no_anti_entropy_exchange_is_due(
    repair: dict[str, object], expected: bool
) -> None:
    assert is_quiet(repair) is expected


def test_missing_writes_are_counted_before_repair_begins(tmp_path: Path) -> None:
    async def scenario() -> None:
        # Comparisons start two seconds after the node returns, and hints are disabled.
        times = Times(timeout_s=0.5, suspect_s=2.0)
        settings = Settings(partitions=2, times=times, limits=Limits(**healing.NO_HINTS))
        async with Loopback(tmp_path, nodes=4, settings=settings) as cluster:
            client = await cluster.connect()
            node = cluster.config.member("n2").node
            ring = client.session.placement().ring
            names = (f"key:{i}" for i in range(1000))  # more keys per partition than fit in a page
            keys = [k for k in names if node in ring.owners(partition_of(k.encode(), 2))]
            await client.put_many(dict.fromkeys(keys, b"old"), w=3)
            copies = Copies(client.session, cluster.credentials, [key.encode() for key in keys])
            assert lacking(await copies.at(node), await copies.beside(node)) == 0
            copies.close()
            await cluster.kill_node("n2")
            await client.put_many(dict.fromkeys(keys[:300], b"new"), strict=True)
            copies = Copies(client.session, cluster.credentials, [key.encode() for key in keys])
            wanted = await copies.beside(node)
            assert len(wanted) == len(keys) > 300
            await cluster.start_node("n2")
            await healing.listens(client.session, node, cluster.credentials)
            assert lacking(await copies.at(node), wanted) == 300
            copies.close()

    run_for_real(scenario())
