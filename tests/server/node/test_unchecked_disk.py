"""Tests that a node says when it cannot tell whether its disk is an old copy."""

import asyncio

import pytest

from tests.support.loopback import Loopback, run


@pytest.mark.extended
@pytest.mark.parametrize("cause", ["", "BOOKMARKS was damaged", "not reached all other nodes"])
def test_restarted_node_warns_only_if_its_disk_could_not_be_checked(tmp_path, caplog, cause):
    async def scenario():
        async with Loopback(tmp_path, nodes=3) as cluster:
            await (await cluster.connect()).put("k", b"v", w=3)
            await asyncio.sleep(3)
            await cluster.kill_node("n1")
            if "damaged" in cause:
                (tmp_path / "n1/BOOKMARKS").write_bytes(b"x")
            elif cause:
                await cluster.kill_node("n2")
            node = await cluster.start_node("n1", first_start=False)
            await asyncio.sleep(15)
            assert ("BOOKMARKS" in str(node.summary()["advice"])) == ("damaged" in cause)

    run(scenario())
    assert cause in caplog.text and ("without knowing" in caplog.text) == bool(cause)
