"""Tests that shared sets, dicts and flags in their first format (commit b2ce74e6) stay usable.

That format wrote the files in `shared/`, with three nodes that were stopped gracefully. The files
are never regenerated. The key `folded` has one sibling. `unfolded` has additions and removals as
siblings. `reserved` has an open reservation, whose second put is recorded in `told.json`.
"""

import base64
import json
import shutil
from pathlib import Path

import pytest

from dynamo_ray import AsyncClient, shared_contents
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from tests.support.loopback import Loopback
from tests.support.loopback import run_for_real as run

FIXTURES = Path(__file__).parent / "shared"
SETS = {
    "folded": {"milk", b"\xff", -7, 2**63},
    "unfolded": {f"item-{i:03}" for i in range(450) if i != 7} | {"tea"},
    "reserved": {"milk"},
}
DICT = {"name": "Ada", "more": {"n": [1, 2.5, None, b"\x00"]}, "empty": set(), "tags": {"admin"}}
FLAGS = {"on": True, "off": False}


async def check_stored(client: AsyncClient) -> None:
    assert [len((await client.get(key)).values) for key in SETS] == [1, 5, 2]
    assert {key: await client.shared_set(key).read() for key in SETS} == SETS
    assert await client.shared_dict("dict").read() == DICT
    assert {key: await client.shared_flag(key).is_set() for key in FLAGS} == FLAGS


async def check_changes(client: AsyncClient) -> None:
    for key, items in SETS.items():
        await client.shared_set(key).add("new")
        await client.shared_set(key).difference_update(["milk", "tea"])
        assert await client.shared_set(key).read() == items - {"milk", "tea"} | {"new"}
    await client.shared_dict("dict").update(name="Grace")
    assert await client.shared_dict("dict").read() == DICT | {"name": "Grace"}
    await client.shared_flag("on").clear()
    await client.shared_flag("off").set()
    assert [await client.shared_flag(key).is_set() for key in FLAGS] == [False, True]


@pytest.mark.extended
def test_crdts_stored_in_their_first_format_can_still_be_read_and_updated(tmp_path: Path) -> None:
    shutil.copytree(FIXTURES / "data", tmp_path / "data")
    stored = create_or_read(tmp_path / "data", "old", StartArguments({}, None, (), ()))
    recorded = json.loads((FIXTURES / "told.json").read_text("utf-8"))
    cluster = Loopback(stored.folder, nodes=3, coordinators=1)
    cluster.config, cluster.secrets = stored.config, stored.secrets

    async def scenario() -> None:
        async with cluster:
            await cluster.settled()
            client = await cluster.connect(r=3, strict=True)
            await check_stored(client)
            await check_changes(client)
            # The removal has folded the key, and must have left the reserved names unseen.
            assert len((await client.get("reserved")).values) == 1
            addition, context = (bytes.fromhex(recorded[name]) for name in ("addition", "context"))
            await client.put("reserved", addition, context)
            assert await client.shared_set("reserved").read() == {"new", "late"}

    run(scenario())


def test_crdts_dumped_in_their_first_format_can_still_be_decoded() -> None:
    rows = map(json.loads, (FIXTURES / "dump.ndjson").read_text("utf-8").splitlines()[1:])
    found = {row["key"]: shared_contents(base64.b64decode(row["value_base64"])) for row in rows}
    assert found == {**SETS, "dict": DICT, **FLAGS}
