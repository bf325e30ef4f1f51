"""Tests that sets of `first_seen` in their first format (commit 2dd46ba8) stay usable.

That commit wrote the files in `first_seen/`, with three nodes that were stopped gracefully. The
files are never regenerated. They hold four sets:

- `default`: one call added KEYS, and then the call `batch-1` named BATCH.
- `crawl`: ten concurrent calls, `rows-0` to `rows-90`, each added ten of the numbers below 100.
- `emptied`: `before` was added, the set was forgotten, and `after` was added.
- `tasks`: attempt 0 of a task added `once` and `twice`, and attempt 2 took `twice` over.

`sealed.json` holds the exact keys of a set with a checksum record, as commit b2d3b4d4 wrote them,
with their values in hex: one call added `a` and 7, and then the call `batch-1` named `a` and `b`.
"""

import json
import shutil
from pathlib import Path

import pytest

from dynamo_ray.add_ons.first_seen import client as first_seen
from dynamo_ray.add_ons.first_seen.ray_task import TaskRun
from dynamo_ray.client.exact.api import AsyncExactKeys
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from tests.add_ons.first_seen.test_calls import on_cluster
from tests.stored.reading import get_exact_when_available
from tests.support.loopback import Loopback
from tests.support.loopback import run_for_real as run

pytestmark = pytest.mark.extended

FIXTURES = Path(__file__).parent / "first_seen"
KEYS = ["a", "é", b"\xff", 7, -(2**70), "x" * 5000]
BATCH = ["a", "b", "b", "7"]


async def check_stored_keys_are_not_granted(exact: AsyncExactKeys) -> None:
    assert not any(await exact.first_seen([*KEYS, *BATCH]))
    assert not any(await exact.first_seen(range(100), name="crawl"))
    assert not any(await exact.first_seen(["after"], name="emptied"))
    assert not any(await exact.first_seen(["once", "twice"], name="tasks"))


async def check_repeated_calls_get_their_answers(exact: AsyncExactKeys) -> None:
    assert await exact.first_seen(BATCH, call_id="batch-1") == [False, True, False, True]
    for start in range(0, 100, 10):
        flags = await exact.first_seen(range(100), name="crawl", call_id=f"rows-{start}")
        assert flags == [start <= number < start + 10 for number in range(100)]


async def check_reruns_get_the_keys_of_earlier_attempts(exact: AsyncExactKeys) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(first_seen, "current_run", lambda: TaskRun(b"task", 1))
        assert await exact.first_seen(["once", "twice"], name="tasks") == [True, False]
        patch.setattr(first_seen, "current_run", lambda: TaskRun(b"task", 3))
        assert await exact.first_seen(["once", "twice"], name="tasks") == [True, True]


async def check_new_keys_are_granted_once(exact: AsyncExactKeys) -> None:
    for is_new in (True, False):
        assert await exact.first_seen(["a", "new", 8]) == [False, is_new, is_new]
        assert await exact.first_seen([99, 100, "a"], name="crawl") == [False, is_new, is_new]
        assert await exact.first_seen(["before"], name="emptied") == [is_new]


def test_deduplication_sets_saved_by_earlier_code_keep_their_keys_and_accept_new_ones(
    tmp_path: Path,
) -> None:
    shutil.copytree(FIXTURES / "data", tmp_path / "data")
    stored = create_or_read(tmp_path / "data", "old", StartArguments({}, None, (), ()))
    cluster = Loopback(stored.folder, nodes=3, coordinators=1)
    cluster.config, cluster.secrets = stored.config, stored.secrets

    async def scenario() -> None:
        async with cluster:
            assert not any(node.node.replica.in_doubt for node in cluster.nodes.values())
            client = await cluster.connect()
            await get_exact_when_available(client, [f"key-{i}" for i in range(20)])
            await check_stored_keys_are_not_granted(client.exact)
            await check_repeated_calls_get_their_answers(client.exact)
            await check_reruns_get_the_keys_of_earlier_attempts(client.exact)
            await check_new_keys_are_granted_once(client.exact)

    run(scenario())


def test_deduplication_set_saved_in_the_checksummed_format_is_still_readable_and_writable(
    tmp_path: Path,
) -> None:
    async def scenario(cluster: Loopback, exact: AsyncExactKeys) -> None:
        stored = json.loads((FIXTURES / "sealed.json").read_text())
        await exact.put_many({key: bytes.fromhex(value) for key, value in stored.items()})
        assert await exact.first_seen(["a", "b"], call_id="batch-1") == [False, True]
        assert await exact.first_seen(["a", "b", 7, 8], call_id="new") == [0, 0, 0, 1]

    on_cluster(tmp_path, scenario)
