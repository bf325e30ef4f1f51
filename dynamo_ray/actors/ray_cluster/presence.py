"""Finds out which of Ray's machines are reachable, being drained, or unreachable.

As configured in cluster.yaml, Ray lists a dead machine as "alive" for 15 minutes. So if a machine's
storage nodes do not answer, a task on Ray's head tries to connect to that machine.
"""

import socket
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from math import inf
from typing import Any

import ray

from dynamo_ray.actors import fleet
from dynamo_ray.actors.disk_names import name_prefix
from dynamo_ray.actors.fleet import NODE, ClusterInfo
from dynamo_ray.actors.ray_cluster import placement, scheduling
from dynamo_ray.actors.ray_cluster.placement import (
    CONCURRENCY,
    CONNECT_S,
    HEAD,
    TASK_S,
    draining_nodes,
)
from dynamo_ray.core.autoscaling.checks import Shutdown
from dynamo_ray.core.membership.machines import ADDRESS, MACHINE, Machine
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.errors import ClusterNotFoundError, StepFailedError
from dynamo_ray.ray_adapter import ray_internals

REPROBE_S = 15.0
RayNodes = Mapping[str, Mapping[str, Any]]  # the entries of `ray.nodes()`, by id


class Presence:
    """Tracks which machines are reachable, and caches the machine name of each Ray node."""

    def __init__(self) -> None:
        self._machines: dict[str, Machine] = {}
        self.are_disks_ephemeral = False
        self._answers: dict[str, bool] = {}
        self._probed_at = -inf
        self._recycled: set[str] = set()  # Ray nodes whose expected disks are in use elsewhere

    def look(
        self,
        info: ClusterInfo,
        members: Sequence[Member],
        is_in_doubt: Callable[[str], bool],
        limit: int = 0,
    ) -> tuple[dict[str, Machine], set[str], set[str]]:
        """Return (reachable machines by name, draining machines' names, unmounted disks' names).

        `is_in_doubt(name)` tells which machines may be down. Those are tested with a connection.
        While the cluster has `limit` machines that stay, no other is written to. Once their Ray
        nodes are known, no task runs on any other either.
        """
        alive = _alive()
        draining = {*draining_nodes()}
        used = {one.machine for one in members}
        own = {one for one, m in self._machines.items() if m.name in used and one in alive}
        staying = {self._machines[one].name for one in own - draining}
        is_full = 0 < limit <= len(used) and not any(map(is_in_doubt, used))
        if is_full and staying == used:
            return {self._machines[one].name: self._machines[one] for one in own}, set(), set()
        # A disk that ended with its pod is not awaited, although a new pod may have its address.
        awaited = [] if self.are_disks_ephemeral else members
        expected = _expected_disks(info, awaited, alive) if info.spread_dir else {}
        to_name = (alive.keys() - expected.keys()) | self._recycled
        if is_full and not draining:  # only the Ray nodes of its own machines are still sought
            to_name = set()
        known = self._identify(info, members, alive, draining, to_name)
        unnamed = {one: disks for one, disks in expected.items() if one not in known}
        sought = {disk for disks in unnamed.values() for disk in disks}
        doubted = [one for one, m in known.items() if m.name in sought or is_in_doubt(m.name)]
        silent = self._silent(alive, [*doubted, *unnamed])
        present = {one: machine for one, machine in known.items() if one not in silent}
        machines = {machine.name: machine for machine in present.values()}
        staying = {machine.name for one, machine in present.items() if one not in draining}
        in_use = {disk for disk in sought if disk in machines and not is_in_doubt(disk)}
        self._recycled = {one for one, disks in unnamed.items() if disks <= in_use}
        reached = {disk for one in unnamed.keys() - silent for disk in unnamed[one]}
        return machines, machines.keys() - staying, reached - in_use

    def _identify(
        self,
        info: ClusterInfo,
        members: Sequence[Member],
        alive: RayNodes,
        draining: set[str],
        to_name: set[str],
    ) -> dict[str, Machine]:
        new = (alive[one] for one in alive.keys() - self._machines.keys() - draining)
        if not self._machines or any(_may_hold_data(node, info) for node in new):
            if info.spread_dir:
                found = placement.spread_machines(info.spread_dir, only=to_name)
                found = placement.try_to_name(info.spread_dir, found)
            else:
                found = fleet.cluster_info.known_machines(info)
            self._machines |= {one: m for m in found for one in m.ray_nodes}
        self._machines = {one: m for one, m in self._machines.items() if one in alive}
        known, names = dict(self._machines), {machine.name for machine in self._machines.values()}
        # A Ray node that is draining, or cut off from this process only, has answered no probe.
        for member in (one for one in members if one.machine not in names):
            ids = {one for one in alive if alive[one]["Labels"].get(MACHINE) == member.machine}
            if info.spread_dir:
                with suppress(ClusterNotFoundError):
                    actor = fleet.registry.find(info.config.name, NODE, member.name)
                    record = ray_internals.actor_record(ray_internals.actor_id(actor))
                    ids = {*placement.ray_nodes_of(record, placement.ray_labels())}
            known = dict.fromkeys(ids & {*alive}, Machine(member.machine, member.zone, "")) | known
        return known

    def _silent(self, alive: RayNodes, ids: Sequence[str]) -> set[str]:
        if {*ids} != {*self._answers} or time.monotonic() - self._probed_at > REPROBE_S:
            self._answers = probe_from_head(alive, ids) if ids else {}
            self._probed_at = time.monotonic()
        return {one for one in ids if not self._answers[one]}


