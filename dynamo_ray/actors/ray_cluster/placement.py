"""Placement of actors: nodes run where their data is, coordinators are spread over the machines.

A storage node is pinned to its machine, so that it never starts elsewhere with an empty disk. A
coordinator prefers one machine but can run on any. Machines are identified by a Ray label or, in a
cluster created with `spread`, by a name saved on their disk (disk_names.py). With neither, a
cluster can be created only while Ray's head is the only machine, so all its members run there.
"""

import logging
import os
import random
import re
import signal
import socket
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import Any

import ray

from dynamo_ray.actors import disk_names
from dynamo_ray.actors.calls.replies import replies
from dynamo_ray.actors.ray_cluster import head, scheduling
from dynamo_ray.actors.ray_cluster.scheduling import HEAD as HEAD
from dynamo_ray.actors.ray_cluster.scheduling import NEAR, NODE_ID, Where
from dynamo_ray.core.membership.machines import (
    MACHINE,
    Disk,
    Machine,
    RayNode,
    disks_to_name,
    interleave_zones,
    machine_from,
    machines_from,
    machines_on_disks,
)
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import DataDirectoryError, DynamoError, StepFailedError
from dynamo_ray.ray_adapter import ray_internals
from dynamo_ray.ray_adapter.ray_internals import ActorRecord
from dynamo_ray.server.host import cores

LOOPBACK = "127.0.0.1"
NOWHERE: Where = {"label_selector": {"dynamo-ray/waits-for": "disk"}}
FALLBACKS = 8
TASK_S = 20.0
INSPECT_S = 60.0  # an ordinary Ray cluster may be so busy that a worker is slow to start
SHORT_INSPECT_S = 15.0
CONNECT_S = 3.0
REPROBE_S, MAX_REPROBE_S = 60.0, 900.0
CONCURRENCY = 64
_log = logging.getLogger("dynamo_ray.start")


def machines() -> list[Machine]:
    """Return the machines that are labelled to hold data and that answer a probe.

    The list is interleaved by zone. It is empty if Ray runs on a single unlabelled machine. Raises
    SettingsError if labels are invalid, or if none of several machines has a label.
    """
    nodes = _alive()
    responsive = _responsive([node for node in nodes if MACHINE in node["Labels"]])
    unresponsive = _unresponsive_duplicates()
    nodes = [node for node in nodes if node["NodeID"] not in unresponsive]
    found = machines_from((node["Labels"], node["NodeManagerAddress"]) for node in nodes)
    addresses = {node["NodeManagerAddress"] for node in nodes}
    # A Ray node on loopback implies a single machine, because no other machine could reach it.
    if not found and len(addresses) > 1 and LOOPBACK not in addresses:
        raise SettingsError(
            f"the Ray cluster has {len(addresses)} machines and none has the label {MACHINE};"
            " create the cluster with --spread (spread=True) to use them all, or start Ray with"
            f" --labels={MACHINE}=NAME on each machine that should hold data;"
            f" {disk_names.RESTORE_SPREAD}"
        )
    by_name: dict[str, list[str]] = {}
    for node in nodes:
        if node["NodeID"] in responsive:
            by_name.setdefault(node["Labels"][MACHINE], []).append(node["NodeID"])
    for machine in found:
        if machine.name not in by_name:
            _log.warning("machine %s at %s does not answer", machine.name, machine.address)
    return [
        replace(one, cores=responsive[ids[0]], ray_nodes=tuple(ids))
        for one in found
        if (ids := by_name.get(one.name))
    ]


def has_labels() -> bool:
    return bool(labelled())


def labelled() -> set[str]:
    """Return the names of the labelled machines, whether they answer or not."""
    return {node["Labels"][MACHINE] for node in _alive() if MACHINE in node["Labels"]}


# By data directory and Ray node id: (time of the last probe, the disk or None if it was silent).
_disks: dict[str, dict[str, tuple[float, Disk | None]]] = {}
# By data directory: the result of the last discovery, through which `pinned` finds a disk.
_found: dict[str, tuple[list[Machine], list[str]]] = {}
# By data directory: the new disks of the last plan, so that tasks can check their machines.
_planned: dict[str, list[Machine]] = {}
_inspect_s = ContextVar("inspect_s", default=INSPECT_S)
_FAILED = "a Ray task failed or timed out there; check its load, and that it has dynamo-ray"
_SLOW = Disk(problem=_FAILED)  # no answer after a short wait, so a longer one is still worth trying


