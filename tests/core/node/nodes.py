"""A node's state machine, and functions that ask it and read its answers."""

from types import SimpleNamespace
from typing import Any

from dynamo_ray.core.membership.ring import Member, Ring
from dynamo_ray.core.messages.effects import SendReply
from dynamo_ray.core.messages.messages import Refused
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from tests.core.histories import dot, incarnation, node_id, placement, state, version
from tests.core.replica.replicas import OWNED

A, B = node_id("a"), node_id("b")
NOW, LATER, WALL = 50_000, 51_000, 1_000
HELD = state(version(dot("b", 1), b"v"))


def node(durability: str = "written") -> Node:
    settings = Settings(partitions=2, durability=durability)
    ring = Ring(2, 1, (Member(A, "a"), Member(B, "b")), (A, B))
    replica = Replica(A, settings, [{}, {}], frozenset({OWNED}))
    messages = Node(replica, settings, placement(ring, settings))
    messages.on_incarnation(incarnation(1))
    return messages


def ask(at: Node, message: Any, expires_ms: int = LATER, epoch: bytes | None = None) -> list[Any]:
    return at.on_request("co", message, expires_ms, NOW, WALL, epoch)


def answers(out: list[Any]) -> list[Any]:
    return [effect.message for effect in out if isinstance(effect, SendReply)]


def code_of(out: list[Any]) -> int:
    (message,) = answers(out)
    assert isinstance(message, Refused)
    return message.code


def new_keys(partition: int, states: dict[bytes, bytes]) -> Any:
    """Return the changes with which the fast path reports that it has stored new keys."""
    count, after = len(states), list(states.values())
    size = sum(map(len, after))
    columns = {"partitions": [partition] * count, "keys": list(states), "before": [None] * count}
    log = {"records": after, "owners": [b""] * count, "hints": [b""] * count, "hinted": []}
    growth = size + sum(map(len, states))
    return SimpleNamespace(**columns, **log, after=after, growth=growth, size=size)
