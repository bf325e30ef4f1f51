"""The roster: the members that should run, kept in Ray's key-value store.

    CLUSTER/ROLE/MEMBER/ENTRY         the arguments of the member's actors
    CLUSTER/ROLE/MEMBER/ENTRY/ACTOR   a `Life`: how that actor was started
    CLUSTER/ROLE/MEMBER/ENTRY/ran/    the release that last ran the member, after an upgrade
    CLUSTER/start-JOB                 while a `start` in that job of Ray is creating the members
    CLUSTER/adding-MEMBER             an `Addition`, until its `node add` has ended by itself
    CLUSTER/restarting-MEMBER         while a rolling restart replaces a coordinator's entry
    CLUSTER/head                      the id of the head that last counted the packages' users

ENTRY is random, and new whenever the member gets new arguments. A keeper adds no entry when it
restarts a member, so one that was paused cannot bring back what a command has ended or changed.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from typing import Any, NamedTuple

import msgpack

from dynamo_ray.actors.ray_cluster import scheduling
from dynamo_ray.core.keeper.observation import Death
from dynamo_ray.core.keeper.restarts import failures_after
from dynamo_ray.core.release import OWN, Release
from dynamo_ray.errors import UnavailableError
from dynamo_ray.ray_adapter import ray_internals

NAMESPACE = b"dynamo_ray/roster"
LIFE = "life"  # the key under which an actor finds its Life in its first argument
NO_MEMORY = "Ray killed it, because its machine ran out of memory"


@dataclass(frozen=True)
class Life:
    """The placement, environment and history with which an actor of a member starts."""

    entry: str = ""  # the key of its entry
    where: scheduling.Where = field(default_factory=dict)
    environment: scheduling.Environment = field(default_factory=dict)
    is_restart: bool = False
    failures: int = 0  # as in Death
    cause: str = ""  # why the actor before it ended, if Ray knows more than that it did
    is_moved: bool = False  # whether it was ended so that the next one starts at `where`
    entered_ms: int = 0  # the Unix time of its entry


def life_from(data: Mapping[str, Any]) -> Life:
    """Build a Life from its `vars`, ignoring the fields of later releases."""
    return Life(**{one.name: data[one.name] for one in fields(Life) if one.name in data})


class Entry(NamedTuple):
    cluster: str
    role: str
    member: str
    id: str
    actors: tuple[str, ...] = ()

    @property
    def actor_name(self) -> str:
        return f"{self.cluster}/{self.role}/{self.member}"

    @property
    def key(self) -> str:
        return f"{self.actor_name}/{self.id}"


class Ended(NamedTuple):
    """An entry whose actors are all dead, and the life of its next one."""

    entry: Entry
    death: Death
    life: Life


class Addition(NamedTuple):
    """A `node add`: its arguments, what it has chosen, and when and in which job it began."""

    given: list[Any]
    member: list[Any]
    folder: str
    began_s: float
    job: str  # "" once it has been interrupted


def entries(cluster: str = "") -> list[Entry]:
    """Return the entries of a cluster, or of all."""
    keys = [key.split("/") for key in _keys(cluster and f"{cluster}/")]
    actors: dict[tuple[str, ...], list[str]] = {tuple(key): [] for key in keys if len(key) == 4}
    for *key, actor in keys:
        actors.get(tuple(key), []).append(actor)
    return [Entry._make([*key, tuple(ids)]) for key, ids in actors.items()]


def record(life: Life, actor: str, args: Sequence[Any]) -> bool:
    """Record a new actor, and return whether its member is still wanted.

    Both the actor and its creator call this, since the one may wait for its machine, and the other
    be killed.
    """
    _put(f"{life.entry}/{actor}", vars(life))
    if not life.is_restart:
        _put(life.entry, list(args))
    elif life.entry not in _keys(life.entry):
        forget(life.entry)
        return False
    return True


def last_release(life: Life) -> Release | None:
    """Return the release that last ran a member, or None if it was that of its entry."""
    return Release(*found) if (found := _get(f"{life.entry}/ran/")) else None


def note_release(life: Life) -> None:
    _put(f"{life.entry}/ran/", [*OWN], overwrite=True)


def arguments(entry: Entry) -> list[Any] | None:
    """Return the arguments of an entry's actors, or None if it has left the roster."""
    found: list[Any] | None = _get(entry.key)
    return found


def note_move(entry: Entry, actor: str, where: scheduling.Where | None) -> None:
    """Record that `actor` is about to be killed, and its member to start again at `where`."""
    if life := _life_of(entry, actor) or _first_life(entry):
        life = replace(life, where=life.where if where is None else where, is_moved=True)
        _put(f"{entry.key}/{actor}", vars(life), overwrite=True)


