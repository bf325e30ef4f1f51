"""Spreads a cluster that began on one machine over Ray's machines, while it serves.

1. The first machine's disk gets a name, and CLUSTER.json records that the change has begun.
2. The members start, or restart one at a time, with that name, at the machine's Ray address, and
   by default with TLS.
3. Nodes and coordinators start on the other machines.
4. The first machine's surplus nodes are emptied by ordinary transfers, and removed.
5. CLUSTER.json records that the change has ended.

Each step skips what is done already, so an interrupted change can be run again. The first nodes in
the cluster config keep their empty machine names, because the first ring is computed from them.
Those nodes publish their disk's name by gossip instead.
"""

import logging
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from math import inf
from pathlib import Path

from dynamo_ray.actors import disk_names, fleet, pool
from dynamo_ray.actors.autoscaling.records import write_setting
from dynamo_ray.actors.ray_cluster import placement
from dynamo_ray.actors.ray_state import pool_setting
from dynamo_ray.actors.upgrading import rolling_restart
from dynamo_ray.actors.upgrading.rolling_restart import ObservedCluster
from dynamo_ray.cluster import directory, node_changes
from dynamo_ray.cluster.add_ons import PORTS
from dynamo_ray.cluster.changing import node_plans, reconfiguring, spread_checks, upgrading
from dynamo_ray.cluster.changing.spread_checks import Destination
from dynamo_ray.cluster.directory import StoredCluster
from dynamo_ray.cluster.finding import originals
from dynamo_ray.cluster.handle import Cluster
from dynamo_ray.cluster.starting import launch, preparing
from dynamo_ray.cluster.starting.start_arguments import StartArguments
from dynamo_ray.core.autoscaling.setting import AutoscalingSetting
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.pool import default_pool, serving
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.membership.spreading import plan_nodes
from dynamo_ray.errors import DataDirectoryError, steps
from dynamo_ray.profiles import files, locks

STALL_S = 600.0  # how long a step may go without progress
REPORT_S = 10.0
_log = logging.getLogger("dynamo_ray.start")


def prepare_start(stored: StoredCluster, arguments: StartArguments) -> None:
    """Begin the change in a stopped cluster, so that its members need no second start."""
    preparing.check_start(stored.folder, stored.config.name, arguments)
    preparing.check_not_running(stored.folder, stored.config.name)
    originals.keep_apart(stored.folder.absolute(), dry_run=True)
    first = spread_checks.checked(stored, arguments).first
    for add_on in PORTS:
        add_on.check_free(arguments, first.address)
    _begin(stored.folder.absolute(), first, arguments)


def run(
    cluster: Cluster, before: StoredCluster, arguments: StartArguments, coordinators: Sequence[str]
) -> None:
    """Spread a running cluster, or go on with that. Without `coordinators`, each node gets one.

    `before` is the cluster as `start` found it.
    """
    folder = before.folder.absolute()
    # The lock has no cluster name, or other commands would show the cluster as starting.
    with locks.starting(f"{folder} spreads", "", wait=True):
        stored = preparing.to_spread(folder, cluster.name, arguments)
        if stored is None:  # another process has finished it, or the nodes' disks said so
            return
        arguments = preparing.spreading(arguments, stored)
        is_checked = stored.spread and not before.spread  # by `prepare_start`
        to = (spread_checks.find if is_checked else spread_checks.checked)(stored, arguments)
        try:
            _restart_members(stored, to, arguments)
            cluster.encrypt = arguments.encrypted(stored.encrypt)
            for add_on in PORTS:  # an interrupted start may not have come that far
                add_on.publish(add_on.to_start_with(stored, arguments))
            _move(cluster, folder, to, arguments, coordinators)
        except BaseException:
            _log.warning("%s", preparing.unfinished_spread(cluster.name))
            raise


def _begin(folder: Path, first: Machine, arguments: StartArguments) -> None:
    """Tie the cluster's nodes to the disk of the `first` machine, from their next start on."""
    stored = directory.read_file(folder / files.CONFIG_FILE)
    for risk in spread_checks.risks(stored, arguments):
        _log.warning("%s", risk)
    placement.name_disks(str(folder), [first])
    # Saved together, or after an interruption the members could leave loopback without TLS.
    stored = preparing.with_options(stored, arguments)
    directory.write_stored(replace(stored, spread=True, first_machine=first.name, spreading=True))
    steps.note("began to spread the cluster")


def _restart_members(stored: StoredCluster, to: Destination, arguments: StartArguments) -> None:
    """Begin the change in a running cluster, and restart the members that do not know of it."""
    name, folder = stored.config.name, stored.folder.absolute()
    rollout = _Rollout(name, folder, to.first, arguments.encrypted(stored.encrypt))
    has_others = {one.machine for one in to.ring.members} - {"", to.first.name}
    if has_others or not rollout.is_needed():
        return
    with rolling_restart.upgrade_lock(name):
        if not stored.spread:
            for risk in reconfiguring.restart(name, None, True, STALL_S).risks:  # checks releases
                _log.warning("%s", risk)
            rollout.check_health()
            _begin(folder, to.first, arguments)
        directory.save_anywhere([folder], directory.keep_all, stored.config.cluster_id)
        rollout.run(())


