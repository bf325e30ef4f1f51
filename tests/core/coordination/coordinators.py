"""A coordinator's state machine, and the requests and replies that tests give it."""

from dataclasses import replace
from typing import Any

from dynamo_ray.core.coordination.coordinator import Coordinator, ToClient, ToNode
from dynamo_ray.core.membership.ring import Ring, partition_of
from dynamo_ray.core.messages.messages import ClientGet, Minted
from dynamo_ray.core.versions.version import clock_of
from tests.core.coordination.routes import ROUTING
from tests.core.histories import dot, state, version

WALL = 1_000
HELD = state(version(dot("a", 1), b"v")._replace(wall_ms=0))  # too old for a delayed repair
MINTED = Minted([HELD], [clock_of(HELD)])
OWNERS = ROUTING.ring.owners(partition_of(b"k", 16))
GET = ClientGet([b"k"])


def never_heard(node: bytes) -> float:
    return 1e9


def coordinator(**settings: Any) -> Coordinator:
    return Coordinator(replace(ROUTING, settings=replace(ROUTING.settings, **settings)))


def ask(
    at: Coordinator,
    message: Any,
    now: float = 0.0,
    to: str = "client",
    timeout_s: float = 1.0,
) -> list[Any]:
    return at.on_request(to, message, now + timeout_s, now, WALL)


def reply(at: Coordinator, call: ToNode, message: Any, now: float = 0.1) -> list[Any]:
    return at.on_reply(call.call, message, now, WALL)


def to_client(out: list[Any]) -> list[Any]:
    return [effect.message for effect in out if isinstance(effect, ToClient)]


PARTITION = partition_of(b"k", 16)


def ring_with(*owners: bytes, of: int = PARTITION, ring: Ring = ROUTING.ring) -> Ring:
    """Return a copy of `ring` in which partition `of` has the given owners."""
    slots, first = list(ring.slots), of * 3
    slots[first : first + 3] = owners
    return replace(ring, slots=tuple(slots))
