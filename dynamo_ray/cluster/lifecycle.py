"""Start, attach to, inspect and stop a cluster."""

from __future__ import annotations

import atexit
import logging
import os
import signal
import time
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, Unpack, overload

from dynamo_ray.actors.ray_cluster import ray_selection
from dynamo_ray.actors.ray_cluster.signal_shield import uninterrupted
from dynamo_ray.admin.exact import scan_exact
from dynamo_ray.admin.restore import ClusterInternals, RestoreResult
from dynamo_ray.admin.scan import scan as scan_keys
from dynamo_ray.admin.status import Status
from dynamo_ray.admin.status import status as query_status
from dynamo_ray.client.arguments import Key, bool_of, key_bytes, seconds_of
from dynamo_ray.client.blocking.client import Client
from dynamo_ray.client.options import ClientOptions, T, TypedCodec
from dynamo_ray.cluster import backups, directory, following
from dynamo_ray.cluster.arguments import plain_list, plain_text, whole_number, wrong_type_text
from dynamo_ray.cluster.connecting import (
    ConnectArguments,
    client_of,
    credentials_of,
    iterate,
    open_async,
    run_in_thread,
)
from dynamo_ray.cluster.directory import StartArguments, StoredCluster
from dynamo_ray.cluster.node_changes import NodeChanges
from dynamo_ray.cluster.running import clear_abandoned, end_leftover_ray, kill_error, only_cluster
from dynamo_ray.codecs import CodecName
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.machines import MACHINE, Machine
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.pool import (
    AUTO,
    PoolError,
    Scaling,
    pool_names,
    with_leave_records,
)
from dynamo_ray.core.settings import Limits, Times, check_names
from dynamo_ray.errors import (
    BadRequestError,
    ClusterExistsError,
    ClusterNotFoundError,
    DynamoError,
    WrongTypeError,
)
from dynamo_ray.profiles import files
from dynamo_ray.ray_compat.ray_options import AttachOptions, StartOptions
from dynamo_ray.redis.admin import port_changes as redis
from dynamo_ray.redis.admin.status import RedisStatus
from dynamo_ray.wire.certificates import WILDCARD_HOSTS

LOOPBACK = "127.0.0.1"
REPR_S = 2.0
_log = logging.getLogger("dynamo_ray.start")


