"""Chooses and checks the machines to which a single-machine cluster will spread its nodes.

To *spread* is to change to running on several machines of a Ray cluster (`--spread`). `find`
chooses the machines, `checked` also verifies that they can run the cluster's members, and `risks`
lists warnings for the user. This module changes nothing; spreading.py makes the change.
"""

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
    """The machines to which a cluster will spread.

    `first` is the machine on which the cluster began, `machines` are those that will hold its data,
    and `ring` is the cluster's current ring.
    """

    first: Machine
    machines: list[Machine]
    ring: Ring

    def describe(self, nodes_per_machine: str) -> str:
        """Return a text for the user that names the machines, and the nodes to add and remove."""
        to_add, to_remove = plan_nodes(self.ring, self.first.name, self.machines, nodes_per_machine)
        text = f"its data will be on {', '.join(machine.address for machine in self.machines)}"
        text += f"; nodes to add: {len(to_add)}"
        return (
            f"{text}; to empty and remove: {', '.join(node.name for node in to_remove) or 'none'}"
        )

    def warnings(self, stored: StoredCluster) -> list[str]:
        """Return warnings for the user about the chosen machines, given the nodes they will get."""
        per_machine = stored.config.nodes_per_machine
        to_add, _ = plan_nodes(self.ring, self.first.name, self.machines, per_machine)
        zoneless = {node.name for node in to_add if not node.zone}
        return site_warnings.on_machines(stored.folder, self.machines, zoneless)


def find(stored: StoredCluster, arguments: StartArguments) -> Destination:
    """Choose the machines of the Ray cluster that will hold the cluster's data.

    Normally these are Ray's workers, up to `max_machines`. The exceptions are:

    - If any machine has the label `dynamo-ray/machine`, the machines without it are unfit.
    - Spot machines are unfit, unless the user has allowed them.
    - An unfit machine is left out, unless it is the cluster's first machine or already has a node.
    - Ray's head, unless it is labelled, is avoided: it is used only if there are fewer than N other
      machines. The same holds for the first machine if that is unfit.

    Raises SettingsError if there are too few machines, or if this machine is not in the Ray
    cluster.
    """
    folder = stored.folder.absolute()
    ray_nodes, local_disk = placement.inspected(str(folder)), disk_names.inspect(folder).identity
    # Ask for more machines than Ray has, so that the result includes the head too.
    candidates = placement.spread_machines(str(folder), len(ray_nodes) + 1)
    # Several Ray nodes can share a disk, so machines are identified by their disks.
    disk_of_ray_node = {ray_node.id: ray_node.disk.identity for ray_node in ray_nodes}
    machine_by_disk = {
        disk_of_ray_node[machine.ray_nodes[0]]: machine
        for machine in candidates
        if machine.ray_nodes[0] in disk_of_ray_node
    }
    first = next(
        (machine for machine in candidates if machine.name == stored.first_machine),
        machine_by_disk.get(local_disk),
    )
    if first is None:
        raise SettingsError(
            f"the data of cluster {stored.config.name!r} is in {folder} on this machine, which is"
            " not in that Ray cluster; join it with `ray start --address`, and try again"
        )
    head_disks = {ray_node.disk.identity for ray_node in ray_nodes if ray_node.is_head}
    labelled_disks = {
        ray_node.disk.identity for ray_node in ray_nodes if MACHINE in ray_node.labels
    }
    unfit = {
        machine.name
        for disk, machine in machine_by_disk.items()
        if labelled_disks and disk not in labelled_disks
    }
    unfit |= {machine.name for machine in candidates if machine.is_spot and not arguments.spot}
    avoided = unfit | {
        machine.name
        for disk, machine in machine_by_disk.items()
        if disk in head_disks - labelled_disks
    }
    others_in_use = [
        machine.name
        for machine in candidates
        if stored.spread and not machine.is_new and machine != first
    ]

    def do_on(machine: str, *call: Any) -> Any:
        # The name "" means the first machine. This process runs there, whether or not that machine
        # is Ray's head, so the call is made locally.
        return (
            placement.do_on(machine, *call, is_slow=True)
            if machine
            else directory.do_here("", *call)
        )

    # Read the current ring from the nodes' directories. If the cluster has already begun to spread,
    # some of those are on other machines.
    ring = stored.placement(["", *others_in_use], do_on).ring
    unfit -= {first.name, *(node.machine for node in ring.members)}
    usable = [machine for machine in candidates if machine.name not in unfit]
    machines = choose_machines(ring, first.name, usable, avoided, arguments.max_machines)
    return Destination(first, machines, ring)


