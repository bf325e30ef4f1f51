"""Placement of actors: nodes run where their data is, coordinators are spread over the machines.

Each machine carries its name in a Ray label. A storage node is pinned to that label, so it waits
for its machine and never starts elsewhere with an empty disk. A coordinator prefers one machine but
can run on any. A Ray cluster without these labels must consist of a single machine.
"""

from __future__ import annotations

import logging
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from math import inf
from typing import Any

import ray

from dynamo_ray.actors.replies import replies
from dynamo_ray.core.membership.machines import ADDRESS, MACHINE, Machine, machines_from
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import DynamoError, UnavailableError
from dynamo_ray.server.host import cores

LOOPBACK = "127.0.0.1"
NODE_ID = "ray.io/node-id"
TASK_S = 20.0
CONNECT_S = 3.0
REPROBE_S = 60.0
CONCURRENCY = 64
_log = logging.getLogger("dynamo_ray.start")


def machines() -> list[Machine]:
    """Return the machines that are labelled to hold data and that answer a probe.

    The list is ordered so that zones alternate. It is empty if the Ray cluster is a single machine
    without a label. Raises SettingsError if labels are invalid, or if there are several machines
    and none has a label.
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
            f"the Ray cluster has {len(addresses)} machines and none has the label {MACHINE}; start"
            f" Ray with --labels={MACHINE}=NAME on each machine that should hold data"
        )
    by_name = {
        node["Labels"].get(MACHINE): responsive[node["NodeID"]]
        for node in nodes
        if node["NodeID"] in responsive
    }
    for machine in found:
        if machine.name not in by_name:
            _log.warning("machine %s at %s does not answer", machine.name, machine.address)
    return [replace(one, cores=by_name[one.name]) for one in found if one.name in by_name]


def _alive() -> list[dict[str, Any]]:
    nodes = ray.nodes()  # type: ignore[no-untyped-call]
    return [node for node in nodes if node["Alive"]]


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
    since = time.monotonic() - REPROBE_S
    due = [one for one in nodes if _probes.get(one["NodeID"], (-inf, 0))[0] < since]
    if due:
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
    except ConnectionError:  # a refusal shows that the machine is up
        return True
    except OSError:
        return False
    return True


def _run_probes(ids: Sequence[str]) -> Mapping[str, int]:
    calls = {_on_ray_node(one, cores).remote(): one for one in ids}
    done, unresponsive = ray.wait(list(calls), num_returns=len(calls), timeout=TASK_S)
    for call in unresponsive:
        ray.cancel(call, force=True)
    answered = {calls[call]: call for call in done}
    return dict.fromkeys(answered, 1) | replies(answered, TASK_S)  # 1 if the task failed


def pinned(machine: str) -> dict[str, Any]:
    # Without a resource request, a random Ray node schedules the actor, and that node may be dead.
    return {"label_selector": _on([machine]), "memory": 1} if machine else {}


def _on(names: Iterable[str]) -> dict[str, str]:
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


def preferred(turn: int, machines: Sequence[Machine]) -> dict[str, Any]:
    if not machines:
        return {}
    return {
        **pinned(machines[turn % len(machines)].name),
        "fallback_strategy": [{"label_selector": _on(machine.name for machine in machines)}],
    }


def own_address() -> str:
    labels = ray.get_runtime_context().get_node_labels()
    if MACHINE not in labels:
        return LOOPBACK
    own = ray.util.get_node_ip_address()  # type: ignore[no-untyped-call]
    return str(labels.get(ADDRESS) or own)


def do_on(machine: str, func: Callable[..., Any], *args: Any) -> Any:
    """Call `func(*args)` in a Ray task on `machine` (locally if it is ""), and return the result.

    If the task raises a DynamoError, that is re-raised. Other failures become UnavailableError.
    """
    if not machine:
        return func(*args)
    try:
        return ray.get(_task(pinned(machine), func).remote(*args), timeout=TASK_S)
    except ray.exceptions.RayTaskError as error:
        if isinstance(error.cause, DynamoError):
            raise error.cause from None
        raise UnavailableError(
            1,
            0,
            f"a Ray task on machine {machine!r} failed with {error.cause!r}; fix the problem on"
            " that machine and try again",
        ) from error
    except (ray.exceptions.RayError, TimeoutError) as error:
        raise UnavailableError(
            1, 0, f"machine {machine!r} does not answer ({error}); check that Ray is running on it"
        ) from error


def do_on_each(act: Callable[..., Any], *args: Any) -> list[Any]:
    ids = [node["NodeID"] for node in _alive()]
    return [*replies({one: _on_ray_node(one, act).remote(*args) for one in ids}, TASK_S).values()]


def _on_ray_node(node_id: str, act: Callable[..., Any]) -> Any:
    return _task({"label_selector": {NODE_ID: node_id}, "memory": 1}, act)


def _task(where: dict[str, Any], act: Callable[..., Any]) -> Any:
    return ray.remote(act).options(num_cpus=0, max_retries=0, **where)