class Cluster(NodeChanges):
    """A handle for managing a running cluster, as returned by `start` and `attach`."""

    def __init__(
        self,
        charter: ClusterConfig,
        addresses: Sequence[str],
        token: str,
        data_dir: str = "",
        node_memory: str = "",
        encrypt: str = "",
    ) -> None:
        self.config = charter
        self.name = charter.name
        self.addresses = list(addresses)
        self.token = token
        self.data_dir = data_dir
        self.node_memory = node_memory
        self.encrypt = encrypt
        self._owns_ray = self._is_stopped = False

    @property
    def charter(self) -> ClusterConfig:
        """The cluster's id, name, settings and first nodes. The same as `config`."""
        return self.config

    @overload
    def connect(self, *, codec: None = None, **options: Unpack[ClientOptions]) -> Client[bytes]: ...

    @overload
    def connect(self, *, codec: CodecName, **options: Unpack[ClientOptions]) -> Client[Any]: ...

    @overload
    def connect(self, *, codec: TypedCodec[T], **options: Unpack[ClientOptions]) -> Client[T]: ...

    def connect(self, **options: Any) -> Client[Any]:
        """Return a client of this cluster. Takes the same options as `dynamo_ray.connect`."""
        from dynamo_ray.cluster.connecting import connect

        where: dict[str, Any] = {"address": self.addresses, "token": self.token}
        if options.keys() & {"coordination", "transport"}:
            where = {"name": self.name}
        client: Client[Any] = connect(**where, **options)
        return client

    def status(self) -> Status:
        """Query every member and return the cluster's status. Takes at most about two seconds."""
        return status(self.addresses, self.token)

    def scan(self, *, exact: bool = False) -> Iterator[list[bytes]]:
        """Yield all keys in pages, each key once, including deleted keys.

        With `exact`, yield the exact keys instead. Raises UnavailableError if too few nodes answer.
        """
        return scan(self.addresses, self.token, exact=exact)

    def backup(self, uri: str | os.PathLike[str], *, exact: bool = True) -> str:
        """Back up the cluster into a new folder under the path or URI `uri`; return that folder.

        With `exact=False`, exact keys are left out. Raises UnavailableError if too few nodes
        answer, and BackupError if the folder cannot be written.
        """
        arguments = _arguments(self.addresses, self.token)
        return backups.back_up(arguments, self.token, uri, bool_of("exact", exact))

    def restore(
        self,
        backup: str | os.PathLike[str],
        *,
        overwrite: bool = False,
        prefix: Key = b"",
        dry_run: bool = False,
    ) -> RestoreResult:
        """Restore the keys that begin with `prefix` from a backup, and return a report.

        By default the backup is merged: newer values are kept and deleted keys stay deleted, which
        the report counts as `not_restored`. With `overwrite`, the backup's values replace all later
        changes, without a confirmation. Keys that were created after the backup stay in either
        case. With `dry_run`, only the report is returned. See docs/operating.md.

        Raises BackupNotFoundError if there is no such backup or none of its keys has the prefix,
        and BackupRefusedError if it is damaged. After an UnavailableError or an interruption,
        repeat the call.
        """
        overwrite, dry_run = bool_of("overwrite", overwrite), bool_of("dry_run", dry_run)
        start = key_bytes(prefix)
        found = internals(self.name)
        if found.config.cluster_id != self.config.cluster_id:
            raise ClusterNotFoundError(
                f"the name {self.name!r} now belongs to another cluster; attach to it again"
            )
        return backups.restore(found, backup, overwrite, start, dry_run)

    def snapshot(
        self, timeout_s: float = 600.0, *, nodes: Sequence[str] | None = None
    ) -> dict[str, dict[str, Any]]:
        """Make all storage nodes, or those in `nodes`, write a snapshot of their data to disk.

        Returns a dict per node name, with statistics such as `records`, `bytes`, `files` and
        `seconds`, or with an error message under `problem`. If a node is already taking a snapshot,
        the call waits for that one. After `timeout_s` the call returns, and unfinished snapshots
        continue in the background. Raises BadRequestError for an unknown node name.
        """
        from dynamo_ray.actors import fleet

        wanted = plain_list("nodes", nodes, 'a list of names, as ["n1"]', plain_text)
        timeout_s = seconds_of("timeout_s", timeout_s)
        if not 0 < timeout_s <= 86_400:
            raise BadRequestError(
                f"timeout_s is {timeout_s:g}; it must be above 0 and at most 86400"
            )
        known = fleet.member_names(self.name, fleet.NODE)
        for name in wanted:
            if name not in known:
                raise BadRequestError(
                    f"cluster {self.name!r} has no node {name!r}; its nodes are {', '.join(known)}"
                )
        return fleet.snapshot(self.name, known if nodes is None else wanted, timeout_s)

    def scale_coordinators(
        self, count: int | str, *, host: str | None = None, dry_run: bool = False
    ) -> Scaling:
        """Change the number of coordinators to `count`; return which ones start and stop.

        The number stays fixed until the cluster stops. "auto" restores the default, which on
        several machines is one coordinator beside each node.

        A fixed number of them are named c1 to cN. A coordinator that stops gets five seconds
        to finish its requests, and its clients retry on the others. New coordinators listen at
        `host`, by default the host of the existing ones. Clients notice the change within about
        five seconds. With `dry_run`, only the plan is returned.

        Raises BadRequestError for an invalid count, UnavailableError if a coordinator cannot start.
        """
        from dynamo_ray.actors import fleet, pool, pool_setting

        names = () if isinstance(count, str) and count == AUTO else _pool(count)
        dry_run = bool_of("dry_run", dry_run)
        place = fleet.locate(self.name)
        plan = pool.plan(place, names or [*fleet.default_homes(place)])
        if dry_run:
            return plan
        has_machines = any(member.machine for member in place.config.members)
        _check_no_host(host, has_machines)
        pool_setting.set_automatic(place.config.cluster_id, has_machines and not names)
        self.addresses = pool.scale(place, plan, host or place.host).addresses
        files.save_addresses(self.name, self.config.cluster_id, self.addresses)
        return plan

    def redis_url(self) -> str:
        """Return a URL for Redis clients, which contains the token; see `dynamo_ray.redis_url`."""
        return self.status().redis.url_with(self.token)

    def set_redis_port(self, port: int | str | None, *, dry_run: bool = False) -> RedisStatus:
        """Serve Redis clients on `port`, or stop serving them if it is "off" or None.

        No member restarts, and later starts keep the setting. Connections to the old port are
        closed. Waits for the coordinators, and returns the new status; its `problems` are also
        logged. With `dry_run`, only checks the change, and returns the current status.

        Raises BadRequestError if no machine can listen on the port or a member's release is too
        old, and SettingsError for an invalid port or a cluster with encrypt="secret".
        """
        return redis.change(self.name, directory.plain_port(port), bool_of("dry_run", dry_run))

    def kill_node(self, name: str) -> int:
        """Kill a storage node with SIGKILL, for failure drills; return its pid. Ray restarts it.

        Raises BadRequestError if the node does not run on this machine.
        """
        from dynamo_ray.actors.ray_cluster import log_filter

        for node in self.status().nodes:
            if node.name == name and node.pid:
                if problem := kill_error(node):
                    raise BadRequestError(problem)
                log_filter.expect_members([node.pid])
                os.kill(node.pid, signal.SIGKILL)
                return node.pid
        raise BadRequestError(
            f"cluster {self.name!r} has no running node {name!r}; `dynamo-ray status` lists the"
            " nodes"
        )

    def stop(self) -> None:
        """Stop all members, keeping their data. Calling it again does nothing.

        If a local Ray cluster was launched for this cluster and no other cluster uses it, Ray is
        shut down too, at the latest when this process exits.
        """
        from dynamo_ray.actors import fleet

        if self._is_stopped:
            return
        fleet.stop(list(fleet.members(self.name).values()))
        if late := fleet.members(self.name):  # a coordinator may just have recreated a member
            fleet.stop(list(late.values()))
        files.remove_profile(self.name, ray_goes_on=True)
        self._is_stopped = True
        if fleet.clusters():
            return
        if self._owns_ray:
            fleet.detach_ray()
        else:  # this process may still have tasks in a Ray cluster that the command line launched
            atexit.register(end_leftover_ray, self.name)

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def __repr__(self) -> str:
        if self._is_stopped:
            return f"Cluster({self.name!r}, stopped)"
        try:  # the charter has only the first nodes, and any process can add or remove one
            count = run_in_thread(_count_nodes(self.addresses, self.token))
        except DynamoError:
            return f"Cluster({self.name!r}, not answering)"
        return f"Cluster({self.name!r}, {count} node{'s' * (count != 1)})"


