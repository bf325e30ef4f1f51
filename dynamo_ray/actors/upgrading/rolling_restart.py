"""The Ray side of a rolling upgrade: query the members, and restart them with the installed code.

Usually a member is stopped and a keeper restarts it. It gets a new entry on the roster if:

- the old actor no longer exists, or
- the settings, the secret or the encryption mode change, as these are the actor's arguments.
"""

import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import ray

from dynamo_ray.actors import fleet, pool
from dynamo_ray.actors.calls.replies import replies
from dynamo_ray.actors.fleet import COORDINATOR, NODE, ClusterInfo
from dynamo_ray.actors.keeper import roster
from dynamo_ray.actors.ray_cluster import placement, scheduling
from dynamo_ray.actors.ray_cluster.scheduling import NAMESPACE
from dynamo_ray.actors.ray_state import rate_limits
from dynamo_ray.actors.upgrading import release_check
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.machines import MACHINE
from dynamo_ray.core.membership.pool import Scaling, serving
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.membership.rolling import (
    GONE,
    TEMP_COORDINATOR,
    MemberState,
    frozen_among,
    in_order,
)
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.core.setting_changes import rate_limits_of, with_values
from dynamo_ray.core.settings import settings_from
from dynamo_ray.errors import ClusterNotFoundError, StepFailedError
from dynamo_ray.ray_adapter import ray_internals

ANSWER_S = 5.0
# Extra time for a live member to report its release, which is slow on a busy machine.
BUSY_S = 15.0
STOP_S = 20.0
# How long to wait for the upgrade lock, which Ray releases shortly after its holder is killed.
ALONE_S = 5.0
SILENT = "it did not answer"
_recreating = threading.Lock()  # or each member of a group would probe all machines


@dataclass(frozen=True, slots=True)
class ObservedCluster:
    """A snapshot of all members' states and releases, from which a rolling restart is planned."""

    place: ClusterInfo
    moving: int  # the number of slots being moved
    described: dict[str, dict[str, Any]]
    members: tuple[MemberState, ...]
    on_roster: frozenset[str]  # the members that keepers restart
    substitute: str = ""  # the state of the temporary coordinator, which is not in `members`
    configs: dict[str, ClusterConfig] = field(default_factory=dict)  # of members that report theirs

    @property
    def outdated(self) -> set[str]:
        """The names of the members that still run with an outdated cluster config."""
        return {name for name, one in self.configs.items() if one != self.place.config}

    @property
    def ring(self) -> Ring:
        return placed(self.place.config, self.place.view).ring

    def aiming_at(self, config: ClusterConfig) -> ObservedCluster:
        return replace(self, place=replace(self.place, config=config))

    def member(self, name: str) -> MemberState:
        return next(one for one in self.members if one.name == name)


def observe(cluster: str) -> ObservedCluster:
    """Query all members of a cluster in parallel for their status and the release they run."""
    place = fleet.lookup.locate(cluster)
    place = replace(place, config=rate_limits.applied_to(place.config))
    nodes, coordinators = (
        fleet.registry.members(cluster, NODE),
        fleet.registry.members(cluster, COORDINATOR),
    )
    handles = nodes | coordinators
    calls = {name: _run_at(one, release_check.running, MACHINE) for name, one in handles.items()}
    described = fleet.polling.brief(handles, place.view, ANSWER_S, is_detailed=True)
    answering = [name for name, one in described.items() if one["state"] != "down"]
    running = replies(calls, 0)
    running |= replies({name: calls[name] for name in answering if name not in running}, BUSY_S)
    for name in answering:
        described[name]["runs"] = running.get(name, {}).get("runs", "")
    place = replace(place, view=fleet.polling.merged(place.view, described.values()))
    slots = placed(place.config, place.view)
    roles = dict.fromkeys(nodes, NODE) | dict.fromkeys(coordinators, COORDINATOR)
    expected = {member.name: NODE for member in slots.ring.members}
    expected |= {record.name: COORDINATOR for record in serving(place.view)}
    expected |= dict.fromkeys(roster.restarting(cluster), COORDINATOR)
    for name in expected.keys() - roles.keys():
        is_due = name in fleet.registry.member_names(
            cluster, expected[name]
        )  # a keeper restarts it
        described[name] = {"state": "down" if is_due else GONE}
    substitute = described.pop(TEMP_COORDINATOR, {"state": ""})["state"]
    members, configs, rates = [], {}, rate_limits_of(place.config.settings)
    for name, role in (expected | roles).items():
        if name in described and (state := described[name]["state"]) != "removed":
            runs = {"runs": "", "machine": "", "encrypt": place.encrypt} | running.get(name, {})
            if own := described[name].get("charter"):
                settings = with_values(settings_from(own["settings"]), rates)
                configs[name] = replace(place.config, settings=settings, revision=own["revision"])
            members.append(MemberState(name, role, state, installed="", **runs))
    on_roster = frozenset(one.member for one in roster.entries(cluster))
    moving = len(slots.under_way)
    newest = max([place.config, *configs.values()], key=lambda one: one.revision)
    place, ordered = replace(place, config=newest), in_order(members)
    return ObservedCluster(place, moving, described, ordered, on_roster, substitute, configs)


