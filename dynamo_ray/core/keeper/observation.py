"""A keeper's observation of Ray and of the members in one round."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from dynamo_ray.core.autoscaling import checks

KEEPER_ACTOR = ""  # its key among the members' actors; no member has an empty name


@dataclass(frozen=True, slots=True)
class Death:
    """The end of the latest actor of a member that is on the roster."""

    member: str
    actor: str
    is_deliberate: bool = False
    """Whether somebody ended it with `ray.kill`, and not in order to move or restart it."""
    failures: int = 0
    """How many of the member's actors in a row Ray could not start, or killed for memory."""


@dataclass(frozen=True, slots=True)
class Actor:
    """An actor that Ray has not declared dead."""

    id: str
    ray_nodes: frozenset[str] = frozenset()
    """The Ray node on which it runs or, while it is pending, those on which it may start."""
    answers: bool = True
    is_pending: bool = False
    is_frozen: bool = False
    """Whether it has a process that has let a call wait for far too long."""


@dataclass(frozen=True, slots=True)
class Survey:
    """The members' present places, and the machines on which they belong."""

    actors: Mapping[str, Actor]
    nodes: Mapping[str, str]
    """The machine of each node of the ring."""
    coordinators: Mapping[str, str]
    """The machine on which each coordinator that has not left was last known to serve."""
    pool: Collection[str]
    """The names of the coordinators that have an actor, or are on the roster."""
    homes: Mapping[str, str] = field(default_factory=dict)
    """The coordinators that should run, and where; empty if their number is fixed."""
    machines: Mapping[str, frozenset[str]] = field(default_factory=dict)
    """The Ray nodes that answer for each machine; empty unless `needs_machines`."""
    silent_s: Mapping[str, float] = field(default_factory=dict)
    """For how long the nodes of a machine have been silent, if they are suspected."""
    suspected: Collection[str] = ()
    """The nodes that the observer does not reach at the addresses that it knows."""
    is_spread: bool = False
    is_upgrading: bool = False

    def answers(self, member: str) -> bool:
        return member in self.actors and self.actors[member].answers

    @property
    def displaced(self) -> list[str]:
        """The coordinators that serve on another machine than their own."""
        away = (c for c, at in self.coordinators.items() if self.homes.get(c) not in (None, "", at))
        return sorted(away)

    @property
    def needs_machines(self) -> bool:
        """Whether a member may have to move. Finding the machines runs a task on each."""
        return bool(self.displaced) or not all(map(self.answers, [*self.nodes, *self.coordinators]))


@dataclass(frozen=True, slots=True)
class Observation:
    deaths: Sequence[Death] = ()
    has_keeper_actor: bool = True
    survey: Survey | None = None
    """Present for the leader."""
    is_autoscaling: bool = False
    """Whether the observer is a coordinator of a cluster that follows Ray's machines."""
    autoscaling: checks.Observation | None = None
    """Present if such a coordinator leads. Like `survey`, it is missing if Ray did not answer."""