_used: set[str] = set()  # in a keeper that leads, the machines that have nodes
_first_probes: dict[str, float] = {}  # by the id of the Ray node


def note_used(machines: Collection[str]) -> None:
    """Probe all other Ray nodes ever more rarely, or the autoscaler would never find them idle."""
    if _used and not _used.issuperset(machines):  # a command may have named a disk
        _disks.clear()
        _probes.clear()
    _used.clear()
    _used.update(machines)


def _is_due(ray_node: str, probed_at: float, machine: str | None) -> bool:
    """Return whether to probe a Ray node again. `machine` is None unless it has answered."""
    now = time.monotonic()
    age_s = probed_at - _first_probes.setdefault(ray_node, now)
    is_idle = bool(_used) and machine is not None and machine not in _used - {""}
    return now - probed_at > max(REPROBE_S, min(age_s, MAX_REPROBE_S) if is_idle else 0.0)


@contextmanager
def short_waits() -> Iterator[None]:
    """Temporarily shorten this thread's timeout for inspecting data directories on Ray nodes."""
    token = _inspect_s.set(SHORT_INSPECT_S)
    try:
        yield
    finally:
        _inspect_s.reset(token)


def named_disks(folder: str) -> list[Machine]:
    """Return a `--spread` cluster's reachable machines, by looking in `folder` on each Ray node.

    `folder` is the data directory. On a storage machine, it has a file with the machine's name.
    """
    found, problems = machines_on_disks(inspected(folder))
    for problem in problems:
        if problem not in _found.get(folder, ([], []))[1]:
            _log.warning("%s", problem)
    _found[folder] = found, problems
    return found


def spread_machines(
    folder: str, copies: int = 0, only: Collection[str] | None = None
) -> list[Machine]:
    """Return the machines that can store a `--spread` cluster's data in their local `folder`.

    A machine is identified by a name stored in `folder`. Machines that have none yet are returned
    with a generated name, which is not saved here. `only` limits these newcomers to the given Ray
    node ids. Ray's head node is added only if fewer than `copies` other machines are usable.
    """
    hosts = {node["NodeID"]: node["NodeManagerHostname"] for node in _alive()}
    unnamed = disks_to_name(inspected(folder), copies)
    disks = {one.disk.identity: one for one in unnamed if only is None or one.id in only}
    new = []
    for one in disks.values():
        name = disk_names.new_name(hosts.get(one.id, ""), one.id, one.disk)
        machine = machine_from(name, one.labels, one.address)
        new.append(replace(machine, cores=one.disk.cores, ray_nodes=(one.id,), is_new=True))
    _planned[folder] = new
    return interleave_zones([*named_disks(folder), *new])


def try_to_name(folder: str, machines: Sequence[Machine]) -> list[Machine]:
    """Try to register each new machine by saving its name in its data directory, `folder`.

    The name identifies the machine's data across restarts. Returns all registered machines.
    """
    _inspect(folder, {one.ray_nodes[0]: one.name for one in machines if one.is_new})
    if any(one.is_new for one in machines):  # other Ray nodes may see the same directories
        known = _disks[folder].items()
        _disks[folder] = {i: (at, d) for i, (at, d) in known if not d or d.name or d.problem}
    found = named_disks(folder)
    _planned[folder] = [one for one in machines if one.is_new and one not in found]
    return found


def name_disks(folder: str, machines: Sequence[Machine]) -> None:
    """Write each new machine's name to its disk.

    If any write fails, erases the names just written and raises DataDirectoryError.
    """
    if not (new := [one for one in machines if one.is_new]):
        return
    named = {one.name for one in try_to_name(folder, new)}
    if failed := [one.address for one in new if one.name not in named]:
        for one in new:
            with suppress(DynamoError):
                if do_on(one.name, disk_names.name_in, Path(folder)) == one.name:
                    do_on(one.name, disk_names.delete_name, Path(folder))
        forget_disks(folder)
        raise DataDirectoryError(
            f"the disks of the machines at {', '.join(failed)} could not be named; check that"
            f" {folder} is on a local, writable disk there, and try again"
        )


