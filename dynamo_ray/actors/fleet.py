"""Creating, finding and stopping the Ray actors of a cluster.

All actors are detached, share one namespace, and are named `CLUSTER/ROLE/MEMBER`. They reserve no
CPU in Ray, so that a whole cluster fits on a laptop. Ray restarts a dead actor without limit. It
never retries an actor call, but a call that was reported as failed may still run later. Every wait
for Ray in this module has a timeout.
"""

from __future__ import annotations

import contextlib
import logging
import random
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import reduce
from pathlib import Path
from typing import Any

import ray

from dynamo_ray.actors import briefing, placement, pool_setting
from dynamo_ray.actors.actor_stub import restartable
from dynamo_ray.actors.ray_cluster import attaching, log_filter
from dynamo_ray.actors.ray_cluster.job_environment import create_actor
from dynamo_ray.actors.release_check import installed
from dynamo_ray.actors.replies import replies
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
    UnavailableError,
)
from dynamo_ray.server.node.recovery_progress import describe_recovery
from dynamo_ray.wire.keys import client_token

NAMESPACE = "dynamo_ray"
NODE, COORDINATOR = "node", "coordinator"
STARTING_STATES = ("starting", "recovering")
READ_ONLY = "read-only"  # a node on a full disk, which still serves its data
SERVING = ("up", READ_ONLY)
CALL_S = 15.0
HEDGE_S = 1.0
# How long startup may go without progress. Reading data during recovery counts as progress.
START_S = 60.0
POLL_S = 2.0
GONE_S, GONE_POLL_S = 30.0, 0.05
_log = logging.getLogger("dynamo_ray.start")
_advised: set[str] = set()
CLASSES = {
    NODE: restartable("NodeActor", "weigh", "snapshot"),
    COORDINATOR: restartable("CoordinatorActor", "leave"),
}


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
    return create(
        info.config.name, NODE, member.name, where, founding, row_of(member), data_dir, host
    )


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
    return create(info.config.name, COORDINATOR, name, where, info.founding(), name, host)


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
    for name in names:
        with contextlib.suppress(ClusterNotFoundError):  # it is gone already
            ray.kill(find(cluster, role, name), no_restart=True)
    deadline = time.monotonic() + GONE_S
    while {*names} & {*member_names(cluster, role)} and time.monotonic() < deadline:
        time.sleep(GONE_POLL_S)


def create(cluster: str, role: str, name: str, where: dict[str, Any], *args: Any) -> Any:
    """Create a member's actor and return its handle, without waiting for it to start.

    `where` holds Ray's placement options. Raises ClusterExistsError if the name is taken.
    """
    options = {
        "name": f"{cluster}/{role}/{name}",
        "namespace": NAMESPACE,
        "lifetime": "detached",
        "num_cpus": 0,
        "max_restarts": -1,
        "max_task_retries": 0,
        "max_concurrency": 64,
        "enable_task_events": False,
        **where,
    }
    try:
        return create_actor(CLASSES[role], options, args)
    except ValueError as error:
        if "already" not in str(error):
            raise
        raise ClusterExistsError(
            f"{role} {name!r} of cluster {cluster!r} exists already, perhaps because another"
            " process has just started it; use `attach` to get the running cluster"
        ) from error


def find(cluster: str, role: str, name: str) -> Any:
    """Return the handle of a member's actor. Raises ClusterNotFoundError if there is none."""
    try:
        return ray.get_actor(f"{cluster}/{role}/{name}", namespace=NAMESPACE)
    except ValueError as error:
        raise ClusterNotFoundError(
            f"cluster {cluster!r} has no {role} {name!r} in Ray; `dynamo-ray status` lists its"
            " members"
        ) from error


def clusters() -> list[str]:
    return sorted({parts[0] for parts in _members()})


def member_names(cluster: str, role: str) -> list[str]:
    return sorted(name for *where, name in _members() if where == [cluster, role])


def _members() -> list[list[str]]:
    attaching.attach_ray()
    named = ray.util.list_named_actors(all_namespaces=True)
    split = [one["name"].split("/") for one in named if one["namespace"] == NAMESPACE]
    return [parts for parts in split if len(parts) == 3]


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
            with contextlib.suppress(ClusterNotFoundError):  # the member has just left
                calls.append(find(cluster, *members.pop(0)).introduce.remote())
        wait_s = min(left_s, HEDGE_S) if members else left_s
        done, calls = ray.wait(calls, timeout=wait_s) if calls else ([], [])
        for call in done:
            with contextlib.suppress(ray.exceptions.RayError):
                data = ray.get(call)
                config, view = config_from(data["charter"]), view_from(data["view"])
                config = replace(config, deployment_id=data.get("deployment_id", b""))
                memory, encrypt = data.get("node_memory", ""), data.get("encrypt", "")
                spread_dir, ports = data.get("spread_dir", ""), data.get("ports", "")
                info = ClusterInfo(
                    config, view, data["secrets"], memory, encrypt, spread_dir, ports
                )
                # While a cluster spreads, only the members that have restarted know `spread_dir`.
                if info.has_machines or not any(one.machine for one in view.nodes().values()):
                    return info
    if info:
        return info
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


