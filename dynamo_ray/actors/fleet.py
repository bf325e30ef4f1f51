"""Creating, finding and stopping the Ray actors of a cluster.

All members are detached actors, share one namespace, and are named `CLUSTER/ROLE/MEMBER`. A member
that dies gets a new actor from a keeper, as long as it is on the roster. Ray never retries an actor
call, but a call that was reported as failed may still run later. Every wait for Ray in this module
has a timeout.
"""

from __future__ import annotations

import contextlib
import logging
import os
import random
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce
from itertools import groupby
from pathlib import Path
from typing import Any

import ray

from dynamo_ray._compat import ray_internals
from dynamo_ray.actors.calls import briefing, identity
from dynamo_ray.actors.calls.replies import replies, result_of
from dynamo_ray.actors.hosting.actor_stub import KEEPER, restartable
from dynamo_ray.actors.keeper import roster
from dynamo_ray.actors.ray_cluster import attaching, log_filter, placement, scheduling
from dynamo_ray.actors.ray_cluster.job_environment import members_environment
from dynamo_ray.actors.ray_cluster.scheduling import NAMESPACE, Environment, Where
from dynamo_ray.actors.ray_state import pool_setting
from dynamo_ray.actors.upgrading.release_check import installed
from dynamo_ray.core.cluster_state import InRay, State, refusal
from dynamo_ray.core.keeper.observation import KEEPER_ACTOR
from dynamo_ray.core.keeper.restarts import STOP_ROUNDS
from dynamo_ray.core.membership.cluster_config import ClusterConfig, config_from
from dynamo_ray.core.membership.health import grouped_advice
from dynamo_ray.core.membership.levels import published_level
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import View, merge_views, view_from
from dynamo_ray.core.membership.pool import default_pool, serving
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.slots import placed
from dynamo_ray.errors import (
    BadRequestError,
    ClusterExistsError,
    ClusterNotFoundError,
    DynamoError,
    StepFailedError,
    steps,
)
from dynamo_ray.profiles.lookup import SilentClusterError
from dynamo_ray.server.node.recovery_progress import describe_recovery
from dynamo_ray.wire.keys import client_token

NODE, COORDINATOR = "node", "coordinator"
STARTING_STATES = ("starting", "recovering")
READ_ONLY = "read-only"  # a node on a full disk, which still serves its data
SERVING = ("up", READ_ONLY)
CALL_S = 15.0
HEDGE_S = 1.0
# How long startup may go without progress. Reading data during recovery counts as progress.
START_S = 60.0
POLL_S = 2.0
RETRY_S = 300.0  # later, clients may depend on what an interrupted start has brought up
TRY_VARIABLE = "DYNAMO_RAY_TRY"
GONE_S, GONE_POLL_S = 30.0, 0.05
_log = logging.getLogger("dynamo_ray.start")
_advised: set[str] = set()
CLASSES = {
    NODE: restartable("NodeActor", "weigh", "snapshot"),
    COORDINATOR: restartable("CoordinatorActor", "leave"),
}
KEEPER_CLASS = restartable("KeeperActor", module=KEEPER)


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """A cluster's config, view and secrets: all that is needed to reach it or to start members."""

    config: ClusterConfig
    view: View
    secrets: list[bytes] = field(repr=False)
    node_memory: str = ""
    encrypt: str = ""
    spread_dir: str = ""  # the data directory, if the machines are named by their disks
    ports: str = ""  # the range in which members listen, or "" for any port
    # The `runtime_env` of new members, or None to derive it from the caller's.
    environment: Environment | None = field(default=None, repr=False)

    def founding(self) -> dict[str, Any]:
        return {
            "charter": self.config.to_dict(),
            "secrets": self.secrets,
            "view": self.view.to_rows(),
            "node_memory": self.node_memory,
            "encrypt": self.encrypt,
            "spread_dir": self.spread_dir,
            "ports": self.ports,
        }

    @property
    def has_machines(self) -> bool:
        """Whether the nodes are on named machines. Otherwise all members run on Ray's head."""
        return bool(self.spread_dir) or any(one.machine for one in self.config.members)

    @property
    def token(self) -> str:
        return client_token(self.secrets[0])

    @property
    def host(self) -> str:
        return [*serving(self.view), *self.view.nodes().values()][0].host

    @property
    def addresses(self) -> list[str]:
        records = [*serving(self.view), *self.view.nodes().values()]
        return [f"{record.host}:{record.port}" for record in records]


