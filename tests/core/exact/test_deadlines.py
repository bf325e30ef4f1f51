"""Tests what an owner reports when an operation on an exact key runs out of time."""

from dynamo_ray.core.messages.exact import Kind, Operate
from dynamo_ray.core.messages.messages import Code
from tests.core.exact.stage import Stage


def test_error_of_an_operation_that_waits_for_slow_owners_mentions_the_timeout() -> None:
    stage, replies = Stage(), []
    stage.slow_disks = {1, 2}
    put = Operate([b"k"], [0], [Kind.PUT], [b"v"], [None], [0], [stage.new_id()])
    stage.ask(stage.caller, stage.nodes[0].node, put, lambda *end: replies.append(end[2]), 1000, 50)
    stage.go(1000)
    (failure,) = replies[0].failures
    assert failure.code == Code.UNAVAILABLE and "time-out" in failure.text
