"""Tests that a busy client does not slow down other clients. Delay is measured in keys written."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from tests.support.loopback import Loopback, run, until

AT_ONCE = 6
KEYS = 6000


def held(cluster: Loopback) -> int:
    """Return the total number of copies on all nodes."""
    return sum(len(one) for node in cluster.nodes.values() for one in node.node.replica.maps)


async def _done_meanwhile(cluster: Loopback, busy: Any, other: Any) -> list[int]:
    """Return, for each put of `other`, how many keys `busy` wrote while that put was in flight."""
    batches = [{b"%d:%d" % (n, i): b"v" for i in range(KEYS)} for n in range(AT_ONCE)]
    work = asyncio.gather(*(busy.put_many(batch) for batch in batches))
    await until(lambda: held(cluster) > AT_ONCE * KEYS // 2)
    found = []
    while held(cluster) < 2 * AT_ONCE * KEYS:
        before = held(cluster)
        await other.put("one", b"v")
        found.append((held(cluster) - before) // 3)
    await work
    return found


@pytest.mark.extended
def test_single_put_does_not_wait_behind_the_backlog_of_a_busy_client(
    tmp_path: Path,
) -> None:

    async def main() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=1) as cluster:
            busy, other = await cluster.connect(), await cluster.connect()
            await other.put("one", b"v")
            found = await _done_meanwhile(cluster, busy, other)
            assert sorted(found)[len(found) // 2] < 4000, found

    run(main())
