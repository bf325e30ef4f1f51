"""Tests that reads hide a version whose put was minted twice and then replaced."""

from pathlib import Path

from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.versions.merge import merge
from tests.core.versions.test_duplicate_puts import FIRST, SECOND, replaced_by
from tests.support.loopback import Loopback, run, until

REPLACED, DELETED = merge(replaced_by(SECOND), FIRST), merge(replaced_by(SECOND, None), FIRST)


def test_duplicate_of_a_retried_put_does_not_reappear_after_an_overwrite_or_delete(
    tmp_path: Path,
) -> None:

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3) as cluster:
            client = await cluster.connect()
            for key, state in ((b"replaced", REPLACED), (b"deleted", DELETED)):
                partition = partition_of(key, cluster.config.settings.partitions)
                for server in cluster.nodes.values():
                    merged = server.node.replica.on_merge(None, Merge([key], [partition], [state]))
                    server.perform(merged[:1])
            servers = list(cluster.nodes.values())
            await until(lambda: all(one.node.replica.queue.is_empty for one in servers), 5)
            assert (await client.get("replaced")).values == (b"new",)
            assert (await client.get("deleted")).values == ()
            found = await client.get_many(["replaced", "deleted"], strict=True)
            assert [one.values for one in found.values()] == [(b"new",), ()]
            assert [key async for key in client.keys("")] == [b"replaced"]
            assert [one.values async for _, one in client.scan()] == [(b"new",)]

    run(scenario())