def with_installed(observed: ObservedCluster) -> tuple[MemberState, ...]:
    """Return the members, each annotated with the release that is installed on its machine."""
    places = {one.name: (one.machine, "") for one in observed.members}
    results = _run_at_each(observed, places, lambda _: (release_check.installed,))
    silent: dict[str, Any] = {"installed": "", "problem": SILENT}
    return tuple(
        replace(one, **results.get((one.machine, ""), silent)) if one.machine else one
        for one in observed.members
    )


def encryption_problems(observed: ObservedCluster, encrypt: str) -> dict[str, str]:
    """Return {machine: error message} for the machines that cannot use this encryption mode."""
    places = {}
    for one in observed.members:
        host = observed.described[one.name].get("address", "").rpartition(":")[0].strip("[]")
        places[one.name] = one.machine if host else "", host
    results = _run_at_each(observed, places, lambda host: (release_check.tried, encrypt, host, {}))
    trusted = {one["authority"]: machine for (machine, _), one in results.items()}
    if len(trusted) > 1 and not any(one["problem"] for one in results.values()):
        others = {machine: authority for authority, machine in trusted.items()}
        results = _run_at_each(
            observed, places, lambda host: (release_check.tried, encrypt, host, others)
        )
    silent = {"problem": SILENT}
    problems = [(at[0], results.get(at, silent)["problem"]) for at in places.values() if at[0]]
    return {machine: problem for machine, problem in problems if problem}


def _run_at(actor: Any, function: Callable[..., Any], *args: Any) -> Any:
    return actor.__ray_call__.remote(function, *args)


def _run_at_each(
    observed: ObservedCluster,
    places: Mapping[str, tuple[str, str]],
    what: Callable[[str], tuple[Any, ...]],
) -> dict[tuple[str, str], dict[str, Any]]:
    # Calls one member per (machine, host) pair. `what(host)` gives the function and its arguments.
    results: dict[tuple[str, str], dict[str, Any]] = {}
    waiting = [one for one in observed.members if places[one.name][0]]
    while first := {places[one.name]: one for one in reversed(waiting)}:
        calls = {}
        for place, one in first.items():
            with suppress(ClusterNotFoundError):  # it is just restarting
                handle = fleet.registry.find(observed.place.config.name, one.role, one.name)
                calls[place] = _run_at(handle, *what(place[1]))
        results |= replies(calls, release_check.LOAD_S + ANSWER_S)
        waiting = [o for o in waiting if o not in first.values() and places[o.name] not in results]
    return results


def describe(cluster: str, member: MemberState) -> dict[str, Any]:
    try:
        handle = fleet.registry.find(cluster, member.role, member.name)
    except ClusterNotFoundError:
        return {"state": GONE}
    described = fleet.polling.describe({member.name: handle}, ANSWER_S)[member.name]
    if described["state"] == "up":
        call = _run_at(handle, release_check.running, MACHINE)
        described |= replies({member.name: call}, ANSWER_S).get(member.name, {})
    return described


@contextmanager
def upgrade_lock(cluster: str) -> Iterator[None]:
    """Hold the cluster's upgrade lock. Raises UnavailableError if another upgrade holds it."""
    options, own = scheduling.helper({}, f"{cluster}/upgrade"), scheduling.own_environment()
    deadline = time.monotonic() + ALONE_S
    while (lock := scheduling.create_actor(release_check.UpgradeLock, options, (), own)) is None:
        if time.monotonic() > deadline:
            why = "no member may be stopped now: another upgrade or restart is under way"
            raise StepFailedError(f"{why}; try again when it has ended")
        time.sleep(fleet.timeouts.GONE_POLL_S)
    try:
        yield
    finally:
        ray.kill(lock)


