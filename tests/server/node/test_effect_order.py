"""Tests of the order in which a node's server performs the effects of its state machine."""

from pathlib import Path

import pytest

from dynamo_ray.core.messages.effects import PersistVotes, SendToPeer
from dynamo_ray.core.messages.paxos import Forget
from tests.support.loopback import Loopback, run


def test_votes_are_logged_in_order_if_a_send_fails_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The failure starts another round, whose promise must replace the first one in the log."""
    first, second = (PersistVotes(at, [0], [b"key"], [b"promise %d" % at], 9) for at in (1, 2))

    async def scenario() -> None:
        async with Loopback(tmp_path, nodes=3, coordinators=0) as cluster:
            server, logged = cluster.nodes["n1"], []
            with monkeypatch.context() as patch:
                patch.setattr(server.node, "on_peer", lambda *_: [second])
                patch.setattr(server._exact_keys, "persist", logged.append)
                server.perform([SendToPeer(b"no node!", Forget([], [], []), b""), first])
            assert logged == [first, second]

    run(scenario())