def start(
    name: str,
    *,
    nodes: int | None = None,
    n: int | None = None,
    r: int | None = None,
    w: int | None = None,
    coordinators: int | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    durability: Literal["memory", "written", "synced"] | None = None,
    partitions: int | None = None,
    zones: Sequence[str] = (),
    weights: Sequence[float] = (),
    host: str | None = None,
    exist_ok: bool = False,
    ray_address: str | None = None,
    limits: dict[str, Any] | None = None,
    times: dict[str, Any] | None = None,
    node_memory: str | None = None,
    nodes_per_machine: int | Literal["cores"] | None = None,
    encrypt: str | None = None,
    redis_port: int | str | None = None,
    spread: bool = False,
    follow_machines: bool | float | None = None,
    **ray_options: Unpack[StartOptions],
) -> Cluster:
    """Create and start the cluster `name`, or restart it from its data directory.

    The cluster has `nodes` storage nodes (default 5) and keeps `n` copies of each key (default 3).
    Reads wait for `r` replies and writes for `w` (default 2 each). With fewer nodes, these defaults
    shrink to fit. Node i has the zone `zones[i % len(zones)]` and the weight `weights[i]`. All of
    these but `r` are fixed at creation, so on a restart omit them or pass the original values.

    `data_dir` is the data directory (default ~/.dynamo_ray/data/NAME). The settings `durability`,
    `partitions`, `limits` and `times` are described in docs/settings.md, which also says which of
    them a restart can change.

    Members listen at `host` (default 127.0.0.1). They run in the Ray cluster that this process is
    connected to, or the one at `ray_address` or RAY_ADDRESS, or else in a new local one. Further
    options, such as `namespace` and `runtime_env`, go to `ray.init`; see `attach`.

    `node_memory` limits the memory that nodes fill with data. A size such as "2GB" applies to each
    node. A percentage (default "50%") of the machine's memory is shared by the nodes on it. Later
    starts keep the last value given.

    With `spread`, or if the Ray nodes have machine labels (docs/machines.md), each machine of the
    Ray cluster gets one node by default, with that machine's zone and address. Otherwise all copies
    share one machine. This is fixed at creation. A node uses at most one core, so to use more, set
    `nodes_per_machine` to a number or to "cores"; this also works on a single machine.

    On several machines, each node has a coordinator beside it, unless `coordinators` fixes their
    number. One machine has 2, or half as many as nodes if `nodes_per_machine` is set.

    `encrypt` turns on TLS for all connections (docs/encryption.md). It is "secret" for a key
    derived from the cluster's secret (Python 3.13 or later), "ray" for Ray's certificates, the path
    of a folder with certificates, or "off". Later starts keep the last value given.

    `redis_port` is the port on which the coordinators serve Redis clients (docs/redis.md), or
    "off". Later starts keep the last value given. With `exist_ok`, it is also applied to a cluster
    that is already running.

    With `follow_machines`, the cluster adds, empties and replaces nodes as Ray's machines come and
    go (docs/operating.md). It is True, False, or the seconds after which a lost machine is replaced
    (300 for True). It is kept and applied like `redis_port`.

    Raises ClusterExistsError if the cluster is already running and `exist_ok` is false. Raises
    SettingsError, BadRequestError or DataDirectoryError for unusable arguments or directories.
    """
    ray_selection.check_options(start, ray_options)
    files.check_name(name)
    exist_ok = bool_of("exist_ok", exist_ok)
    if data_dir is not None and not isinstance(data_dir, str | os.PathLike):
        raise WrongTypeError(wrong_type_text("data_dir", data_dir, "the path of a folder"))
    for what, given in (("host", host), ("ray_address", ray_address)):
        if given is not None and not isinstance(given, str):
            raise WrongTypeError(wrong_type_text(what, given, "an address as text"))
    coordinator_names = () if coordinators is None else _pool(coordinators)
    numbers = {"n": n, "r": r, "w": w, "partitions": partitions, "durability": durability}
    settings = {what: value for what, value in numbers.items() if value is not None}
    arguments = StartArguments(
        {**settings, "limits": limits, "times": times},
        nodes,
        zones,
        weights,
        node_memory="" if node_memory is None else node_memory,
        nodes_per_machine=nodes_per_machine,
        encrypt="" if encrypt is None else encrypt,
        redis_port=redis_port,
        spread=bool_of("spread", spread),
        follow_machines=follow_machines,
    ).plain()
    check_names(Limits, "limits", arguments.settings["limits"])
    check_names(Times, "times", arguments.settings["times"])
    folder = files.data_dir_to_start(name) if data_dir is None else Path(data_dir)
    with files.starting(str(folder.absolute()), name, wait=exist_ok):
        return _start(
            name, arguments, coordinator_names, folder, host, exist_ok, ray_address, ray_options
        )


