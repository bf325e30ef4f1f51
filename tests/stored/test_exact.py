"""Tests that all ordinary and exact keys stored by release 0.5.0 (commit 4883f88) are served.

That release wrote the files in `exact/`, with three nodes that were stopped gracefully.
"""

import json
import shutil
from pathlib import Path

import pytest

from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from tests.stored.reading import get_exact_when_available
from tests.support.loopback import Loopback
from tests.support.loopback import run_for_real as run

FIXTURES = Path(__file__).parent / "exact"
ORDINARY = {f"key-{i}": b"value %d" % i for i in range(1, 20)}
EXACT = {f"key-{i}": b"exact %d" % i for i in range(1, 20)} | {"key-2": b"second", "count": b"42"}


@pytest.mark.extended
def test_data_versions_and_context_tokens_of_release_0_5_remain_valid(tmp_path: Path) -> None:
    shutil.copytree(FIXTURES / "data", tmp_path / "data")
    stored = create_or_read(tmp_path / "data", "old", StartArguments({}, None, (), ()))
    recorded = json.loads((FIXTURES / "told.json").read_text("utf-8"))
    cluster = Loopback(stored.folder, nodes=3)
    cluster.config, cluster.secrets = stored.config, stored.secrets

    async def scenario() -> None:
        async with cluster:
            await cluster.settled()
            assert not any(node.node.replica.in_doubt for node in cluster.nodes.values())
            client = await cluster.connect(r=3, strict=True)
            ordinary = await client.get_many(["key-0", *ORDINARY])
            assert {key: one.value for key, one in ordinary.items() if one.found} == ORDINARY
            exact = await get_exact_when_available(client, ["key-0", *EXACT])
            assert {key: one.value for key, one in exact.items() if one.found} == EXACT
            assert {key: exact[key].version for key in recorded["versions"]} == recorded["versions"]
            assert await client.exact.add("count", 1) == 43
            await client.put("key-1", b"replaced", bytes.fromhex(recorded["contexts"]["key-1"]))
            assert (await client.get("key-1")).values == (b"replaced",)

    run(scenario())
