"""The steps of `start` that run in Ray: choosing the machines, and starting the members."""

import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from dynamo_ray.actors import fleet, pool
from dynamo_ray.actors.keeper import roster
from dynamo_ray.actors.ray_cluster import attaching, head, placement
from dynamo_ray.actors.ray_cluster.signal_shield import uninterrupted
from dynamo_ray.actors.ray_state import current_secrets, live_settings, pool_setting, rate_limits
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.add_ons import PORTS
from dynamo_ray.cluster.changing import autoscaling, spread_checks
from dynamo_ray.cluster.directory import StoredCluster
from dynamo_ray.cluster.finding import on_disks
from dynamo_ray.cluster.handle import Cluster
from dynamo_ray.cluster.starting import preparing
from dynamo_ray.cluster.starting.start_arguments import StartArguments, check_no_host
from dynamo_ray.core.membership.health import WORK, problems
from dynamo_ray.core.membership.machines import Machine
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.pool import with_leave_records
from dynamo_ray.core.node.memory_limit import SHARE
from dynamo_ray.core.node.room import limit_objection
from dynamo_ray.core.settings import SettingsError
from dynamo_ray.errors import DynamoError, parts_of
from dynamo_ray.profiles import files

# How long `start` waits for a new cluster to be healthy, and for one that may have much to compare.
NEW_HEALTHY_S, HEALTHY_S = 20.0, 3.0
HEALTH_POLL_S = 0.05
_log = logging.getLogger("dynamo_ray.start")


def find_on_disks(name: str, arguments: StartArguments, folder: Path) -> on_disks.Rebuilt | None:
    """Look for a cluster's later settings. Raises SettingsError if `arguments` conflict."""
    if found := on_disks.find(name, folder):
        arguments.applied_to(found.stored.config)
    return found


def spread_plan(
    stored: StoredCluster, arguments: StartArguments, ray_address: str, with_checks: bool
) -> str:
    """Describe how a cluster on one machine would spread over the machines at `ray_address`."""
    attaching.attach_ray(ray_address)
    find = spread_checks.checked if with_checks else spread_checks.find
    return find(stored, arguments).describe(stored.config.nodes_per_machine)


def name_disks(name: str, arguments: StartArguments, folder: Path) -> None:
    """Write a generated machine name to each new machine's disk, to recognise it after restarts.

    First checks that the cluster `name` can be created, so that bad arguments leave no files.
    """
    if arguments.machines and directory.read_stored(folder) is None:
        preparing.check_start(folder, name, arguments)
        preparing.check_writable(folder)
        used = {member.machine for member in arguments.config(name).members}
        chosen = [one for one in arguments.machines if one.name in used]
        on_disks.check_unused(folder, sorted(used))
        placement.name_disks(str(folder.absolute()), chosen)


def with_machines(arguments: StartArguments, folder: Path, host: str | None) -> StartArguments:
    stored = directory.read_stored(folder)
    if stored and not stored.machines:
        if head.is_elsewhere() and directory.node_folders(folder) and head.has_workers():
            raise SettingsError(
                f"cluster {stored.config.name!r} was created on one machine, so it runs on Ray's"
                " head, but its data is on this machine; add --spread to use all machines, or use a"
                " Ray cluster whose head is here"
            )
        if not placement.has_labels():
            return arguments
    if stored is None and arguments.spread and placement.has_labels():
        arguments = replace(arguments, spread=False)  # the labels say which machines hold data
    if not (stored.spread if stored else arguments.spread):
        return replace(arguments, machines=_machines(host, 0 if stored else arguments.copies))
    check_no_host(host, True)
    path = str(folder.absolute())
    placement.forget_disks(path)
    if stored:
        return replace(arguments, machines=placement.named_disks(path))
    found = placement.spread_machines(path, arguments.copies)
    return replace(arguments, machines=[one for one in found if arguments.spot or not one.is_spot])


def _machines(host: str | None, needed: int) -> list[Machine]:
    """Return the labelled machines that answer. Raises if silent ones leave fewer than `needed`."""
    machines = placement.machines()
    if len(machines) < needed:  # without any, the cluster would be created on the head alone
        if silent := sorted(placement.labelled() - {one.name for one in machines}):
            raise SettingsError(
                f"too few labelled machines answer, so nothing was created; check the load of"
                f" {', '.join(silent)}, and that dynamo-ray is installed there, then try again"
            )
    check_no_host(host, bool(machines))
    return machines


def default_host(arguments: StartArguments, folder: Path) -> str | None:
    """Return the address for a cluster on one machine that was given none; None means loopback."""
    if not (address := head.joinable_address()):
        return None
    hosts = preparing.last_hosts(folder, placement.do_on)
    why = "the cluster listened there before" if hosts == {placement.LOOPBACK} else ""
    try:
        preparing.check_host(address, placement.do_on)
        preparing.check_encryption(folder, arguments, address)
    except (DynamoError, SettingsError) as error:
        why = parts_of(error)[0]
    if why:
        _log.warning(
            "Ray's other machines cannot reach the members, which listen at %s because %s; to"
            " change that, start the cluster on Ray's head with --host %s",
            placement.LOOPBACK,
            why,
            address,
        )
        return None
    _log.warning(
        "all members run on Ray's head, and listen at its address %s; to store the data on the"
        " workers, start it with --spread (spread=True, exist_ok=True) once they have joined",
        address,
    )
    return address