def shutdowns(view: View, absent: Sequence[Member]) -> dict[str, Shutdown]:
    """Return what Ray says of those machines of the `absent` nodes that were ended on purpose."""
    if not absent or not (ended := ray_internals.shutdowns()):
        return {}
    nodes, found = ray_internals.nodes(), {}
    records = view.nodes()
    for member in (one for one in absent if one.node in records):
        # Ray may have dropped the node's actor along with its machine, so only the address is left.
        ids = [one["NodeID"] for one in nodes if _address_of(one) == records[member.node].host]
        if ends := [ended[one] for one in ids if one in ended]:
            at_s, reason = max(ends)
            reason = reason.strip(". ") or "Ray gives no reason"
            found[member.machine] = Shutdown(reason, time.time() - at_s)
    return found


def _address_of(node: Mapping[str, Any]) -> str:
    return str(node["Labels"].get(ADDRESS) or node["NodeManagerAddress"])


def machines_for_node(info: ClusterInfo, staying: Sequence[Member]) -> list[Machine]:
    """Return the machines that could host a new storage node, without writing to their disks.

    `staying` lists the existing nodes that will stay where they are. Their machines are skipped
    while the data disk is not mounted, as after a reboot, to avoid mistaking them for new machines.
    """
    known = fleet.cluster_info.known_machines(info)
    if not info.spread_dir:
        return known
    alive, found = _alive(), {machine.name for machine in known}
    expected = _expected_disks(info, staying, alive)
    unmounted = {one for one, disks in expected.items() if disks - found}
    return placement.spread_machines(info.spread_dir, only=alive.keys() - unmounted)


def _alive() -> RayNodes:
    nodes = ray_internals.nodes()
    return {node["NodeID"]: node for node in nodes if node["Alive"]}


def _expected_disks(
    info: ClusterInfo, members: Sequence[Member], alive: RayNodes
) -> dict[str, set[str]]:
    """Return {Ray node id: names of the data disks that should be mounted on that Ray node}.

    This is inferred from the IP addresses and host names at which `members` last ran. An address
    or host name that several machines shared is ambiguous, and is ignored.
    """
    by_address: defaultdict[str, set[str]] = defaultdict(set)
    by_host: defaultdict[str, set[str]] = defaultdict(set)
    records = info.view.nodes()
    for member in members:
        by_host[member.machine.rpartition("-")[0]].add(member.machine)
        if member.node in records:
            by_address[records[member.node].host].add(member.machine)
    expected: dict[str, set[str]] = {}
    for one, node in alive.items():
        address = _address_of(node)
        for names in (by_address[address], by_host[name_prefix(node["NodeManagerHostname"])]):
            if len(names) == 1:
                expected.setdefault(one, set()).update(names)
    return expected


def _may_hold_data(node: Mapping[str, Any], info: ClusterInfo) -> bool:
    return HEAD not in node["Resources"] if info.spread_dir else MACHINE in node["Labels"]


def probe_from_head(alive: RayNodes, ids: Sequence[str]) -> dict[str, bool]:
    """Try to connect from Ray's head to the Ray nodes `ids`; return {id: whether it worked}.

    Raises UnavailableError if the head cannot run the probe.
    """

    # Nested functions are pickled by value, so the head needs no particular release.
    def answers(address: tuple[str, int]) -> bool:
        try:
            socket.create_connection(address, CONNECT_S).close()
        except OSError:
            return False
        return True

    def probe(addresses: list[tuple[str, int]]) -> list[bool]:
        with ThreadPoolExecutor(CONCURRENCY) as threads:
            return list(threads.map(answers, addresses))

    addresses = [(alive[i]["NodeManagerAddress"], alive[i]["NodeManagerPort"]) for i in ids]
    call = scheduling.task(probe, scheduling.ON_HEAD).remote(addresses)
    with suppress(ray.exceptions.RayError, TimeoutError):
        return dict(zip(ids, ray.get(call, timeout=TASK_S), strict=True))
    ray.cancel(call, force=True)
    raise StepFailedError("Ray's head runs no task; check that it is up")
