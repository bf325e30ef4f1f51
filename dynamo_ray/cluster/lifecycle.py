"""`start` and `attach`, which return the handle of a new or a running cluster."""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, Unpack

from dynamo_ray import actors
from dynamo_ray.actors import rate_limits
from dynamo_ray.actors.ray_cluster import address_lookup, failed_starts, ray_selection
from dynamo_ray.actors.ray_cluster.signal_shield import uninterrupted
from dynamo_ray.client.arguments import bool_of
from dynamo_ray.cluster import directory, following, preparing
from dynamo_ray.cluster.add_ons import PORTS
from dynamo_ray.cluster.arguments import wrong_type_text
from dynamo_ray.cluster.choice import Choice, choose
from dynamo_ray.cluster.finding import on_disks, originals
from dynamo_ray.cluster.handle import Cluster
from dynamo_ray.cluster.running import clear_abandoned, data_dirs_in_ray
from dynamo_ray.cluster.start_arguments import StartArguments, check_no_host, coordinator_pool
from dynamo_ray.core.membership.spreading import too_few_machines
from dynamo_ray.core.settings import Limits, SettingsError, Times, check_names
from dynamo_ray.errors import ClusterExistsError, ClusterNotFoundError, WrongTypeError
from dynamo_ray.profiles import files, locks, lookup
from dynamo_ray.ray_compat.ray_options import AttachOptions, StartOptions
from dynamo_ray.wire.tls.certificates import WILDCARD_HOSTS

LOOPBACK = "127.0.0.1"
_log = logging.getLogger("dynamo_ray.start")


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
    ports: str | None = None,
    spread: bool = False,
    follow_machines: bool | float | None = None,
    max_machines: int | None = None,
    spot: bool | None = None,
    **ray_options: Unpack[StartOptions],
) -> Cluster:
    """Create and start the cluster `name`, or restart it from its data directory.

    The cluster has `nodes` storage nodes (default 5) and keeps `n` copies of each key (default 3).
    Reads wait for `r` replies and writes for `w` (default 2 each). With fewer nodes, these defaults
    shrink to fit. Node i has the zone `zones[i % len(zones)]` and the weight `weights[i]`. A
    restart can change `r`. It cannot change `nodes`, `n`, `w`, `zones` or `weights`, so omit those
    or pass the original values.

    `data_dir` is the data directory: by default that of the last start, or else
    ~/.dynamo_ray/data/NAME. The settings `durability`, `partitions`, `limits` and `times` are
    described in docs/reference/settings.md, which also says which of them a restart can change.

    Members run in the Ray cluster that this process is connected to, or the one at `ray_address` or
    RAY_ADDRESS, or else in a new local one. Further options, such as `namespace` and `runtime_env`,
    go to `ray.init`; see `attach`. Members listen at `host`. The default is 127.0.0.1 in a local
    Ray cluster, and the address of Ray's head in one that other machines can join.

    `node_memory` limits the memory that nodes fill with data. A size such as "2GB" applies to each
    node. A percentage (default "50%") of the machine's memory is shared by the nodes on it. Later
    starts keep the last value given.

    With `spread`, or if the Ray nodes have machine labels (docs/operating/machines.md), each
    machine of the Ray cluster gets one node by default, with that machine's zone and address.
    Otherwise all copies share one machine. A node uses at most one core, so to use more, set
    `nodes_per_machine` to a number or to "cores"; this also works on a single machine.

    `spread` also moves a cluster that began on this machine to several, and with `exist_ok` one
    that is running (docs/operating/growing.md). The cluster serves meanwhile, and the call returns
    when the data has moved. After an interruption or an error, repeat it.

    `coordinators` sets the number of coordinators. On several machines, the default is one beside
    each node. On a single machine, the default is two coordinators; if `nodes_per_machine` is set
    there, it is one for every two nodes, but at least two.

    `encrypt` turns on TLS for all connections (docs/operating/encryption.md). It is "secret" for a
    key derived from the cluster's secret (Python 3.13 or later), "ray" for Ray's certificates, the
    path of a folder with certificates, or "off". Later starts keep the last value given.

    `redis_port` is the port on which the coordinators serve Redis clients (docs/using/redis.md), or
    "off". Later starts keep the last value given. With `exist_ok`, it is also applied to a cluster
    that is already running.

    `ports` limits the members to a range of ports, such as "7400-7499", for a firewall. With "off",
    they take any free port. Later starts keep the last value given.

    A cluster created with `spread` keeps its number of machines: if one leaves Ray, another takes
    its place (docs/operating/nodes.md). With `max_machines`, it also grows up to that number.
    `follow_machines` is False for no automatic changes, or else the seconds after which a lost
    machine is replaced (300 for True); without `max_machines`, it lets the cluster grow without
    limit. Spot workers get data only with `spot`. All three are kept and applied like `redis_port`.

    Raises ClusterExistsError if the cluster is already running and `exist_ok` is false. Raises
    SettingsError, BadRequestError or DataDirectoryError for unusable arguments or directories.
    """
    ray_selection.check_options(start, ray_options)
    choice = choose(files.check_name(name), data_dir=data_dir)
    exist_ok = bool_of("exist_ok", exist_ok)
    for what, given in (("host", host), ("ray_address", ray_address)):
        if given is not None and not isinstance(given, str):
            raise WrongTypeError(wrong_type_text(what, given, "an address as text"))
    coordinator_names = () if coordinators is None else coordinator_pool(coordinators)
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
        ports="" if ports is None else ports,
        spread=bool_of("spread", spread),
        follow_machines=follow_machines,
        max_machines=max_machines,
        spot=None if spot is None else bool_of("spot", spot),
    ).plain()
    check_names(Limits, "limits", arguments.settings["limits"])
    check_names(Times, "times", arguments.settings["times"])
    folder = choice.data_dir()
    with locks.starting(str(folder.absolute()), name, wait=exist_ok), files.keeping_data_dir(name):
        if stored := preparing.to_spread(folder, name, arguments):
            check_no_host(host, True)
        cluster = _start(
            choice, arguments, coordinator_names, folder, host, exist_ok, ray_address, ray_options
        )
    # This may take long, so it must not keep other programs waiting for the lock.
    if stored:
        from dynamo_ray.cluster import spreading  # loads Ray

        spreading.run(cluster, stored, arguments, coordinator_names)
    return cluster