def save_profile(name: str) -> None:
    """Save the profile of a running cluster, from what Ray and its nodes report."""
    (info, nodes), address = fleet.lookup.survey(name), attaching.ray_address()
    folder = str(min(fleet.polling.data_dirs(nodes), default=""))
    access = info.config.cluster_id.hex(), info.addresses, info.token
    files.save_profile(
        files.Profile(name, *access, folder, address, files.access_to(address, name))
    )


def undo(stored: StoredCluster) -> None:
    name = stored.config.name
    with suppress(DynamoError):
        directory.undo(stored, placement.do_on)
        if not fleet.registry.member_names(
            name, fleet.NODE
        ):  # `stop` needs the record if nodes remain
            files.note_undone(name)


def start_members(
    stored: StoredCluster, host: str, names: Sequence[str], machines: Sequence[Machine]
) -> Cluster:
    config, folder = stored.config, stored.folder.absolute()
    machine_names = [machine.name for machine in machines] or [""]
    present = stored.placement(machine_names, placement.do_on)
    absent = preparing.absent_nodes(present, machines, attaching.ray_address(), stored.spread)
    spread_dir = str(folder) if stored.spread else ""
    place = fleet.ClusterInfo(
        config,
        present.view,
        stored.secrets,
        stored.node_memory,
        stored.encrypt,
        spread_dir,
        stored.ports,
    )
    homes = dict.fromkeys(names, "") or fleet.cluster_info.default_homes(place)
    nodes: dict[str, Any] = {}
    coordinators: list[Any] = []
    rate_limits.clear(config.cluster_id)  # the config has the latest ones
    live_settings.clear(config.cluster_id)
    current_secrets.clear(config.cluster_id)
    try:
        roster.note_start(config.name)
        for m in present.ring.members:
            nodes[m.name] = fleet.creating.create_node(
                place, m, str(folder / m.name), host, stored.is_new
            )
            if m.name in absent:
                _log.warning("%s will start when its machine %s joins Ray", m.name, m.machine)
        pool_setting.set_automatic(config.cluster_id, False)  # until the pool is complete
        up = {name: handle for name, handle in nodes.items() if name not in absent}
        described = fleet.polling.wait_until_up(up)
        stored = directory.note_founded(stored)
        _log.info("the nodes are up; starting %d coordinator%s", len(homes), "s" * (len(homes) > 1))
        # The nodes' views may still list extra coordinators from an earlier start.
        view = fleet.polling.merged(View(), described.values())
        view = with_leave_records(view, homes, time.time_ns() // 1_000_000)
        fleet.announcing.send_view(list(up.values()), view)
        for add_on in PORTS:
            add_on.publish(stored)
        autoscaling.publish(stored)
        coordinators, view = pool.begin(replace(place, view=view), homes, host)
        if not names and stored.machines:
            pool_setting.set_automatic(config.cluster_id, True)
        fleet.announcing.send_view([*up.values(), *coordinators], view)
        _check_memory_limit(stored, up)
        directory.save_defaults(stored)
        if stored.machines:
            saved = directory.saved_in(folder)
            version = max(saved.version + 1 if saved else 0, time.time_ns() // 1_000_000)
            directory.update_copies(folder, directory.content_for_copy(stored), version)
        roster.note_end_of_start(config.name)
        for add_on in PORTS:
            add_on.wait_until_open(stored)
        if not absent:
            _wait_until_healthy(config.name, NEW_HEALTHY_S if stored.is_new else HEALTHY_S)
    except BaseException:
        # Otherwise the keeper would restart the members of a cluster that is only half started.
        uninterrupted(fleet.stopping.end, config.name, *nodes, *(homes if coordinators else ()))
        roster.note_end_of_start(config.name, only_own=True)  # another may have been quicker
        raise
    place = replace(place, view=view)
    return Cluster(
        config, place.addresses, place.token, str(folder), place.node_memory, place.encrypt
    )


def _check_memory_limit(stored: StoredCluster, nodes: dict[str, Any]) -> None:
    """Raise SettingsError if this start has lowered the limit below what the loaded nodes use."""
    saved = directory.read_stored(stored.folder)
    if saved is None or saved.node_memory == stored.node_memory:
        return
    statuses = fleet.polling.describe(nodes, fleet.timeouts.CALL_S)
    if why := limit_objection(statuses, stored.node_memory, saved.node_memory or SHARE):
        raise SettingsError(f"{why}, or omit the option to keep the old one")


def _wait_until_healthy(cluster: str, limit_s: float) -> None:
    """Wait up to `limit_s` while the cluster has problems that all end by themselves."""
    members, deadline = fleet.registry.members(cluster), time.monotonic() + limit_s
    while (left_s := deadline - time.monotonic()) > 0:
        kinds = {one.kind for one in problems(fleet.polling.describe(members, left_s))}
        if not kinds or not kinds <= {*WORK, "link", "check", "skipped"}:
            return
        time.sleep(HEALTH_POLL_S)