def info_from(founding: Mapping[str, Any]) -> ClusterInfo:
    """Build a ClusterInfo from what a member of any release was created with, or reports."""
    config, view = config_from(founding["charter"]), view_from(founding["view"])
    config = replace(config, deployment_id=founding.get("deployment_id", b""))
    rest = (founding.get(name, "") for name in ("node_memory", "encrypt", "spread_dir", "ports"))
    return ClusterInfo(config, view, founding["secrets"], *rest)


def known_machines(info: ClusterInfo) -> list[Machine]:
    """Return the machines that are set up to host storage nodes and that currently respond."""
    if not info.has_machines:
        return []
    return placement.named_disks(info.spread_dir) if info.spread_dir else placement.machines()


def default_homes(info: ClusterInfo) -> dict[str, str]:
    nodes = placed(info.config, info.view).ring.members
    return default_pool(nodes, info.config.nodes_per_machine)


def coordinator_homes(info: ClusterInfo) -> dict[str, str]:
    """Return each coordinator's assigned machine, or {} if coordinators are scaled by hand."""
    return default_homes(info) if pool_setting.is_automatic(info.config.cluster_id) else {}


def create_node(
    info: ClusterInfo, member: Member, data_dir: str, host: str = "", is_new: bool = False
) -> Any:
    """Create the Ray actor of a storage node, and return its handle.

    Set `is_new` if the whole cluster is new, so that the node does not mistake its empty data
    directory for data loss. Raises ClusterExistsError if the actor already exists.
    """
    where, founding = placement.pinned(member.machine), {**info.founding(), "first_start": is_new}
    return create(info, NODE, member.name, where, founding, row_of(member), data_dir, host)


def create_coordinator(
    info: ClusterInfo, name: str, machines: Sequence[Machine], host: str = "", home: str = ""
) -> Any:
    """Create the Ray actor of a coordinator, preferably on one of `machines`; return its handle.

    The machine named `home` is the first choice. The coordinator listens at `host`, by default its
    machine's address. Raises ClusterExistsError if the actor already exists.
    """
    names = [machine.name for machine in machines]
    turn = int(name[1:]) - 1 if name[1:].isdecimal() else 0
    where = placement.preferred(names.index(home) if home in names else turn, machines)
    where = where if info.has_machines else placement.pinned("")
    return create(info, COORDINATOR, name, where, info.founding(), name, host)


def recreate(place: ClusterInfo, role: str, name: str, folder: Path, host: str = "") -> None:
    if role == COORDINATOR:
        home = coordinator_homes(place).get(name, "")
        create_coordinator(place, name, known_machines(place), host, home)
        return
    if place.spread_dir:
        placement.named_disks(place.spread_dir)  # finds the Ray node to pin the actor to
    for member in placed(place.config, place.view).ring.members:
        if member.name == name:
            if place.spread_dir and not member.machine:  # its cluster is spreading from Ray's head
                heads = (one for one in placement.inspected(place.spread_dir) if one.is_head)
                member = replace(member, machine=next((one.disk.name for one in heads), ""))
            create_node(place, member, str(folder / name), host)


def remove(cluster: str, role: str, names: Collection[str]) -> None:
    """Kill these members for good, and wait until their names are free."""
    roster.remove(cluster, names)
    deadline = time.monotonic() + GONE_S
    while (left := {*names} & {*actor_names(cluster)}) and time.monotonic() < deadline:
        for name in left:
            with contextlib.suppress(ClusterNotFoundError):  # it is gone already
                ray.kill(find(cluster, role, name), no_restart=True)
        time.sleep(GONE_POLL_S)


