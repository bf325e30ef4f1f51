"""The journal of the coordinator that adds and removes nodes as Ray's machines come and go.

This leader records each decision before acting, so that a successor can finish it. Each version
of the journal can be saved in Ray only once, so two leaders never act on conflicting decisions.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any

from dynamo_ray.core.membership.ring import Member, NodeId


@dataclass(frozen=True, slots=True)
class Ending:
    """The decision to remove a node. `heir` is its replacement, or b"" if it has none."""

    node: NodeId
    name: str
    heir: NodeId
    text: str


@dataclass(frozen=True, slots=True)
class Journal:
    version: int = 0
    leader: str = ""
    starting: tuple[Member, ...] = ()
    """The new nodes that are not members yet."""
    emptying: Mapping[NodeId, float] = field(default_factory=dict)
    """The nodes to remove once they are empty, with their earlier weights (0 if temporary)."""
    ending: Ending | None = None
    heir: NodeId = b""
    """The latest replacement node, until it has copied all data and Paxos state."""
    must_balance: bool = False
    done: tuple[tuple[float, str], ...] = ()
    """The latest changes, as (Unix time, sentence)."""
    waiting: tuple[str, ...] = ()
    """A status message for each node change that is in progress or blocked."""

    @property
    def has_work(self) -> bool:
        return bool(self.starting or self.emptying or self.ending or self.heir or self.must_balance)

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)


def journal_from(data: Mapping[str, Any]) -> Journal:
    """Build a Journal from the output of `to_dict`, ignoring the fields of later releases."""
    known = {one.name: data[one.name] for one in fields(Journal)}
    known["starting"] = tuple(Member(**member) for member in data["starting"])
    known["ending"] = data["ending"] and Ending(**data["ending"])
    known["done"], known["waiting"] = tuple(map(tuple, data["done"])), tuple(data["waiting"])
    return Journal(**known)
