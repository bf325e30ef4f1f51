"""The steps of which a repair consists. Generators yield them, and repairer.py performs them."""

from collections.abc import Generator, Sequence
from typing import NamedTuple, TypeVar

from dynamo_ray.core.messages.effects import PersistVotes
from dynamo_ray.core.messages.paxos import CompareRegisters, ListRegisters, Vote
from dynamo_ray.core.messages.unions import PeerResult

T = TypeVar("T")


class Ask(NamedTuple):
    """Send a request to the reachable ones of `nodes`, and continue with all their replies."""

    nodes: Sequence[bytes]
    request: CompareRegisters | ListRegisters | Vote


class Pause(NamedTuple):
    """Continue after `ms`, once the rate limiter allows it."""

    ms: int = 0


Steps = Generator[Ask | Pause | PersistVotes, dict[bytes, PeerResult], T]


class RepairError(Exception):
    """Raised when a step cannot be completed now. The work is tried again later."""


def require(condition: object) -> None:
    if not condition:
        raise RepairError
