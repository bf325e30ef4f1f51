"""The rules that bring the members' actors back to life, and to their machines.

A repair does no harm if it is made twice or late: Ray gives a name to only one actor at a time,
and a repair that ends an actor names it by its id.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from dynamo_ray.core.keeper.observation import KEEPER_ACTOR, Death, Observation, Survey
from dynamo_ray.core.keeper.restarts import pause_s
from dynamo_ray.core.membership.rolling import TEMP_COORDINATOR


@dataclass(frozen=True, slots=True)
class Waits:
    """The seconds for which a repair must have been needed before it is due."""

    confirm_s: float = 5.0
    """For most repairs, because a command may be about to do the same."""
    silent_s: float = 75.0
    """To leave a Ray node that Ray still lists. It may only be slow, and the other disk a copy."""


@dataclass(frozen=True, slots=True)
class Restart:
    death: Death


@dataclass(frozen=True, slots=True)
class Forget:
    """Take a member off the roster."""

    death: Death


@dataclass(frozen=True, slots=True)
class Move:
    """Note on the roster that a member belongs on `machine`, then end its actor."""

    member: str
    actor: str
    machine: str
    is_serving: bool = False  # if so, it first finishes its requests


@dataclass(frozen=True, slots=True)
class Recreate:
    """Start a node of the ring that has no actor, and is not on the roster."""

    member: str


@dataclass(frozen=True, slots=True)
class ResizePool:
    """Start and stop coordinators until there is one per node."""


@dataclass(frozen=True, slots=True)
class ShareAddresses:
    """Exchange the members' views through Ray, since gossip fails if all addresses are new."""


@dataclass(frozen=True, slots=True)
class StartKeeperActor:
    replaces: str = ""  # the id of the actor to end first


Repair = Restart | Forget | Move | Recreate | ResizePool | ShareAddresses | StartKeeperActor
Needed = Iterator[tuple[Repair, float]]


def needed(seen: Observation, waits: Waits) -> Needed:
    """Yield each repair that `seen` calls for, with the seconds after which it is due."""
    for death in seen.deaths:
        yield (Forget(death), 0) if death.is_deliberate else (Restart(death), pause_s(death))
    if not seen.has_keeper_actor:
        yield StartKeeperActor(), 0
    if (survey := seen.survey) is None:
        return
    yield from _stranded(survey, waits)
    yield from _keeper_actor(survey, waits)
    repairs = [*_addresses(survey)]
    if not survey.is_upgrading:  # which stops members itself, and changes their arguments
        repairs += [*_missing_nodes(survey, seen), *_pool(survey)]
    yield from ((one, waits.confirm_s) for one in repairs)


def _stranded(survey: Survey, waits: Waits) -> Needed:
    """Yield a move for each silent member whose machine is on another Ray node than its actor."""
    for member, machine in [*survey.nodes.items(), *survey.coordinators.items()]:
        actor, there = survey.actors.get(member), survey.machines.get(machine)
        if actor is None or actor.answers or not there:
            continue
        if not actor.ray_nodes:
            yield Move(member, actor.id, machine), waits.confirm_s
        elif not actor.ray_nodes <= there:
            # The silence so far counts, or each change of the leader would start the wait again.
            is_counted = member in survey.nodes or not actor.is_pending
            is_long = is_counted and survey.silent_s.get(machine, 0) >= waits.silent_s
            yield Move(member, actor.id, machine), waits.confirm_s if is_long else waits.silent_s


def _addresses(survey: Survey) -> Iterator[Repair]:
    if any(survey.answers(node) and survey.nodes[node] for node in survey.suspected):
        yield ShareAddresses()


def _keeper_actor(survey: Survey, waits: Waits) -> Needed:
    """Yield a new keeper actor if the present one is on a Ray node where no member answers."""
    members = (one for name, one in survey.actors.items() if name != KEEPER_ACTOR)
    used = {ray_node for one in members if one.answers for ray_node in one.ray_nodes}
    if (actor := survey.actors.get(KEEPER_ACTOR)) and used and used.isdisjoint(actor.ray_nodes):
        # One that answers only keeps its machine from being idle.
        yield StartKeeperActor(actor.id), waits.silent_s if actor.answers else waits.confirm_s


def _missing_nodes(survey: Survey, seen: Observation) -> Iterator[Repair]:
    known = {*survey.actors, *(one.member for one in seen.deaths)}
    for node, machine in survey.nodes.items():
        if survey.is_spread and node not in known and machine in survey.machines:
            yield Recreate(node)


def _pool(survey: Survey) -> Iterator[Repair]:
    """Yield at most one change of the pool, so that clients always keep a coordinator."""
    pool, serving = ({*names} - {TEMP_COORDINATOR} for names in (survey.pool, survey.coordinators))
    if survey.homes and not survey.homes.keys() == pool == serving:
        yield ResizePool()
        return
    back = {machine for node, machine in survey.nodes.items() if survey.answers(node)}
    for name in filter(survey.answers, survey.displaced):
        actor, home = survey.actors[name], survey.homes[name]
        is_away = home in survey.machines and actor.ray_nodes.isdisjoint(survey.machines[home])
        if is_away and home in back and _has_another(survey, name):
            yield Move(name, actor.id, home, is_serving=True)
            return


def _has_another(survey: Survey, coordinator: str) -> bool:
    return any(map(survey.answers, survey.coordinators.keys() - {coordinator}))