def _start(
    name: str,
    arguments: StartArguments,
    coordinators: Sequence[str],
    folder: Path,
    host: str | None,
    exist_ok: bool,
    ray_address: str | None,
    ray_options: StartOptions,
) -> Cluster:
    if ray_selection.needs_new_ray(ray_address):  # validate before starting a Ray cluster
        files.check_mounted(name, folder)
        directory.check_start(folder, name, arguments)
        directory.check_host(host or LOOPBACK)
        directory.check_encryption(folder, arguments, host or LOOPBACK)
        if ray_selection.is_chosen(ray_address):  # "local" rules out the Ray cluster it may run in
            directory.check_not_running(folder, name)
        elif directory.is_running(folder):
            if exist_ok:
                ray_selection.attach_to_ray_of(name, None, ray_options)
            return _running(name, arguments, exist_ok)
        directory.check_writable(folder)
        redis.check_free(arguments, host or LOOPBACK)
    clear_abandoned()
    owns_ray = ray_selection.ensure(ray_address, ray_options)
    from dynamo_ray.actors import fleet

    if fleet.member_names(name, fleet.NODE):
        return _running(name, arguments, exist_ok)
    if host in WILDCARD_HOSTS:
        _log.warning(
            "members will advertise the address %s, which other machines cannot connect to; if"
            " clients run on other machines, set host to an address that they can reach",
            host,
        )
    files.check_mounted(name, folder)
    arguments = _with_machines(arguments, folder, host)
    machines = arguments.machines
    if not machines:
        directory.check_start(folder, name, arguments)
        directory.check_not_running(folder, name)
        directory.check_writable(folder)
        redis.check_free(arguments, host or LOOPBACK, fleet.ray_address())
    directory.check_encryption(folder, arguments, "" if machines else host or LOOPBACK)
    _name_disks(name, arguments, folder)
    stored = directory.create_or_read(folder, name, arguments)
    used = {member.machine for member in stored.config.members}
    machines = [one for one in machines if one.name in used or not one.is_new]
    stored = following.to_start_with(redis.to_start_with(stored, arguments), arguments)
    address = fleet.ray_address()
    profile = files.Profile(
        name,
        stored.config.cluster_id.hex(),
        addresses=[],
        token="",
        data_dir=str(folder.absolute()),
        ray_address=address,
        ray={"temp_dir": fleet.temp_dir(), "address": address}
        if owns_ray
        else files.access_to(address, name),
    )
    files.note_start(profile)
    try:
        cluster = _launch(stored, host or "", coordinators, machines)
    except ClusterExistsError:  # another process started the cluster first
        if not exist_ok:
            raise
        cluster = _running(name, arguments, exist_ok)
    except BaseException:
        uninterrupted(_undo, stored)
        raise
    files.save_profile(replace(profile, addresses=cluster.addresses, token=cluster.token))
    cluster._owns_ray = owns_ray
    return cluster


