"""Tests that the stored formats of feature level 11 keep their meaning.

In `early_removal/`, `saved` and `cart` are in a backup, and `cart` has two dated clock entries.
`saved`, `removed` and `logged out` were deleted, and the tombstone of `removed` is gone. n2 has an
old disk, from before these deletes.
"""

import shutil
from pathlib import Path

import pytest

from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.versions.pruning import idle_since_ms, idle_writers
from dynamo_ray.core.versions.self_contained import last_expiry_ms
from dynamo_ray.core.versions.version import decode
from dynamo_ray.server.node import disk_check
from tests.support.loopback import Loopback, until
from tests.support.loopback import run_for_real as run


@pytest.mark.extended
def test_stored_bookmarks_backups_flags_and_dates_are_understood(tmp_path, monkeypatch) -> None:
    verdicts = []
    monkeypatch.setattr(disk_check, "restart", verdicts.append)
    shutil.copytree(Path(__file__).parent / "early_removal" / "data", tmp_path / "data")
    stored = create_or_read(tmp_path / "data", "old", StartArguments({}, None, (), ()))
    cluster = Loopback(stored.folder, nodes=3)
    cluster.config, cluster.secrets = stored.config, stored.secrets

    async def scenario() -> None:
        held = (await cluster.start_node("n1")).node.replica.maps[0]
        assert last_expiry_ms(held[b"session"]) == last_expiry_ms(held[b"logged out"]) > 0
        cart = decode(held[b"cart"])
        assert [idle_since_ms(cart.clock, one) > 0 for one in idle_writers(cart)] == [True, True]
        await cluster.start_node("n3")
        assert b"removed" in (await cluster.start_node("n2")).node.replica.maps[0]
        await until(lambda: bool(verdicts))
        await cluster.kill_node("n2")
        async with cluster:
            await until(lambda: not any(cluster.states_of(b"logged out").values()))
            assert set(held) == {b"saved", b"cart", b"session"}
            found = await (await cluster.connect()).get_many([*held, b"removed"], r=3)
            values = {key: one.value for key, one in found.items() if one}
            assert values == {b"cart": b"2", b"session": b"v"}

    run(scenario())