def forget_disks(folder: str) -> None:
    """Clear the cached disk inspections for the data directory `folder`."""
    _disks.pop(folder, None)


def inspected(folder: str) -> list[RayNode]:
    """Return the Ray nodes that answer, each with what it has in the data directory `folder`."""
    nodes, before = _alive(), _disks.get(folder, {})
    known = _disks[folder] = {n["NodeID"]: before.get(n["NodeID"], (-inf, None)) for n in nodes}
    draining = draining_nodes()
    nodes = [one for one in nodes if one["NodeID"] not in draining]
    can_wait = _inspect_s.get() == INSPECT_S

    def is_due(ray_node: str) -> bool:
        at, disk = known[ray_node]
        machine = disk.name if disk and disk.problem != _FAILED else None
        return _is_due(ray_node, at, machine) or (can_wait and disk is _SLOW)

    if due := [one for one in nodes if is_due(one["NodeID"])]:
        answers = _inspect(folder, dict.fromkeys(_reachable_ids(due), ""))
        known |= {one["NodeID"]: (time.monotonic(), answers.get(one["NodeID"])) for one in due}
    return [
        RayNode(n["NodeID"], n["Labels"], n["NodeManagerAddress"], HEAD in n["Resources"], disk)
        for n in nodes
        if (disk := known[n["NodeID"]][1])
    ]


def _inspect(folder: str, names: Mapping[str, str]) -> dict[str, Disk]:
    """Inspect the data directory `folder` on some Ray nodes. Cache and return {Ray node id: Disk}.

    The keys of `names` are the ids of those nodes. Each value is a name to save on the node's disk
    if the disk has none yet. An empty name is not saved.
    """
    path = Path(folder)
    calls = {one: _on_ray_node(one, disk_names.inspect).remote(path, names[one]) for one in names}
    answers = replies(calls, _inspect_s.get())
    for one in calls.keys() - answers.keys():
        ray.cancel(calls[one], force=True)
        answers[one] = Disk(problem=_FAILED) if _inspect_s.get() == INSPECT_S else _SLOW
    now = time.monotonic()
    _disks.setdefault(folder, {}).update({one: (now, disk) for one, disk in answers.items()})
    return answers


def alive_ids() -> set[str]:
    return {node["NodeID"] for node in _alive()}


def candidate_ids() -> frozenset[str]:
    """Return the ids of the Ray nodes on which a member could start."""
    nodes = _alive()
    nodes = [one for one in nodes if MACHINE in one["Labels"]] or nodes
    return frozenset(one["NodeID"] for one in nodes) - draining_nodes()


def reachable_among(ids: Collection[str]) -> list[str]:
    nodes = [one for one in _alive() if one["NodeID"] in ids]
    return _reachable_ids(nodes) if nodes else []


def _alive() -> list[dict[str, Any]]:
    return [node for node in ray_internals.nodes() if node["Alive"]]


def _unresponsive_duplicates() -> dict[str, str]:
    nodes = [node for node in _alive() if node["Labels"].get(MACHINE)]
    names = Counter(node["Labels"][MACHINE] for node in nodes)
    duplicates = [node for node in nodes if names[node["Labels"][MACHINE]] > 1]
    responsive = _responsive(duplicates)
    unresponsive = [node for node in duplicates if node["NodeID"] not in responsive]
    for node in unresponsive:
        if node["NodeID"] not in _logged:
            _logged.add(node["NodeID"])
            _log.warning(
                "machine %s: Ray still has a node at %s, which does not answer",
                node["Labels"][MACHINE],
                node["NodeManagerAddress"],
            )
    return {node["NodeID"]: node["Labels"][MACHINE] for node in unresponsive}


# The last probe of each Ray node: (time, number of cores or 0 if it did not answer).
_probes: dict[str, tuple[float, int]] = {}
_logged: set[str] = set()  # the unresponsive Ray nodes that have been logged