def create(info: ClusterInfo, role: str, name: str, where: Where, *args: Any) -> Any:
    """Create a member's actor and return its handle, without waiting for it to start.

    Raises ClusterExistsError if the name is taken.
    """
    entry = roster.Entry(info.config.name, role, name, os.urandom(8).hex())
    environment = members_environment() if info.environment is None else info.environment
    life = roster.Life(entry.key, where, environment, entered_ms=time.time_ns() // 1_000_000)
    if (handle := _start(entry, life, *args)) is None:
        raise ClusterExistsError(
            f"{role} {name!r} of cluster {entry.cluster!r} exists already, perhaps because another"
            " process has just started it; use `attach` to get the running cluster"
        )
    roster.forget(f"{entry.actor_name}/", but=entry.key)
    return handle


def restart(ended: roster.Ended) -> None:
    """Give a dead member a new actor, unless it has one by now, or has left the roster."""
    entry, life = ended.entry, ended.life
    if (args := roster.arguments(entry)) and _start(entry, life, *args) is not None:
        for actor in entry.actors:
            roster.forget(f"{entry.key}/{actor}")


def _start(entry: roster.Entry, life: roster.Life, founding: Mapping[str, Any], *rest: Any) -> Any:
    if life.is_restart:  # after a downgrade, the actor does not know that
        founding = {**founding, "first_start": False}
    args = {**founding, roster.LIFE: vars(life)}, *rest
    options = scheduling.member(entry.actor_name, placement.or_waiting(life.where))
    environment = life.environment
    # Ray deletes the packages of a job that has ended when their last actor dies. So every third
    # of a series of failed starts tries those of the keeper.
    if life.failures and life.failures % 3 == 0 and life.cause != roster.NO_MEMORY:
        environment = scheduling.own_environment() | {"env_vars": environment.get("env_vars", {})}
    # Ray remembers a failed environment for ten minutes or more, so each try gets a new one.
    if environment.keys() - {"env_vars"}:
        variables = {**environment.get("env_vars", {}), TRY_VARIABLE: os.urandom(4).hex()}
        environment = {**environment, "env_vars": variables}
    handle = scheduling.create_actor(CLASSES[entry.role], options, args, environment)
    if handle is not None and not roster.record(life, ray_internals.actor_id(handle), args):
        ray.kill(handle)
    return handle


def kill_to_restart(entries: Iterable[roster.Entry], handle: Any, where: Where | None) -> None:
    """Kill a member's actor so that a keeper restarts it: at `where`, or else where it was."""
    for entry in entries:
        roster.note_move(entry, ray_internals.actor_id(handle), where)
    ray.kill(handle)


def end_own_actor() -> None:
    ray.kill(ray.get_runtime_context().current_actor)


def keeper_name(cluster: str) -> str:
    return f"{cluster}/keeper"


def create_keeper_actor(cluster: str, cluster_id: bytes) -> None:
    """Create the keeper actor beside the calling member, unless it exists."""
    options = scheduling.keeper_actor(keeper_name(cluster), placement.near_here())
    scheduling.create_actor(
        KEEPER_CLASS, options, [cluster, cluster_id], scheduling.own_environment()
    )


def _end_keeper_actor(cluster: str) -> None:
    with contextlib.suppress(ValueError):
        ray.kill(scheduling.named_actor(keeper_name(cluster)))


def find(cluster: str, role: str, name: str) -> Any:
    """Return the handle of a member's actor. Raises ClusterNotFoundError if there is none."""
    try:
        return scheduling.named_actor(f"{cluster}/{role}/{name}")
    except ValueError as error:
        raise ClusterNotFoundError(
            f"cluster {cluster!r} has no {role} {name!r} in Ray; `dynamo-ray status` lists its"
            " members"
        ) from error


def clusters() -> list[str]:
    return sorted({parts[0] for parts in _members()})


def member_names(cluster: str, role: str) -> list[str]:
    return sorted(name for *where, name in _members(cluster) if where == [cluster, role])


def presence(cluster: str) -> InRay:
    """Return what this Ray has of a cluster. Whether its members answer, only `locate` shows."""
    pool = member_names(cluster, COORDINATOR)
    if not (names := member_names(cluster, NODE) + pool):
        return InRay.NOTHING
    age_s = roster.dead_start_age_s(cluster)
    if not actor_names(cluster) or (age_s is not None and (age_s < RETRY_S or not pool)):
        return InRay.REMAINS
    has_stopped = _have_stopped(cluster, names[:2]) and _have_stopped(cluster, names[2:])
    return InRay.REMAINS if has_stopped else InRay.WAITING


def _have_stopped(cluster: str, names: Sequence[str]) -> bool:
    """Return whether these members have closed their servers, and only wait to be killed."""
    actors = actor_names(cluster)
    with contextlib.suppress(KeyError, ValueError, ray.exceptions.RayError):  # one has died
        calls = [scheduling.named_actor(actors[name]).describe.remote() for name in names]
        while calls:
            done, calls = ray.wait(calls, timeout=POLL_S)
            if not done or ray.get(done[0])["state"] != "ending":
                return False
        return True
    return False


def why_down(cluster: str) -> dict[str, str]:
    """Return why members on the roster have no actor or a failed one, as far as Ray knows."""
    found = {}
    for entry in roster.entries(cluster):
        ended = roster.ended(entry)
        if life := ended.life if ended else roster.last_life(entry):
            found[entry.member] = life.cause
    for name, one in describe(members(cluster), HEDGE_S).items():
        found[name] = one.get("problem") or found.get(name, "")
    return {name: why for name, why in sorted(found.items()) if why}


def _members(cluster: str = "") -> list[list[str]]:
    """Return [cluster, role, name] of the members that have an actor, or are about to get one."""
    names = {*_actor_names()}
    for entry in roster.entries(cluster):
        if entry.actor_name not in names and roster.is_wanted(entry):
            names.add(entry.actor_name)
    return [name.split("/") for name in names if name.count("/") == 2]


def _actor_names() -> list[str]:
    attaching.attach_ray()
    named = ray.util.list_named_actors(all_namespaces=True)
    return [one["name"] for one in named if one["namespace"] == NAMESPACE]


def actor_names(cluster: str) -> dict[str, str]:
    """Return the names of a cluster's live and pending actors, by member."""
    names = [name for name in _actor_names() if name.startswith(f"{cluster}/")]
    found = {name.split("/")[2]: name for name in names if name.count("/") == 2}
    return found | {KEEPER_ACTOR: keeper_name(cluster)} if keeper_name(cluster) in names else found


def locate(cluster: str, first: Collection[str] = ()) -> ClusterInfo:
    """Return a cluster's config, view and secrets, as reported by the first member to answer.

    The members named in `first` are asked before the others.
    """
    members = [(role, name) for role in (COORDINATOR, NODE) for name in member_names(cluster, role)]
    random.shuffle(members)  # spreads the clients' lookups
    members.sort(key=lambda one: (one[1] not in first, one[0] == NODE))
    calls: list[Any] = []
    info = None
    deadline = time.monotonic() + CALL_S
    while (members or calls) and (left_s := deadline - time.monotonic()) > 0:
        if members:
            role, name = members.pop(0)
            try:
                calls.append(find(cluster, role, name).introduce.remote())
            except ClusterNotFoundError:  # it has just left, or is about to be restarted
                if name in member_names(cluster, role) and actor_names(cluster):
                    members.append((role, name))
                    time.sleep(GONE_POLL_S)
        wait_s = min(left_s, HEDGE_S) if members else left_s
        done, calls = ray.wait(calls, timeout=wait_s) if calls else ([], [])
        for call in done:
            with contextlib.suppress(ray.exceptions.RayError):
                info = info_from(result_of(call))
                identity.check(cluster, [info.config.cluster_id.hex()])
                # While a cluster spreads, only the members that have restarted know `spread_dir`.
                if info.has_machines or not any(one.machine for one in info.view.nodes().values()):
                    return info
    if info:
        return info
    if (found := presence(cluster)) is not InRay.NOTHING:
        state = State.ABANDONED if found is InRay.REMAINS else State.RESTARTING
        why = next((f"{name}: {why}" for name, why in why_down(cluster).items()), "")
        raise SilentClusterError(refusal(cluster, state, why))
    raise ClusterNotFoundError(
        f"no cluster {cluster!r} answers in the Ray cluster at "
        f"{attaching.ray_address()}; start it, or check RAY_ADDRESS"
    )


def survey(cluster: str) -> tuple[ClusterInfo, dict[str, dict[str, Any]]]:
    """Query all nodes; return (ClusterInfo with up-to-date membership, short status by node)."""
    place = locate(cluster)
    described = brief(members(cluster, NODE), place.view, POLL_S)
    return replace(place, view=merged(place.view, described.values())), described


def members(cluster: str, *roles: str) -> dict[str, Any]:
    found = {}
    for role in roles or (COORDINATOR, NODE):
        for name in member_names(cluster, role):
            with contextlib.suppress(ClusterNotFoundError):  # the actor has just exited
                found[name] = find(cluster, role, name)
    return found


def describe(actors: Mapping[str, Any], timeout_s: float) -> dict[str, dict[str, Any]]:
    answers = _ask({name: one.describe.remote() for name, one in actors.items()}, timeout_s)
    return {name: answers.get(name, {"state": "down"}) for name in actors}


def brief(
    actors: Mapping[str, Any], known: View, timeout_s: float, is_detailed: bool = False
) -> dict[str, dict[str, Any]]:
    """Fetch a short status from each actor, and return {actor name: status}.

    A status includes the actor's view of the cluster membership. To keep replies small, actors send
    only the parts of their view that differ from the caller's view, `known`.
    """
    digests = briefing.digests(known.to_rows())
    calls = {
        name: one.__ray_call__.remote(briefing.brief, digests, is_detailed)
        for name, one in actors.items()
    }
    answers = _ask(calls, timeout_s)
    return {name: answers.get(name, {"state": "down"}) for name in actors}


def _ask(calls: dict[str, Any], timeout_s: float) -> dict[str, Any]:
    answers = replies(calls, timeout_s)
    for name in calls.keys() - answers.keys():
        ray.cancel(calls[name])  # or calls to an actor that waits for its machine would pile up
    return answers


def merged(view: View, described: Iterable[Mapping[str, Any]]) -> View:
    # Most members report the same, and decoding takes much longer than comparing.
    distinct = (rows for rows, _ in groupby(one["view"] for one in described if "view" in one))
    return reduce(merge_views, map(view_from, distinct), view)


def publish(cluster: str, view: View) -> None:
    send_view(list(members(cluster).values()), view)


def announce_settings(cluster: str) -> None:
    """Tell the members that a setting in Ray's key-value store has changed."""
    actors = members(cluster).items()
    _ask({name: one.__ray_call__.remote(briefing.reread_settings) for name, one in actors}, HEDGE_S)


def publish_within(
    cluster: str, view: View, statuses: Mapping[str, Mapping[str, Any]], within_s: float
) -> None:
    """Send a membership view to the serving nodes, which ignore it if it arrives too late.

    Each node's deadline is `within_s` seconds after the timestamp of its status in `statuses`.
    """
    rows, calls = view.to_rows(), {}
    for name, one in statuses.items():
        if one["state"] in SERVING:
            call = find(cluster, NODE, name).__ray_call__
            calls[name] = call.remote(briefing.learn_before, rows, one["time"] + within_s)
    replies(calls, CALL_S)


def data_dirs(statuses: Mapping[str, Mapping[str, Any]]) -> list[Path]:
    """Return the parent of each node's data directory, skipping nodes that reported none."""
    return [Path(one["data_dir"]).parent for one in statuses.values() if "data_dir" in one]


def dir_for_new_node(
    cluster: str, machine: str, view: View, statuses: Mapping[str, Mapping[str, Any]]
) -> Path:
    """Return the data directory for a new node. Raises if the release on `machine` is too old."""
    if not (folders := data_dirs(statuses)):
        raise StepFailedError(
            "cannot choose a directory for the new node, because no storage node of cluster"
            f" {cluster!r} answers; check the nodes with `dynamo-ray status`",
        )
    if machine:
        check_release(machine, view)
    return folders[0]


def check_release(machine: str, view: View) -> None:
    """Raise BadRequestError if the dynamo-ray installed on `machine` is too old for the cluster."""
    needed = min(map(published_level, view.nodes().values()), default=0)
    found = placement.do_on(machine, installed, None, is_slow=True)  # it starts a second process
    if found.get("installed_level", needed) < needed:
        raise BadRequestError(
            f"machine {machine!r} has dynamo-ray {found['installed']} with feature level"
            f" {found['installed_level']}, but the cluster uses level {needed}; install the"
            " cluster's release there first"
        )


def join(
    cluster: str, member: Member, data_dir: str, view: View, is_repeated: bool = False
) -> None:
    """Start a new node in a running cluster and wait until it is up.

    If that fails or is interrupted, the node is stopped, unless it has already joined the ring.
    If the call `is_repeated`, the node may have an actor already.
    """
    place, _ = survey(cluster)
    hosts = [record.host for record in place.view.nodes().values()]
    place = replace(place, view=placed(place.config, place.view).learn(view).view)
    host = "" if member.machine else max(sorted(set(hosts)), key=hosts.count)
    # Not `is_new`: the node cannot yet prove that it holds the data of its slots.
    try:
        handle = create_node(place, member, data_dir, host)
    except ClusterExistsError:
        if not is_repeated:
            raise
        handle = find(cluster, NODE, member.name)
    try:
        wait_until_up({member.name: handle})
    except BaseException:
        end(cluster, member.name)  # first, so that it cannot join after the check
        with contextlib.suppress(DynamoError):  # the first error says more
            if member.node in survey(cluster)[0].view.nodes():
                remove(cluster, NODE, [member.name])
                create_node(place, member, data_dir, host)
                steps.note("added node", member.name)
        raise


def set_weight(cluster: str, node: str, weight: float, if_record: bytes = b"") -> None:
    """Set a node's weight in the ring. Raises UnavailableError unless the node has saved it."""
    given = (weight, if_record) if if_record else (weight,)  # older releases take only a weight
    try:
        is_saved = ray.get(find(cluster, NODE, node).weigh.remote(*given), timeout=CALL_S)
    except (ray.exceptions.RayError, TimeoutError) as error:
        raise StepFailedError(
            f"cannot set the weight of node {node!r} in cluster {cluster!r}, because the node does"
            " not answer; check its state with `dynamo-ray status`",
        ) from error
    if is_saved is False:  # older releases return None
        raise StepFailedError(
            f"node {node!r} of cluster {cluster!r} uses its new weight but could not save it, so a"
            " restart would undo it; check its disk with `dynamo-ray status`, and try again",
        )
    steps.note(f"gave the weight {weight:g} to", node)


def end(cluster: str, *names: str) -> None:
    """Stop these members for good, gracefully if they answer."""
    identity.check(cluster, ids_on_roster(cluster))
    roster.remove(cluster, names)
    stop([handle for name, handle in members(cluster).items() if name in names])
    roster.remove(cluster, names)  # one that was just starting may have entered itself
    if not roster.entries(cluster):
        _end_keeper_actor(cluster)


def end_all(cluster: str, but: str = "") -> None:
    """Empty the roster, and stop the keeper actor and all members except the caller, `but`."""
    for _ in range(STOP_ROUNDS):
        handles = [handle for name, handle in members(cluster).items() if name != but]
        # After an interruption, no member may go on serving while nobody would restart it.
        stop(handles, lambda: roster.forget(f"{cluster}/"))
        _end_keeper_actor(cluster)  # it may be the leader


def end_remains(cluster: str) -> None:
    """Stop what is left of a cluster, and wait until the names of its actors are free."""
    end_all(cluster)
    deadline = time.monotonic() + GONE_S
    while actor_names(cluster) and time.monotonic() < deadline:
        time.sleep(GONE_POLL_S)


def ids_on_roster(cluster: str) -> set[str]:
    """Return the id of the cluster that has this name on the roster, in hex, if any has."""
    found = next(filter(None, map(roster.arguments, roster.entries(cluster))), None)
    return {info_from(found[0]).config.cluster_id.hex()} if found else set()


def check_identity(cluster: str) -> None:
    """Raise OtherClusterError if the name is tied to an id, and Ray has another cluster by it."""
    if ids := ids_on_roster(cluster):
        identity.check(cluster, ids)
    elif actor_names(cluster):  # the members of the first releases are on no roster
        with contextlib.suppress(SilentClusterError):
            locate(cluster)


def row_of(member: Member) -> list[Any]:
    return [member.node, member.name, member.zone, member.weight, member.machine]


def wait_until_up(handles: dict[str, Any], timeout_s: float = START_S) -> dict[str, dict[str, Any]]:
    """Wait until all these members have started, and return their statuses by name.

    The timeout starts over whenever any member makes progress. If a member fails to start, raises
    UnavailableError with the reason.
    """
    log_filter.expect_members()
    described: dict[str, dict[str, Any]] = {name: {"state": "no process yet"} for name in handles}
    calls = {handle.describe.remote(POLL_S): name for name, handle in handles.items()}
    deadline = time.monotonic() + timeout_s + CALL_S
    while calls and time.monotonic() < deadline:
        for call in ray.wait(list(calls), timeout=POLL_S)[0]:
            name = calls.pop(call)
            before = described[name]
            try:
                now = described[name] = dict(ray.get(call))
            except ray.exceptions.RayError as error:
                why = f"the actors did not start ({error}); fix that, and try again"
                raise StepFailedError(why, len(handles)) from error
            if now["state"] != before["state"]:
                deadline = max(deadline, time.monotonic() + timeout_s)
            if now["state"] not in STARTING_STATES:
                continue
            calls[handles[name].describe.remote(POLL_S)] = name
            read = now.get("recovery", {}).get("bytes")
            if read and read != before.get("recovery", {}).get("bytes"):
                deadline = time.monotonic() + timeout_s
                _log.info("%s", describe_recovery(name, now["recovery"]))
    failed = {
        name: one.get("problem", one["state"])
        for name, one in described.items()
        if one["state"] not in SERVING
    }
    if failed:
        reasons = "; ".join(f"{name}: {why}" for name, why in sorted(failed.items()))
        why = f"{reasons}; fix that, and try again"
        raise StepFailedError(why, len(handles), len(handles) - len(failed))
    if full := [name for name, one in sorted(described.items()) if one["state"] == READ_ONLY]:
        _log.warning("%s: the disk is full, so only reads are served", ", ".join(full))
    log_filter.expect_members(one["pid"] for one in described.values() if "pid" in one)
    warnings = {name: described[name].get("advice", ()) for name in sorted(described)}
    for advice in grouped_advice(warnings):
        if advice not in _advised:  # coordinators start after the nodes, and repeat the advice
            _advised.add(advice)
            _log.warning("%s", advice)
    return described


def snapshot(cluster: str, names: Sequence[str], timeout_s: float) -> dict[str, dict[str, Any]]:
    handles = members(cluster, NODE)
    results = {name: {"problem": "it is not running"} for name in names if name not in handles}
    calls = {n: handles[n].snapshot.remote(timeout_s) for n in names if n in handles}
    if calls:
        ray.wait(list(calls.values()), num_returns=len(calls), timeout=timeout_s + POLL_S)
    for name, call in calls.items():
        try:
            results[name] = ray.get(call, timeout=0)
        except TimeoutError:
            results[name] = {"problem": f"it did not answer within {timeout_s:g} s"}
        except ray.exceptions.RayError as error:
            results[name] = {"problem": f"it does not answer ({type(error).__name__})"}
    return results


def send_view(handles: list[Any], view: View) -> None:
    rows = view.to_rows()
    calls = [handle.learn.remote(rows) for handle in handles]
    ray.wait(calls, num_returns=len(calls), timeout=CALL_S)


def stop(handles: list[Any], meanwhile: Callable[[], object] = lambda: None) -> None:
    """Stop these members gracefully, then kill their actors, including any that hang."""
    closing = [handle.stop.remote() for handle in handles]
    meanwhile()
    while closing:
        closed, closing = ray.wait(closing, timeout=CALL_S)
        if not closed:
            break
    for handle in handles:
        ray.kill(handle, no_restart=True)
