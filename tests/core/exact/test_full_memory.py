"""Test that a node with full memory refuses only the exact operations that add data."""

from typing import Any

from dynamo_ray.core.messages.exact import ExactDone, Kind, Operate
from dynamo_ray.core.messages.messages import Code, Refused
from tests.core.exact.test_reserved_ballots import Disk

FULL = Refused(Code.NO_MEMORY, "full")


def operate(disk: Disk, kind: Kind, value: bytes | None, refusal: Refused | None) -> Any:
    disk.number = getattr(disk, "number", 0) + 1
    id_ = disk.number.to_bytes(8, "big") + b"clientid" if kind else b""
    asked = Operate([b"k"], [0], [kind], [value], [None], [0], [id_])
    return disk.owner.on_request("c", asked, 10_000, 0, refusal)


def test_node_out_of_memory_refuses_linearizable_puts_but_not_gets_and_deletes() -> None:
    disk = Disk()
    (reply,) = operate(disk, Kind.PUT, b"value", FULL)
    (failure,) = reply.message.failures
    assert (failure.code, failure.text) == (FULL.code, FULL.text)
    for kind, value in ((Kind.GET, None), (Kind.DELETE, None)):
        begun = operate(disk, kind, value, FULL)
        assert not any(
            isinstance(getattr(one, "message", None), Refused | ExactDone) for one in begun
        )