def _start(
    choice: Choice,
    arguments: StartArguments,
    coordinators: Sequence[str],
    folder: Path,
    host: str | None,
    exist_ok: bool,
    ray_address: str | None,
    ray_options: StartOptions,
) -> Cluster:
    name = choice.name
    if ray_selection.needs_new_ray(ray_address):  # validate before starting a Ray cluster
        lookup.check_mounted(name, folder)
        preparing.check_start(folder, name, arguments)
        preparing.check_host(host or LOOPBACK)
        preparing.check_encryption(folder, arguments, host or LOOPBACK)
        if ray_selection.is_chosen(ray_address):  # "local" rules out the Ray cluster it may run in
            preparing.check_not_running(folder, name)
        elif directory.is_running(folder):
            if exist_ok:
                address_lookup.follow_head(name)
                ray_selection.attach_to_ray_of(name, None, ray_options)
            return _running(choice, arguments, exist_ok, host)
        if alone := preparing.to_spread(folder, name, arguments):
            raise too_few_machines(alone.config.settings.n, 1)
        preparing.check_token(choice, folder)
        preparing.check_writable(folder)
        for add_on in PORTS:
            add_on.check_free(arguments, host or LOOPBACK)
    clear_abandoned()
    owns_ray = ray_selection.ensure(ray_address, ray_options)
    from dynamo_ray.actors.ray_cluster import attaching
    from dynamo_ray.cluster import launch, spreading  # loads Ray

    if actors.fleet.member_names(name, actors.fleet.NODE):
        return _running(choice, arguments, exist_ok, host)
    if host in WILDCARD_HOSTS:
        _log.warning(
            "members will advertise the address %s, which other machines cannot connect to; if"
            " clients run on other machines, set host to an address that they can reach",
            host,
        )
    lookup.check_mounted(name, folder)
    if found := launch.find_on_disks(name, arguments, folder):
        on_disks.restore(on_disks.wait_for_secret(name, found))
    preparing.check_token(choice, folder)
    for notice in preparing.notices(choice, folder):
        _log.warning("%s", notice)
    if (alone := preparing.to_spread(folder, name, arguments)) and not alone.spread:
        spreading.prepare_start(alone, arguments)
    arguments = launch.with_machines(arguments, folder, host)
    machines = arguments.machines
    if not machines:
        preparing.check_start(folder, name, arguments)
        preparing.check_not_running(folder, name)
        preparing.check_writable(folder)
        host = host or launch.default_host(arguments, folder)
        for add_on in PORTS:
            add_on.check_free(arguments, host or LOOPBACK, attaching.ray_address())
    preparing.check_encryption(folder, arguments, "" if machines else host or LOOPBACK)
    launch.name_disks(name, arguments, folder)
    names = [machine.name for machine in machines] or [""]
    leaves_ports = originals.keep_apart(folder.absolute(), names, actors.placement.do_on)
    leaves_ports = leaves_ports and not machines
    stored = originals.started_here(preparing.create_or_read(folder, name, arguments))
    if stored.spreading and not arguments.spread:
        _log.warning("%s", preparing.unfinished_spread(name))
    if leaves_ports and not arguments.redis_port:
        stored = originals.without_redis_port(stored)
    machines = [one for one in machines if one.name in stored.machines or not one.is_new]
    for add_on in PORTS:
        stored = add_on.to_start_with(stored, arguments)
    stored = following.to_start_with(stored, arguments)
    address = attaching.ray_address()
    profile = files.Profile(
        name,
        stored.config.cluster_id.hex(),
        addresses=[],
        token="",
        data_dir=str(folder.absolute()),
        ray_address=address,
        ray=attaching.own_ray() if owns_ray else files.access_to(address, name),
    )
    files.note_start(profile)
    try:
        with originals.leaving_ports(stored) if leaves_ports else nullcontext():
            cluster = launch.start_members(stored, host or "", coordinators, machines)
    except ClusterExistsError:  # another process started the cluster first
        if not exist_ok:
            raise
        cluster = _running(choice, arguments, exist_ok, host)
    except BaseException as error:
        uninterrupted(launch.undo, stored)
        temp_dir = isinstance(error, Exception) and profile.ray.get("temp_dir")
        if temp_dir and (logs := failed_starts.keep_logs(temp_dir)):
            _log.warning("the logs of Ray and of the members are kept in %s", logs)
        raise
    files.save_profile(replace(profile, addresses=cluster.addresses, token=cluster.token))
    cluster._owns_ray = owns_ray
    return cluster


