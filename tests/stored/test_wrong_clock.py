"""Tests that exact keys work again which release 0.7.0 (commit b1938593) had made unwritable.

`wrong_clock/` ran on one machine whose clock was a century ahead for some seconds. Meanwhile
`visits` was counted up from 1 to 4, and `lock` was taken, released and removed. That left the
future date in the key `visits`, and in the watermark of the other partition.
"""

import json
import shutil
from pathlib import Path

import pytest

from dynamo_ray.admin.status import status
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.cluster.starting.preparing import create_or_read
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.messages.exact import Kind
from tests.stored.reading import get_exact_when_available
from tests.support.loopback import Loopback
from tests.support.loopback import run_for_real as run

FOLDER = Path(__file__).parent / "wrong_clock"


@pytest.mark.extended
def test_keys_with_future_ids_are_writable_and_apply_no_old_write_again(tmp_path):
    shutil.copytree(FOLDER / "data", tmp_path / "data")
    stored = create_or_read(tmp_path / "data", "old", StartArguments({}, None, (), ()))
    told = json.loads((FOLDER / "told.json").read_text("utf-8"))
    last_add = bytes.fromhex(told["last_add"])
    earlier_add = (int.from_bytes(last_add[:8]) - 61_000).to_bytes(8) + last_add[8:]
    cluster = Loopback(stored.folder, nodes=3)
    cluster.config, cluster.secrets = stored.config, stored.secrets

    async def resend(client, key, id_):
        columns = [key], [b"1"], [Kind.ADD], [None], [0], [id_]
        return (await client._shared.exact_writes.many(columns, BatchOptions(10).again()))[0]

    async def scenario():
        async with cluster:
            client = await cluster.connect(timeout_s=10)
            assert (await get_exact_when_available(client, ["visits"]))["visits"].value == b"4"
            assert (await resend(client, b"visits", last_add)).value == b"4"
            assert "too old" in str(await resend(client, b"visits", earlier_add))
            assert "too old" in str(await resend(client, b"count", last_add))
            for total in 5, 6:
                assert await client.exact.add("visits") == total
                assert await client.exact.add("a") == total - 4  # an undamaged key
                async with client.exact.lock("lock", ttl_s=30, wait_s=5) as lock:
                    assert lock.version > told["lock_version"]
            assert await client.exact.add("count") == 1
            known = await status(client.session, cluster.credentials)
            assert all("a wrong clock has dated" in "".join(one.advice) for one in known.nodes)

    run(scenario())