def _responsive(nodes: Sequence[dict[str, Any]]) -> dict[str, int]:
    """Return {Ray node id: number of cores} for those of `nodes` that answered a recent probe."""

    def is_due(node: dict[str, Any]) -> bool:
        at, cores = _probes.get(node["NodeID"], (-inf, 0))
        return _is_due(node["NodeID"], at, node["Labels"].get(MACHINE) if cores else None)

    if due := [*filter(is_due, nodes)]:
        cores = _run_probes(_reachable_ids(due))
        now = time.monotonic()
        _probes.update((node["NodeID"], (now, cores.get(node["NodeID"], 0))) for node in due)
    known = {one["NodeID"]: _probes[one["NodeID"]][1] for one in nodes}
    return {node_id: cores for node_id, cores in known.items() if cores}


def _reachable_ids(nodes: Sequence[dict[str, Any]]) -> list[str]:
    with ThreadPoolExecutor(min(len(nodes), CONCURRENCY)) as threads:
        reached = list(threads.map(_is_reachable, nodes))
    ids = [node["NodeID"] for node in nodes]
    # If none is reachable, this process may just be outside their network.
    return [one for one, is_reached in zip(ids, reached, strict=True) if is_reached] or ids


def _is_reachable(node: dict[str, Any]) -> bool:
    try:
        address = node["NodeManagerAddress"], node["NodeManagerPort"]
        socket.create_connection(address, CONNECT_S).close()
    except OSError as error:
        return isinstance(error, ConnectionError)  # a refusal shows that the machine is up
    return True


def _run_probes(ids: Sequence[str]) -> Mapping[str, int]:
    calls = {_on_ray_node(one, cores).remote(): one for one in {*ids} - draining_nodes()}
    if not calls:
        return {}
    done, unresponsive = ray.wait(list(calls), num_returns=len(calls), timeout=TASK_S)
    for call in unresponsive:
        ray.cancel(call, force=True)
    answered = {calls[call]: call for call in done}
    return dict.fromkeys(answered, 1) | replies(answered, TASK_S)  # 1 if the task failed


def pinned(machine: str) -> Where:
    return {"label_selector": _on([machine])} if machine else scheduling.ON_HEAD


def near_here() -> Where:
    """Return a place on the caller's Ray node, or on another once that one is dead."""
    context = ray.get_runtime_context()
    near = {NEAR: context.get_node_id()}
    if MACHINE not in context.get_node_labels():
        return near
    return {**near, "label_selector": {MACHINE: f"in({','.join(sorted(labelled()))})"}}


def ray_labels() -> dict[str, Mapping[str, str]]:
    """Return the labels of each live Ray node."""
    return {one["NodeID"]: {**one["Labels"], NODE_ID: one["NodeID"]} for one in _alive()}


def ray_nodes_of(actor: ActorRecord, labels: Mapping[str, Mapping[str, str]]) -> frozenset[str]:
    """Return the Ray node of an actor or, if it is pending, those of `labels` that it may get."""

    def fits(own: Mapping[str, str]) -> bool:
        return all(
            (own.get(key) in re.split("[(),!]", rule)) != rule.startswith("!")
            for key, rule in actor.selector
        )

    return frozenset([actor.ray_node] if actor.ray_node else (i for i in labels if fits(labels[i])))


def candidates(where: Where) -> frozenset[str]:
    """Return the live Ray nodes that fit the first choice of `where`."""
    wanted = ActorRecord(selector=tuple(where.get("label_selector", {}).items()))
    return ray_nodes_of(wanted, ray_labels())


def or_waiting(where: Where) -> Where:
    """Return `where` or, if it names only dead Ray nodes, a place at which an actor waits."""
    # Ray would end the actor at once, and the keeper would try again and again.
    is_tied = [*where] == ["label_selector"] and [*where["label_selector"]] == [NODE_ID]
    return NOWHERE if is_tied and not candidates(where) else where


def draining_nodes() -> frozenset[str]:
    """Return the ids of the Ray nodes that are being drained, on which Ray starts no task."""
    return frozenset(scheduling.in_ray(ray_internals.drain_deadlines))