def is_upgrading(cluster: str) -> bool:
    lock = {"name": f"{cluster}/upgrade", "namespace": NAMESPACE}
    return lock in ray.util.list_named_actors(all_namespaces=True)


def start_substitute(observed: ObservedCluster, encrypt: str) -> None:
    """Start a temporary coordinator to serve clients while the only regular one restarts."""
    place = replace(observed.place, encrypt=encrypt)
    ends = (TEMP_COORDINATOR,) if observed.substitute else ()
    change = Scaling((*_pool(observed), TEMP_COORDINATOR), (TEMP_COORDINATOR,), ends)
    pool.scale(place, change, place.host)


def stop_substitute(observed: ObservedCluster) -> None:
    change = Scaling(_pool(observed), (), (TEMP_COORDINATOR,))
    pool.scale(observed.place, change, observed.place.host)


def _pool(observed: ObservedCluster) -> tuple[str, ...]:
    return tuple(one.name for one in observed.members if one.role == COORDINATOR)


def restart(observed: ObservedCluster, member: MemberState, encrypt: str) -> None:
    """Stop a member and trigger its restart with the installed code, without waiting for it."""
    cluster = observed.place.config.name
    place = replace(observed.place, encrypt=encrypt)
    is_coordinator = member.role == COORDINATOR
    if member.state != GONE:
        handle = fleet.registry.find(cluster, member.role, member.name)
        own = replies({0: _run_at(handle, release_check.environment)}, BUSY_S)
        place = replace(place, environment=own.get(0))
        closing = handle.leave.remote(pool.LEAVE_S) if is_coordinator else handle.stop.remote()
        ray.wait([closing], timeout=STOP_S)
        is_kept = member.name in observed.on_roster - observed.outdated
        is_same = is_kept and member.encrypt == encrypt
        if is_same and not observed.described[member.name].get("has_new_secret"):
            entries = (one for one in roster.entries(cluster) if one.member == member.name)
            return fleet.creating.kill_to_restart(entries, handle, None)
    if is_coordinator:  # it has left the view, so an interruption would leave no trace of it
        roster.note_restart(cluster, member.name)
    fleet.stopping.remove(cluster, member.role, [member.name])
    host = "" if place.has_machines else place.host
    with _recreating:
        fleet.creating.recreate(place, member.role, member.name, folder_of(observed), host)
    if is_coordinator:
        roster.forget_restart(cluster, member.name)


def frozen(observed: ObservedCluster, names: Collection[str]) -> list[str]:
    """Return those of the members `names` that have a process, which answers nobody."""
    named = (one for one in observed.members if one.name in names)
    found = frozen_among(named, observed.described)
    return [name for name in found if name in observed.on_roster and _process_of(observed, name)]


def _process_of(observed: ObservedCluster, name: str) -> tuple[Any, str, int] | None:
    """Return a member's actor, Ray node and pid, or None if it has no process."""
    with suppress(ClusterNotFoundError):  # a keeper is about to restart it
        handle = fleet.registry.find(observed.place.config.name, observed.member(name).role, name)
        process = scheduling.in_ray(ray_internals.actor_process, ray_internals.actor_id(handle))
        return (handle, *process) if process and process[1] else None
    return None


def kill_frozen(observed: ObservedCluster, name: str) -> None:
    """Kill a member without asking it to stop. A keeper restarts it."""
    if process := _process_of(observed, name):
        handle, ray_node, pid = process
        placement.kill_process(ray_node, pid)  # first, or it could keep its directory locked
        entries = (one for one in roster.entries(observed.place.config.name) if one.member == name)
        if scheduling.in_ray(ray_internals.actor_process, ray_internals.actor_id(handle)):
            fleet.creating.kill_to_restart(entries, handle, None)


def restart_keeper_actor(cluster: str) -> None:
    """Have Ray restart the keeper actor, with the installed code."""
    with suppress(ValueError):  # a member is about to create it
        ray.kill(scheduling.named_actor(fleet.registry.keeper_name(cluster)), no_restart=False)


def folder_of(observed: ObservedCluster) -> Path:
    """Return the cluster's data directory. Raises UnavailableError if no node has reported it."""
    if not (folders := fleet.polling.data_dirs(observed.described)):
        raise StepFailedError(
            "the upgrade cannot find the data directory of cluster"
            f" {observed.place.config.name!r}, because no storage node answers; check the nodes"
            " with `dynamo-ray status`",
        )
    return min(folders)