def _running(
    choice: Choice, arguments: StartArguments, exist_ok: bool, host: str | None
) -> Cluster:
    """Attach to an already running cluster if `exist_ok`, or else raise ClusterExistsError."""
    name = choice.name
    spreads = preparing.to_spread(choice.data_dir(), name, arguments)
    if not exist_ok:
        aim = "set its Redis port" if arguments.redis_port else "attach to it"
        aim = "spread it" if spreads else aim
        raise ClusterExistsError(
            f"cluster {name!r} is running already; pass exist_ok=True to {aim}, or stop it first"
        )
    cluster = attach(name)
    if (folder := choice.given_dir) is not None:
        used = data_dirs_in_ray(name)
        originals.check_is_running_one(folder, cluster.config.cluster_id.hex(), used)
        preparing.check_same_dir(name, folder, used)
    preparing.check_same_host(name, host, cluster.addresses)
    if spreads and spreads.config.cluster_id != cluster.config.cluster_id:
        raise ClusterExistsError(
            f"another cluster named {name!r} runs in this Ray cluster; stop it, or use another Ray"
        )
    check_running(cluster, replace(arguments, spread=False) if spreads else arguments)
    if arguments.redis_port:
        cluster.set_redis_port(arguments.redis_port)
    if arguments.changes_following and not spreads:
        following.change(name, *arguments.following)
    return cluster


def check_running(cluster: Cluster, arguments: StartArguments) -> None:
    """Raise SettingsError if the arguments of `start` conflict with a running cluster."""
    arguments.check(cluster.config)
    arguments.check_running(cluster.name, cluster.node_memory, cluster.encrypt)
    if arguments.spread and not actors.fleet.locate(cluster.name).has_machines:
        raise SettingsError(
            f"cluster {cluster.name!r} runs on one machine, and its data directory was not found"
            " here; to spread it, run the command on that machine, with --data-dir"
        )
    if arguments.ports:
        arguments.check_running_ports(cluster.name, actors.fleet.locate(cluster.name).ports)


def attach(
    name: str | None = None, *, ray_address: str | None = None, **ray_options: Unpack[AttachOptions]
) -> Cluster:
    """Return a handle to the running cluster `name`, or by default to the only running cluster.

    Looks in the Ray cluster that this process is connected to, or the one at `ray_address` or
    RAY_ADDRESS, or else the one recorded by `start` on this machine. Raises ClusterNotFoundError.
    The handle has full access, so DYNAMO_RAY_TOKEN must be unset or the cluster's client token.

    Connects this process to Ray as `ray.init` does, and takes its options, such as `namespace` and
    `runtime_env`. If the process is connected already, options that would change the connection
    raise BadRequestError, unless `ignore_reinit_error` is set.
    """
    ray_selection.check_options(attach, ray_options)
    choice = choose(name)
    name = choice.name
    address_lookup.follow_head(name, ray_address)
    ray_selection.attach_to_ray_of(name, ray_address, ray_options)
    from dynamo_ray.actors.ray_cluster import attaching

    try:
        place = address_lookup.locate(name)
    except ClusterNotFoundError as error:
        profile = files.load_profile(name)
        if profile is None or profile.ray_address == attaching.ray_address():
            raise ClusterNotFoundError(lookup.missing(name, str(error))) from error
        raise ClusterNotFoundError(
            f"cannot attach: cluster {name!r} is in the Ray cluster at {profile.ray_address}, but"
            f" this process is connected to the one at {attaching.ray_address()}; to only read and"
            " write, use `connect` instead"
        ) from error
    choice.check_full_access(place.secrets)
    config = rate_limits.applied_to(place.config)
    return Cluster(config, place.addresses, place.token, "", place.node_memory, place.encrypt)