def ended(entry: Entry) -> Ended | None:
    """Return how the latest actor of an entry has ended, or None if it has a live one."""
    records = {one: scheduling.in_ray(ray_internals.actor_record, one) for one in entry.actors}
    if not all(one.is_dead for one in records.values()):
        return None
    actor = max(records, key=lambda one: records[one].ended_s, default="")
    # Read after the death, or a move could begin in between, and pass for a deliberate end.
    if (life := _life_of(entry, actor) if actor else _first_life(entry)) is None:
        return None  # another keeper has restarted it
    end = records[actor] if actor and not life.is_moved else ray_internals.ActorRecord()
    failures = failures_after(life.failures, end.lived_s, end.lacked_memory)
    cause = f"Ray could not start it ({end.reason})" if end.lived_s is None else ""
    cause = NO_MEMORY if end.lacked_memory else cause
    life = replace(life, is_restart=True, failures=failures, cause=cause, is_moved=False)
    return Ended(entry, Death(entry.member, actor, end.was_killed, failures), life)


def last_life(entry: Entry) -> Life | None:
    """Return the life of one of an entry's actors. Keepers forget all but the latest."""
    return _life_of(entry, entry.actors[-1]) if entry.actors else None


def is_wanted(entry: Entry) -> bool:
    """Return whether the member of an entry runs, or is going to be restarted."""
    return not end.death.is_deliberate if (end := ended(entry)) else entry.key in _keys(entry.key)


def note_start(cluster: str) -> None:
    if job := scheduling.own_job():
        _put(f"{cluster}/start-{job}", time.time(), overwrite=True)
    with suppress(UnavailableError):  # the packages are then pinned needlessly
        _put(f"{cluster}/head", scheduling.head_id(), overwrite=True)


def keep_packages(cluster: str) -> None:
    """Keep the members' packages in a head that has restarted, and forgotten who uses them.

    It would delete them with the first actor that is created after that, and ends.
    """
    if (head := scheduling.head_id()) != _get(f"{cluster}/head"):
        lives = filter(None, map(_first_life, entries(cluster)))
        for uri in {uri for one in lives for uri in ray_internals.packages_of(one.environment)}:
            ray_internals.pin_package(uri)
        _put(f"{cluster}/head", head, overwrite=True)


def note_end_of_start(cluster: str, only_own: bool = False) -> None:
    if (job := scheduling.own_job()) or not only_own:
        forget(f"{cluster}/start-{job if only_own else ''}")


def dead_start_age_s(cluster: str) -> float | None:
    """Return how long ago a start began whose program has ended midway, or None if none has."""
    keys = _keys(f"{cluster}/start-")
    if not keys or not all(_has_ended(key.rpartition("-")[2]) for key in keys):
        return None
    return time.time() - max(float(_get(key) or 0) for key in keys)


def note_addition(cluster: str, addition: Addition) -> None:
    _put(f"{cluster}/adding-{addition.member[1]}", [*addition], overwrite=True)


def forget_addition(cluster: str, member: str) -> None:
    ray_internals.kv_del(f"{cluster}/adding-{member}", NAMESPACE)


def interrupted_additions(cluster: str) -> list[Addition]:
    rows = filter(None, map(_get, _keys(f"{cluster}/adding-")))
    found = (Addition(*row[: len(Addition._fields)]) for row in rows)
    return [one for one in found if not one.job or _has_ended(one.job)]


def note_restart(cluster: str, coordinator: str) -> None:
    _put(f"{cluster}/restarting-{coordinator}", True)


def forget_restart(cluster: str, coordinator: str) -> None:
    ray_internals.kv_del(f"{cluster}/restarting-{coordinator}", NAMESPACE)


def restarting(cluster: str) -> set[str]:
    """Return the coordinators whose entry a rolling restart has begun to replace."""
    prefix = f"{cluster}/restarting-"
    return {key.removeprefix(prefix) for key in _keys(prefix)}


def _has_ended(job: str) -> bool:
    return scheduling.in_ray(ray_internals.has_job_ended, job)


def forget(prefix: str, but: str = "") -> None:
    """Delete the keys with a prefix, except those of the entry `but`."""
    for key in _keys(prefix):  # an entry goes before its actors, which say why it ended
        if not (but and key.startswith(but)):
            ray_internals.kv_del(key, NAMESPACE)


def remove(cluster: str, members: Collection[str]) -> None:
    for entry in entries(cluster):
        if entry.member in members:
            forget(entry.key)


def _life_of(entry: Entry, actor: str) -> Life | None:
    return life_from(data) if (data := _get(f"{entry.key}/{actor}")) else None


def _first_life(entry: Entry) -> Life | None:
    return life_from(args[0][LIFE]) if (args := arguments(entry)) else None


def _keys(prefix: str) -> list[str]:
    return sorted(key.decode() for key in ray_internals.kv_list(prefix, NAMESPACE))


def _get(key: str) -> Any:
    return msgpack.unpackb(packed) if (packed := ray_internals.kv_get(key, NAMESPACE)) else None


def _put(key: str, value: Any, overwrite: bool = False) -> None:
    ray_internals.kv_put(key, msgpack.packb(value), NAMESPACE, overwrite)
