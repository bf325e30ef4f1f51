"""The journal of the coordinator that adds and removes nodes as Ray's machines come and go.

This leader records each decision before acting, so that a successor can finish it. Each version
of the journal can be saved in Ray only once, so two leaders never act on conflicting decisions.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any

from dynamo_ray.core.membership.ring import Member, NodeId

# The fields that are stored under another name. Ray keeps the journal of a stopped cluster.
_STORED_NAMES = {"replacement": "heir"}


@dataclass(frozen=True, slots=True)
class Ending:
    """The decision to remove a node. `replacement` is b"" if no new node takes its place."""

    node: NodeId
    name: str
    replacement: NodeId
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
    replacement: NodeId = b""
    """The latest replacement node, until it has copied all data and Paxos state."""
    must_balance: bool = False
    done: tuple[tuple[float, str], ...] = ()
    """The latest changes, as (Unix time, sentence)."""
    waiting: tuple[str, ...] = ()
    """A status message for each node change that is in progress or blocked."""
    spares: tuple[NodeId, ...] = ()
    """The nodes that were added for vacancies, until they have partitions and no owner is away."""
    added_at: float = 0.0
    """The Unix time at which a machine last got a node, or 0 if one has left since."""

    @property
    def has_work(self) -> bool:
        changes = self.starting, self.emptying, self.ending, self.replacement
        return any(changes) or self.must_balance

    def to_dict(self) -> dict[str, Any]:
        return asdict(self, dict_factory=lambda pairs: {_stored(name): one for name, one in pairs})


def journal_from(data: Mapping[str, Any]) -> Journal:
    """Build a Journal from the output of `to_dict`, ignoring the fields of later releases."""
    known = _fields_in(data, Journal)
    known["starting"] = tuple(Member(**member) for member in data["starting"])
    known["ending"] = data["ending"] and Ending(**_fields_in(data["ending"], Ending))
    known["done"], known["waiting"] = tuple(map(tuple, data["done"])), tuple(data["waiting"])
    known["spares"] = tuple(data.get("spares", ()))
    return Journal(**known)


def _stored(name: str) -> str:
    return _STORED_NAMES.get(name, name)


def _fields_in(data: Mapping[str, Any], cls: type[Journal | Ending]) -> dict[str, Any]:
    return {one.name: data[_stored(one.name)] for one in fields(cls) if _stored(one.name) in data}
