"""Tests of Paxos rounds whose votes together exceed the size limit of a reply."""

from typing import Any

from dynamo_ray.core.messages.exact import Kind
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.paxos import Vote
from tests.core.exact.stage import Stage

KEYS = [b"%d" % number for number in range(20)]


class ShortReplies(Stage):
    """A scripted cluster in which a reply has room for only one value, once `is_limited`."""

    is_limited = False

    def ask(self, source: Any, node: bytes, message: Any, on_reply: Any, *more: Any) -> None:
        def limited(sender: bytes, request: Any, reply: Any) -> None:
            is_long = sum(map(bool, getattr(reply, "contents", ()))) > 1
            on_reply(sender, request, Refused(Code.TOO_LONG, "") if is_long else reply)

        is_limited = self.is_limited and isinstance(message, Vote)
        super().ask(source, node, message, limited if is_limited else on_reply, *more)


def test_owner_that_missed_large_values_can_still_propose_for_their_keys() -> None:
    stage = ShortReplies()
    stage.only(1, 2)
    stage.send(1, *KEYS, value=b"large", kind=Kind.PUT)
    stage.go(2000)
    stage.only()
    stage.is_limited = True
    replies = stage.send(0, *KEYS, value=b"small", kind=Kind.PUT)
    stage.go(2000)
    assert not replies[0].failures and set(replies[0].versions) == {2}