def _running(name: str, arguments: StartArguments, exist_ok: bool) -> Cluster:
    """Attach to an already running cluster if `exist_ok`, or else raise ClusterExistsError."""
    if not exist_ok:
        aim = "set its Redis port" if arguments.redis_port else "attach to it"
        raise ClusterExistsError(
            f"cluster {name!r} is running already; pass exist_ok=True to {aim}, or stop it first"
        )
    cluster = attach(name)
    arguments.check(cluster.config)
    arguments.check_running(name, cluster.node_memory, cluster.encrypt)
    if arguments.redis_port:
        cluster.set_redis_port(arguments.redis_port)
    if arguments.follow_machines is not None:
        following.change(name, arguments.follow_machines)
    return cluster


def attach(
    name: str | None = None, *, ray_address: str | None = None, **ray_options: Unpack[AttachOptions]
) -> Cluster:
    """Return a handle to the running cluster `name`, or by default to the only running cluster.

    Looks in the Ray cluster that this process is connected to, or the one at `ray_address` or
    RAY_ADDRESS, or else the one recorded by `start` on this machine. Raises ClusterNotFoundError.

    Connects this process to Ray as `ray.init` does, and takes its options, such as `namespace` and
    `runtime_env`. If the process is connected already, options that would change the connection
    raise BadRequestError, unless `ignore_reinit_error` is set.
    """
    ray_selection.check_options(attach, ray_options)
    name = files.check_name(only_cluster() if name is None else name)
    ray_selection.attach_to_ray_of(name, ray_address, ray_options)
    from dynamo_ray.actors import fleet
    from dynamo_ray.actors.ray_cluster import address_lookup

    try:
        place = address_lookup.locate(name)
    except ClusterNotFoundError as error:
        profile = files.load_profile(name)
        if profile is None or profile.ray_address == fleet.ray_address():
            raise ClusterNotFoundError(files.missing(name, str(error))) from error
        raise ClusterNotFoundError(
            f"cannot attach: cluster {name!r} is in the Ray cluster at {profile.ray_address}, but"
            f" this process is connected to the one at {fleet.ray_address()}; to only read and"
            " write, use `connect` instead"
        ) from error
    return Cluster(
        place.config,
        place.addresses,
        place.token,
        node_memory=place.node_memory,
        encrypt=place.encrypt,
    )