def checked(stored: StoredCluster, arguments: StartArguments) -> Destination:
    """Choose the machines as `find` does, and check that the new ones can run the members.

    Each new machine must have this same release installed, and must not hold a node's data. If the
    cluster is encrypted, all of them and the first machine must support its encryption mode. Raises
    an error that names the machine if a check fails.
    """
    destination = find(stored, arguments)
    used = {destination.first.name, *(node.machine for node in destination.ring.members)}
    new_machines = [machine for machine in destination.machines if machine.name not in used]
    with ThreadPoolExecutor(placement.CONCURRENCY) as threads:
        upgrading.check_installed(tuple(threads.map(_release_on, new_machines)))
        # Only machines that the cluster has not registered yet must be empty. On a registered one,
        # an interrupted attempt to spread may have left the directory of a node that never joined.
        unregistered = [machine for machine in new_machines if machine.is_new or not stored.spread]
        list(threads.map(partial(_check_empty, stored.folder.absolute()), unregistered))
    if encrypt := arguments.encrypted(stored.encrypt):
        _check_encryption(encrypt, [destination.first, *new_machines])
    return destination


def risks(stored: StoredCluster, arguments: StartArguments) -> list[str]:
    """Return the warnings that a user should see before the cluster spreads."""
    warnings, settings = [], stored.config.settings
    if not arguments.encrypted(stored.encrypt):
        warnings.append("the members will talk over the network without encryption")
    if port := arguments.redis(stored.redis_port):
        warnings.append(f"the Redis port {port} will move to the machines' network addresses")
    if settings.n < 3:
        warnings.append(
            f"the cluster keeps N={settings.n}, so requests can fail while one node is down or"
            " restarts; for more copies, restore a backup into a new cluster"
        )
    return warnings


def _release_on(machine: Machine) -> MemberState:
    """Return a member's state that describes the release installed on `machine`."""
    installed = placement.do_on(machine.name, release_check.installed, None, is_slow=True)
    return MemberState("", NODE_ROLE, "", "", machine=machine.address, **installed)


def _check_empty(folder: Path, machine: Machine) -> None:
    if nodes := placement.do_on(machine.name, directory.node_folders, folder, is_slow=True):
        raise DataDirectoryError(
            f"the machine at {machine.address} has a node's data in {nodes[0]} already; move that"
            f" aside, or if the machines share {folder}, move the cluster to a local disk first"
        )


def _check_encryption(encrypt: str, machines: Sequence[Machine]) -> None:
    """Raise SettingsError unless each of `machines` can use the encryption mode `encrypt`."""
    # Maps each certificate authority found so far to the address of a machine that trusts it.
    trusted: dict[str, str] = {}
    # Each machine is tested against the authorities found before it. If the machines trust
    # different authorities, a second round is needed to test each machine against all of them.
    for _ in range(2):
        for machine in machines:
            arguments = (
                None,
                encrypt,
                machine.address,
                {address: authority for authority, address in trusted.items()},
            )
            result = placement.do_on(machine.name, release_check.tried, *arguments, is_slow=True)
            if result["problem"]:
                raise SettingsError(
                    f"the machine at {machine.address} cannot use the encryption mode {encrypt!r}"
                    f" ({result['problem']}); fix that, and try again"
                )
            trusted[result["authority"]] = machine.address
        if len(trusted) == 1:
            return
