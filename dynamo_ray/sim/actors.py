"""Simulated Ray nodes, actors and the roster, for sim/ray.py.

As with `--spread`, an actor is tied to a Ray node, and each start of Ray makes a new one.
"""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import count

from dynamo_ray.core.keeper.observation import KEEPER_ACTOR, Actor, Death


@dataclass
class SimActor:
    id: str
    wanted: str  # the Ray node that it asks for
    ray_node: str = ""  # where it runs, or "" while it is pending
    has_left: bool = False  # a coordinator that has stopped serving


class SimActors:
    """Ray's tables. `reaches` says whether the head reaches a machine.

    `listed` has the machine of each Ray node that Ray takes for alive, and `current` the Ray node
    that runs on each machine. `roster` has the Ray node at which each member is to start, and
    `deaths` how its last actor ended. `entries` has the ids of the actors that each member has had
    since it entered the roster. The members in `roaming` can run on any Ray node.
    """

    def __init__(self, reaches: Callable[[str], bool]) -> None:
        self.listed: dict[str, str] = {}
        self.current: dict[str, str] = {}
        self.actors: dict[str, SimActor] = {}
        self.roster: dict[str, str] = {}
        self.deaths: dict[str, Death] = {}
        self.entries: dict[str, set[str]] = {}
        self.roaming = {KEEPER_ACTOR}
        self._reaches, self._ids = reaches, count()

    def join(self, machine: str) -> None:
        """Start Ray on a machine. Its earlier Ray node stays listed, with its actors."""
        self.current[machine] = ray_node = f"{machine}#{next(self._ids)}"
        self.listed[ray_node] = machine

    def declare_dead(self, ray_node: str) -> None:
        self.listed.pop(ray_node, None)
        for member in [name for name, one in self.actors.items() if one.ray_node == ray_node]:
            self.kill(member)

    def enter(self, member: str, machine: str) -> None:
        self.roster[member], self.entries[member] = self.current[machine], set()
        self.create(member, self.current[machine])

    def create(self, member: str, ray_node: str) -> None:
        actor = self.actors.setdefault(member, SimActor(str(next(self._ids)), ray_node))
        self.entries.get(member, set()).add(actor.id)
        self.deaths.pop(member, None)
        self.schedule()

    def schedule(self) -> None:
        usable = [one for one in self.listed if self._answers(one)]
        for member, actor in self.actors.items():
            may_roam = member in self.roaming and actor.wanted not in self.listed
            places = [one for one in usable if may_roam or one == actor.wanted]
            actor.ray_node = actor.ray_node or next(iter(places), "")

    def kill(self, member: str, is_deliberate: bool = False) -> None:
        """Kill a process. Ray restarts only the keeper actor."""
        if (actor := self.actors.pop(member, None)) is None:
            return
        if member == KEEPER_ACTOR:
            self.create(member, actor.wanted)
        elif member in self.roster:
            self.deaths[member] = Death(member, actor.id, is_deliberate)

    def is_of_entry(self, death: Death) -> bool:
        """Return whether a dead actor belongs to its member's present entry on the roster."""
        return death.actor in self.entries.get(death.member, ())

    def forget(self, member: str) -> None:
        """Take a member off the roster."""
        self.roster.pop(member, None)
        self.entries.pop(member, None)
        self.deaths.pop(member, None)

    def remove(self, member: str) -> None:
        self.forget(member)
        self.actors.pop(member, None)

    def machine_of(self, member: str) -> str:
        """Return the machine on which a member has a process, or ""."""
        actor = self.actors.get(member)
        return (
            self.listed[actor.ray_node] if actor and actor.ray_node in self.current.values() else ""
        )

    def _answers(self, ray_node: str) -> bool:
        return ray_node in self.current.values() and self._reaches(self.listed[ray_node])

    def observed(self) -> dict[str, Actor]:
        return {
            member: Actor(
                one.id,
                frozenset(self.listed.keys() & {one.ray_node or one.wanted}),
                self._answers(one.ray_node),
                not one.ray_node,
            )
            for member, one in self.actors.items()
        }