class _Rollout(upgrading.Rollout):
    """A rolling restart of the members that are not yet tied to the disk of the first machine."""

    def __init__(self, cluster: str, folder: Path, first: Machine, encrypt: str) -> None:
        super().__init__(cluster, STALL_S, encrypt, task="command")
        self._folder, self._first = folder, first
        self._target = "the settings for several machines"

    def is_needed(self) -> bool:
        return bool(self._observe()[1])

    def check_health(self) -> None:
        """Raise UnavailableError if no member may be stopped now."""
        self._next()

    def _observe(self) -> tuple[ObservedCluster, set[str]]:
        observed = super()._observe()[0]
        place = replace(observed.place, spread_dir=str(self._folder))
        records = [*place.view.nodes().values(), *serving(place.view)]
        named = {one.name for one in fleet.cluster_info.known_machines(place)} | {self._first.name}
        untied = {one.name for one in records if one.machine not in named}
        # They need new entries on the roster, or they would restart with the old arguments.
        return replace(observed, place=place, on_roster=observed.on_roster - untied), untied


def _move(
    cluster: Cluster,
    folder: Path,
    to: Destination,
    arguments: StartArguments,
    coordinators: Sequence[str],
) -> None:
    """Move the data and the coordinators to their machines, and record that the change is done."""
    name, cluster_id = cluster.name, cluster.config.cluster_id
    with rolling_restart.upgrade_lock(name):
        pool_setting.set_automatic(cluster_id, False)  # the leaving nodes need no coordinators
        _wait_for_nodes(name)
        ring, each = node_changes.observe(name)[0].ring, cluster.config.nodes_per_machine
        add, remove = plan_nodes(ring, to.first.name, to.machines, each)
        placement.name_disks(str(folder), to.machines)
        staying = [one for one in ring.members if one not in remove]
        staying += [_add_node(name, folder, machine) for machine in add]
        homes, used = default_pool(staying, each), {one.machine for one in staying}
        _start_coordinators(name, homes)
    for node in remove:  # all at once, so that no copy moves twice
        fleet.node_calls.set_weight(name, node.name, 0.0)
    node_changes.settle(name, inf, _Progress())
    for node in remove:
        cluster.remove_node(node.name, timeout_s=STALL_S)
        _log.info("%s is empty, and has left the cluster", node.name)
    if to.first.name not in used and disk_names.name_in(folder) == to.first.name:
        (folder / disk_names.NAME_FILE).unlink()  # or the next new node would be placed here
        placement.forget_disks(str(folder))
    cluster.scale_coordinators("auto")
    if coordinators:
        _start_coordinators(name, dict.fromkeys(coordinators, ""))
        cluster.scale_coordinators(len(coordinators))
    setting = AutoscalingSetting(kept_machines=len(used), avoid_spot=True).with_options(
        *arguments.autoscaling
    )
    write_setting(cluster_id, setting)
    done = asdict(setting) | {"spreading": False}
    if why := directory.save_anywhere([folder], directory.keep_machines, cluster_id, done):
        raise DataDirectoryError(
            f"the data has moved, but {files.CONFIG_FILE} could not be saved ({why}); fix that, and"
            " run the command again"
        )
    _log.info("the data is now on %d machines, and none has two copies of a key", len(used))


def _wait_for_nodes(name: str) -> None:
    """Wait for the nodes that an interrupted command was starting; stop those that have left."""
    present, _, described = node_changes.observe(name)
    outside = described.keys() - {one.name for one in present.ring.members}
    ended = [one for one in outside if described[one]["state"] in ("removed", "ending", "failed")]
    fleet.stopping.remove(name, fleet.NODE, ended)
    fleet.polling.wait_until_up(fleet.registry.members(name, fleet.NODE))


def _add_node(name: str, folder: Path, machine: Machine) -> Member:
    taken = placement.do_on(machine.name, node_changes.names_in, folder, is_slow=True)
    node = node_plans.name_for(None, node_changes.observe(name)[0], taken)
    member = node_plans.new_member(node, machine.zone, machine=machine.name)
    fleet.node_calls.join(name, member, str(folder / node), View())
    steps.note("added node", node)
    _log.info("%s has joined on %s", node, machine.address)
    return member


def _start_coordinators(name: str, homes: Mapping[str, str]) -> None:
    """Start the missing coordinators, and let clients learn of them before any other stops."""
    info, running = (
        fleet.lookup.survey(name)[0],
        fleet.registry.member_names(name, fleet.COORDINATOR),
    )
    if missing := {one: home for one, home in homes.items() if one not in running}:
        info = replace(info, view=pool.begin(info, missing, "")[1])
        steps.note("started coordinator", *missing)
        fleet.announcing.publish(name, info.view)
        time.sleep(upgrading.DETECT_S)
    if (profile := files.load_profile(name)) and profile.token:
        files.save_addresses(name, info.config.cluster_id, info.addresses)
    else:  # the start was interrupted
        launch.save_profile(name)


class _Progress:
    """A callback that logs the progress of transfers, and raises TimeoutError if they stall."""

    def __init__(self) -> None:
        self._last = 0, 0  # the copies left and the bytes sent, which last changed at `_moved_at`
        self._moved_at, self._logged_at = time.monotonic(), -inf

    def __call__(self, transfers: node_changes.Transfers) -> None:
        now, left = time.monotonic(), transfers.left
        if (left, transfers.bytes) != self._last:
            self._last, self._moved_at = (left, transfers.bytes), now
        if now > self._moved_at + STALL_S:
            raise TimeoutError(
                f"{left} partition copies have not moved for {STALL_S:g} s; check with `dynamo-ray"
                " status` whether a node is down or full, then run the command again"
            )
        if left and now > self._logged_at + REPORT_S:
            self._logged_at = now
            _log.info("partition copies left to move: %d", left)