def brief(actors: Mapping[str, Any], known: View, timeout_s: float) -> dict[str, dict[str, Any]]:
    """Fetch a short status from each actor, and return {actor name: status}.

    A status includes the actor's view of the cluster membership. To keep replies small, actors send
    only the parts of their view that differ from the caller's view, `known`.
    """
    digests = briefing.digests(known.to_rows())
    calls = {name: one.__ray_call__.remote(briefing.brief, digests) for name, one in actors.items()}
    answers = replies(calls, timeout_s)
    return {name: answers.get(name, {"state": "down"}) for name in actors}


def answering(cluster: str, role: str, names: Iterable[str]) -> set[str]:
    """Return the subset of `names` whose actors answer a Ray call."""
    calls = {}
    for name in names:
        with contextlib.suppress(ClusterNotFoundError):
            calls[name] = find(cluster, role, name).pid.remote()
    return {*_ask(calls, POLL_S)}


def state_of(cluster: str, role: str, name: str) -> str:
    """Return a member's state, or "down" if it does not answer. Raises ClusterNotFoundError."""
    call = find(cluster, role, name).__ray_call__.remote(briefing.state)
    return str(_ask({name: call}, POLL_S).get(name, "down"))


def _ask(calls: dict[str, Any], timeout_s: float) -> dict[str, Any]:
    answers = replies(calls, timeout_s)
    for name in calls.keys() - answers.keys():
        ray.cancel(calls[name])  # or calls to an actor that waits for its machine would pile up
    return answers


def merged(view: View, described: Iterable[Mapping[str, Any]]) -> View:
    return reduce(merge_views, (view_from(one["view"]) for one in described if "view" in one), view)


def publish(cluster: str, view: View) -> None:
    send_view(list(members(cluster).values()), view)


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
        raise UnavailableError(
            1,
            0,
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


def join(cluster: str, member: Member, data_dir: str, view: View) -> None:
    """Start a new node in a running cluster and wait until it is up.

    If that fails or is interrupted, the node is stopped, unless it has already joined the ring.
    """
    place, _ = survey(cluster)
    hosts = [record.host for record in place.view.nodes().values()]
    place = replace(place, view=placed(place.config, place.view).learn(view).view)
    host = "" if member.machine else max(sorted(set(hosts)), key=hosts.count)
    # Not `is_new`: the node cannot yet prove that it holds the data of its slots.
    handle = create_node(place, member, data_dir, host)
    try:
        wait_until_up({member.name: handle})
    except BaseException:
        stop([handle])  # first, so that it cannot join after the check
        with contextlib.suppress(DynamoError):  # the first error says more
            if member.node in survey(cluster)[0].view.nodes():
                remove(cluster, NODE, [member.name])
                create_node(place, member, data_dir, host)
        raise


def set_weight(cluster: str, node: str, weight: float) -> None:
    """Set a node's weight in the ring. Raises UnavailableError unless the node has saved it."""
    try:
        is_saved = ray.get(find(cluster, NODE, node).weigh.remote(weight), timeout=CALL_S)
    except (ray.exceptions.RayError, TimeoutError) as error:
        raise UnavailableError(
            1,
            0,
            f"cannot set the weight of node {node!r} in cluster {cluster!r}, because the node does"
            " not answer; check its state with `dynamo-ray status`",
        ) from error
    if is_saved is False:  # older releases return None
        raise UnavailableError(
            1,
            0,
            f"node {node!r} of cluster {cluster!r} uses its new weight but could not save it, so a"
            " restart would undo it; check its disk with `dynamo-ray status`, and try again",
        )


def end(cluster: str, node: str) -> None:
    with contextlib.suppress(ClusterNotFoundError):
        stop([find(cluster, NODE, node)])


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
                why = f"the actors did not start: {error}"
                raise UnavailableError(len(handles), 0, why) from error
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
        raise UnavailableError(len(handles), len(handles) - len(failed), reasons)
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


def stop(handles: list[Any]) -> None:
    """Stop these members gracefully, then kill their actors, including any that hang."""
    closing = [handle.stop.remote() for handle in handles]
    while closing:
        closed, closing = ray.wait(closing, timeout=CALL_S)
        if not closed:
            break
    for handle in handles:
        ray.kill(handle, no_restart=True)
