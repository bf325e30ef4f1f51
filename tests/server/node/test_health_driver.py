"""Tests of how a node validates reports of missed copies."""

from pathlib import Path
from unittest.mock import Mock

from dynamo_ray.core.messages.kinds import MISSED, NOTED
from dynamo_ray.core.settings import Settings
from dynamo_ray.wire.keys import CLIENT, PEER
from tests.support.loopback import Loopback, run


def test_only_valid_reports_of_members_count(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with Loopback(tmp_path, 3, 1, Settings(partitions=4)) as cluster:
            node = cluster.nodes["n1"]

            def is_noted(role: object, *fields: object) -> bool:
                node.handle(sender := Mock(role=role), 1, MISSED, [*fields])
                return sender.reply.call_args.args[1] == NOTED

            assert not is_noted(CLIENT, node.me, [1])
            assert not is_noted(PEER) and not is_noted(PEER, [], [1])
            for partitions in ([4], [-1], [[1]], [True], b"\x01", None):
                assert not is_noted(PEER, node.me, partitions)
            assert node.summary()["behind"] == 0
            assert is_noted(PEER, node.me, [1, 3]) and node.summary()["behind"] == 2

    run(scenario())