def status(addresses: Sequence[str], token: str) -> Status:
    """Return the status of the cluster at these addresses, without using Ray."""

    async def query() -> Status:
        client = await open_async(_arguments(addresses, token), members_only=True)
        try:
            return await query_status(client.session, credentials_of(token))
        finally:
            await client.close(0)

    status: Status = run_in_thread(query())
    return status


async def _count_nodes(addresses: Sequence[str], token: str) -> int:
    client = await open_async(_arguments(addresses, token, timeout_s=REPR_S), members_only=True)
    try:
        return len(client.session.placement().ring.members)
    finally:
        await client.close(0)


def scan(addresses: Sequence[str], token: str, *, exact: bool = False) -> Iterator[list[bytes]]:
    """Yield all keys of the cluster at these addresses in pages, without using Ray.

    Every key that W nodes acknowledged before the scan began is included. If W or more nodes do not
    answer, keys could be missing, so UnavailableError is raised. With `exact`, yields the exact
    keys instead; a majority of each partition's owners must then answer.
    """

    async def pages() -> AsyncGenerator[list[bytes], None]:
        client = await open_async(_arguments(addresses, token))
        try:
            scan_all = scan_exact if exact else scan_keys
            async with aclosing(scan_all(client.session, credentials_of(token))) as found:
                async for page in found:
                    yield page
        finally:
            await client.close(0)

    return iterate(pages())


def client_at(addresses: Sequence[str], token: str, **defaults: Any) -> Client:
    """Return a client of the cluster at these addresses, without using Ray."""
    return client_of(_arguments(addresses, token, **defaults))


def _arguments(addresses: Sequence[str], token: str, **defaults: Any) -> ConnectArguments:
    return ConnectArguments(
        address=",".join(addresses), token=token, defaults=tuple(sorted(defaults.items()))
    )


def _pool(count: int | str) -> tuple[str, ...]:
    try:
        return pool_names(whole_number("coordinators", count))
    except PoolError as error:
        raise BadRequestError(str(error)) from error


def machines(ray_address: str) -> list[Machine]:
    from dynamo_ray.actors import fleet, placement

    fleet.attach_ray(ray_address)
    return placement.machines()


def planned(arguments: StartArguments, folder: Path, ray_address: str) -> StartArguments:
    """Return `arguments` with the machines that `start` would use. Changes nothing."""
    from dynamo_ray.actors import fleet

    stored = directory.read_stored(folder)
    if not (stored.spread if stored else arguments.spread):
        return replace(arguments, machines=machines(ray_address))
    fleet.attach_ray(ray_address)
    arguments = _with_machines(arguments, folder, None)
    # `start` will choose other names for new disks.
    shown = [replace(one, name=one.address) if one.is_new else one for one in arguments.machines]
    return replace(arguments, machines=shown)


def _name_disks(name: str, arguments: StartArguments, folder: Path) -> None:
    """Name the disks that a new cluster will use, unless it cannot be created."""
    from dynamo_ray.actors import placement

    if any(one.is_new for one in arguments.machines):
        directory.check_start(folder, name, arguments)
        directory.check_writable(folder)
        used = {member.machine for member in arguments.config(name).members}
        chosen = [one for one in arguments.machines if one.name in used]
        placement.name_disks(str(folder.absolute()), chosen)


