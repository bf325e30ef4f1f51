"""Finds and checks the machines to which a cluster on one machine can spread. Changes nothing."""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from dynamo_ray.actors import disk_names
from dynamo_ray.actors.ray_cluster import placement
from dynamo_ray.actors.upgrading import release_check
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.changing import upgrading
from dynamo_ray.cluster.directory import StoredCluster
from dynamo_ray.cluster.starting import site_warnings
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.membership.machines import MACHINE, Machine
from dynamo_ray.core.membership.membership import NODE_ROLE
from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.membership.rolling import MemberState
from dynamo_ray.core.membership.spreading import choose_machines, plan_nodes
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import DataDirectoryError


@dataclass(frozen=True, slots=True)
class Destination:
    """The `first` machine of a cluster, the `machines` to spread to, and the present `ring`."""

    first: Machine
    machines: list[Machine]
    ring: Ring

    def describe(self, nodes_per_machine: str) -> str:
        add, remove = plan_nodes(self.ring, self.first.name, self.machines, nodes_per_machine)
        text = f"its data will be on {', '.join(one.address for one in self.machines)}"
        text += f"; nodes to add: {len(add)}"
        return f"{text}; to empty and remove: {', '.join(one.name for one in remove) or 'none'}"

    def warnings(self, stored: StoredCluster) -> list[str]:
        each = stored.config.nodes_per_machine
        add, _ = plan_nodes(self.ring, self.first.name, self.machines, each)
        zoneless = {one.name for one in add if not one.zone}
        return site_warnings.on_machines(stored.folder, self.machines, zoneless)


def find(stored: StoredCluster, arguments: StartArguments) -> Destination:
    """Choose among Ray's machines. Raises SettingsError if they are too few, or lack this one."""
    folder = stored.folder.absolute()
    ray_nodes, here = placement.inspected(str(folder)), disk_names.inspect(folder).identity
    found = placement.spread_machines(str(folder), len(ray_nodes) + 1)  # also the head
    disks = {one.id: one.disk.identity for one in ray_nodes}
    by_disk = {disks[one.ray_nodes[0]]: one for one in found if one.ray_nodes[0] in disks}
    first = next((one for one in found if one.name == stored.first_machine), by_disk.get(here))
    if first is None:
        raise SettingsError(
            f"the data of cluster {stored.config.name!r} is in {folder} on this machine, which is"
            " not in that Ray cluster; join it with `ray start --address`, and try again"
        )
    heads = {one.disk.identity for one in ray_nodes if one.is_head}
    labelled = {one.disk.identity for one in ray_nodes if MACHINE in one.labels}
    unfit = {one.name for disk, one in by_disk.items() if labelled and disk not in labelled}
    unfit |= {one.name for one in found if one.is_spot and not arguments.spot}
    avoided = unfit | {one.name for disk, one in by_disk.items() if disk in heads - labelled}
    named = [one.name for one in found if stored.spread and not one.is_new and one != first]

    def do_on(machine: str, *call: Any) -> Any:  # the first machine is this one, head or not
        return (
            placement.do_on(machine, *call, is_slow=True)
            if machine
            else directory.do_here("", *call)
        )

    ring = stored.placement(["", *named], do_on).ring
    unfit -= {first.name, *(one.machine for one in ring.members)}
    usable = [one for one in found if one.name not in unfit]
    machines = choose_machines(ring, first.name, usable, avoided, arguments.max_machines)
    return Destination(first, machines, ring)


def checked(stored: StoredCluster, arguments: StartArguments) -> Destination:
    """Choose the machines, and raise an error unless each can run the cluster's members."""
    found = find(stored, arguments)
    used = {found.first.name, *(one.machine for one in found.ring.members)}
    new = [one for one in found.machines if one.name not in used]
    with ThreadPoolExecutor(placement.CONCURRENCY) as threads:
        upgrading.check_installed(tuple(threads.map(_release_on, new)))
        # An interrupted change may have left the directory of a node that never joined.
        unknown = [one for one in new if one.is_new or not stored.spread]
        list(threads.map(partial(_check_empty, stored.folder.absolute()), unknown))
    if encrypt := arguments.encrypted(stored.encrypt):
        _check_encryption(encrypt, [found.first, *new])
    return found


def risks(stored: StoredCluster, arguments: StartArguments) -> list[str]:
    """Return what a user should know before the cluster leaves its one machine."""
    found, settings = [], stored.config.settings
    if not arguments.encrypted(stored.encrypt):
        found.append(
            "the members will talk over the network without encryption; if you do not trust it,"
            " use `dynamo-ray upgrade --encrypt`"
        )
    if port := arguments.redis(stored.redis_port):
        found.append(f"the Redis port {port} will move to the machines' network addresses")
    if settings.n < 3:
        found.append(
            f"the cluster keeps N={settings.n}, so requests can fail while one node is down or"
            " restarts; for more copies, restore a backup into a new cluster"
        )
    return found


def _release_on(machine: Machine) -> MemberState:
    found = placement.do_on(machine.name, release_check.installed, None, is_slow=True)
    return MemberState("", NODE_ROLE, "", "", machine=machine.address, **found)


def _check_empty(folder: Path, machine: Machine) -> None:
    if nodes := placement.do_on(machine.name, directory.node_folders, folder, is_slow=True):
        raise DataDirectoryError(
            f"the machine at {machine.address} has a node's data in {nodes[0]} already; move that"
            f" aside, or if the machines share {folder}, move the cluster to a local disk first"
        )


def _check_encryption(encrypt: str, machines: Sequence[Machine]) -> None:
    trusted: dict[str, str] = {}  # the address of a machine, by the authority that it trusts
    for _ in range(2):  # only the second round knows all authorities
        for one in machines:
            arguments = None, encrypt, one.address, {at: ca for ca, at in trusted.items()}
            result = placement.do_on(one.name, release_check.tried, *arguments, is_slow=True)
            if result["problem"]:
                raise SettingsError(
                    f"the machine at {one.address} cannot use the encryption mode {encrypt!r}"
                    f" ({result['problem']}); fix that, and try again"
                )
            trusted[result["authority"]] = one.address
        if len(trusted) == 1:
            return