def _on(names: Collection[str]) -> dict[str, str]:
    disks = [one for found, _ in [*_found.values()] for one in found if one.name in names]
    disks = disks or [one for new in [*_planned.values()] for one in new if one.name in names]
    if disks:
        return {NODE_ID: f"in({','.join(one for disk in disks for one in disk.ray_nodes)})"}
    # No Ray node has the label of an absent disk, so its actor waits for the keeper.
    wanted = {MACHINE: f"in({','.join(sorted(names))})"}
    excluded = replaced()
    return wanted | ({NODE_ID: f"!in({','.join(excluded)})"} if excluded else {})


def replaced() -> list[str]:
    """Return the ids of dead Ray nodes that were replaced by a node with the same machine name."""
    unresponsive = _unresponsive_duplicates()
    present = {
        node["Labels"].get(MACHINE) for node in _alive() if node["NodeID"] not in unresponsive
    }
    return sorted(one for one, name in unresponsive.items() if name in present)


def preferred(turn: int, machines: Sequence[Machine]) -> Where:
    if not machines:
        return {}
    home = machines[turn % len(machines)]
    where = pinned(home.name)
    names = [machine.name for machine in machines]
    if MACHINE in where["label_selector"]:
        others = [_on(names)]
    else:  # once all these Ray nodes have restarted, a coordinator must still run somewhere
        others = [_on(random.sample(names, min(len(names), FALLBACKS))), {}]
    return {**where, "fallback_strategy": [{"label_selector": one} for one in others]}


def own_machine(spread_dir: str = "") -> Machine:
    """Return the name, zone and address of the machine that this process runs on.

    The name is read from a file in the data directory `spread_dir` if that is given, or else from
    a Ray node label. It is "" if the machine has none.
    """
    labels: Mapping[str, Any] = ray.get_runtime_context().get_node_labels()
    if not spread_dir and MACHINE not in labels:
        return Machine("", "", LOOPBACK)
    name = disk_names.inspect(Path(spread_dir)).name if spread_dir else labels[MACHINE]
    own = ray.util.get_node_ip_address()  # type: ignore[no-untyped-call]
    return machine_from(name, labels, str(own))


def do_on(machine: str, func: Callable[..., Any], *args: Any, is_slow: bool = False) -> Any:
    """Call `func(*args)` in a Ray task on `machine` ("" is Ray's head), and return the result.

    If the task raises a DynamoError, that is re-raised. Other failures become UnavailableError.
    `is_slow` extends the timeout to the one used for disk inspections.
    """
    if not machine and not head.is_elsewhere():
        return func(*args)
    timeout_s = max(TASK_S, _inspect_s.get()) if is_slow or not machine else TASK_S
    place = f"machine {machine!r}" if machine else "Ray's head"
    try:
        return ray.get(scheduling.task(func, pinned(machine)).remote(*args), timeout=timeout_s)
    except ray.exceptions.RayTaskError as error:
        if isinstance(error.cause, DynamoError):
            raise error.cause from None
        raise StepFailedError(
            f"a Ray task on {place} failed with {error.cause!r}; fix the problem on"
            " that machine and try again",
        ) from error
    except (ray.exceptions.RayError, TimeoutError) as error:
        raise StepFailedError(
            f"{place} does not answer ({error}); check that Ray is running on it"
        ) from error


def do_on_each(act: Callable[..., Any], *args: Any) -> list[Any]:
    """Call `act(*args)` on each Ray node that can run a task; return the results that arrive."""
    ids = reachable_among(alive_ids() - draining_nodes())
    return [*replies({one: _on_ray_node(one, act).remote(*args) for one in ids}, TASK_S).values()]


def kill_process(ray_node: str, pid: int) -> None:
    """Send SIGKILL to a live actor's process, which `ray.kill` may only ask to exit."""
    call = _on_ray_node(ray_node, os.kill).remote(pid, signal.SIGKILL)
    if not ray.wait([call], timeout=TASK_S)[0]:
        ray.cancel(call, force=True)  # later, the pid could be another process's


def _on_ray_node(node_id: str, act: Callable[..., Any]) -> Any:
    return scheduling.task(act, at_ray_node(node_id))


def at_ray_node(node_id: str) -> Where:
    return {"label_selector": {NODE_ID: node_id}}