def _with_machines(arguments: StartArguments, folder: Path, host: str | None) -> StartArguments:
    from dynamo_ray.actors import placement

    stored = directory.read_stored(folder)
    if stored is None and arguments.spread and placement.has_labels():
        arguments = replace(arguments, spread=False)  # the labels say which machines hold data
    if not (stored.spread if stored else arguments.spread):
        return replace(arguments, machines=_machines(host))
    _check_no_host(host, True)
    path = str(folder.absolute())
    placement.forget_disks(path)
    if stored:
        return replace(arguments, machines=placement.named_disks(path))
    return replace(arguments, machines=placement.spread_machines(path, arguments.copies))


def _machines(host: str | None) -> list[Machine]:
    from dynamo_ray.actors import placement

    machines = placement.machines()
    _check_no_host(host, bool(machines))
    return machines


def _check_no_host(host: str | None, has_machines: bool) -> None:
    if has_machines and host is not None:
        raise BadRequestError(
            f"host={host} cannot be used when Ray nodes have the label {MACHINE}, or with --spread,"
            " because each member then listens at the address of the Ray node that it runs on; omit"
            " host"
        )


def _undo(stored: StoredCluster) -> None:
    from dynamo_ray.actors import fleet, placement

    name = stored.config.name
    with suppress(DynamoError):
        directory.undo(stored, placement.do_on)
        if not fleet.member_names(name, fleet.NODE):  # `stop` needs the record if nodes remain
            files.note_undone(name)


def _launch(
    stored: StoredCluster, host: str, names: Sequence[str], machines: Sequence[Machine]
) -> Cluster:
    from dynamo_ray.actors import fleet, placement, pool, pool_setting

    config, folder = stored.config, stored.folder.absolute()
    machine_names = [machine.name for machine in machines] or [""]
    present = stored.placement(machine_names, placement.do_on)
    absent = directory.absent_nodes(present, machines, fleet.ray_address(), stored.spread)
    spread_dir = str(folder) if stored.spread else ""
    place = fleet.ClusterInfo(
        config, present.view, stored.secrets, stored.node_memory, stored.encrypt, spread_dir
    )
    homes = dict.fromkeys(names, "") or fleet.default_homes(place)
    nodes: dict[str, Any] = {}
    coordinators: list[Any] = []
    try:
        for m in present.ring.members:
            nodes[m.name] = fleet.create_node(place, m, str(folder / m.name), host, stored.is_new)
            if m.name in absent:
                _log.warning("%s will start when its machine %s joins Ray", m.name, m.machine)
        up = {name: handle for name, handle in nodes.items() if name not in absent}
        described = fleet.wait_until_up(up)
        _log.info("the nodes are up; starting %d coordinator%s", len(homes), "s" * (len(homes) > 1))
        # The nodes' views may still list extra coordinators from an earlier start.
        view = fleet.merged(View(), described.values())
        view = with_leave_records(view, homes, time.time_ns() // 1_000_000)
        fleet.send_view(list(up.values()), view)
        redis.publish(stored)
        following.publish(stored)
        pool_setting.set_automatic(config.cluster_id, False)  # until the pool is complete
        coordinators, view = pool.begin(replace(place, view=view), homes, host)
        if not names and any(member.machine for member in config.members):
            pool_setting.set_automatic(config.cluster_id, True)
        fleet.send_view([*up.values(), *coordinators], view)
        directory.save_defaults(stored)
        redis.wait_until_open(stored)
    except BaseException:
        # Otherwise Ray would restart the members of a cluster that is only half started.
        uninterrupted(fleet.stop, [*nodes.values(), *coordinators])
        raise
    place = replace(place, view=view)
    return Cluster(
        config, place.addresses, place.token, str(folder), place.node_memory, place.encrypt
    )


def internals(name: str, ray_address: str | None = None) -> ClusterInternals:
    """Fetch the charter, view and secrets of the running cluster `name` from Ray."""
    from dynamo_ray.actors import fleet

    fleet.attach_ray(ray_address)
    place = fleet.locate(name)
    return ClusterInternals(place.config, place.view, place.secrets)
