"""`start` and `attach`, which return the handle of a new or a running cluster."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import cache, partial
from typing import Any, Literal, Unpack

from dynamo_ray import actors
from dynamo_ray._compat.ray_options import AttachOptions, StartOptions
from dynamo_ray.actors.ray_cluster import address_lookup, failed_starts, ray_selection
from dynamo_ray.actors.ray_cluster.process_state import is_connected
from dynamo_ray.actors.ray_cluster.signal_shield import uninterrupted
from dynamo_ray.actors.ray_state import rate_limits
from dynamo_ray.client.arguments import bool_of
from dynamo_ray.cluster import directory
from dynamo_ray.cluster.add_ons import PORTS
from dynamo_ray.cluster.arguments import wrong_type_text
from dynamo_ray.cluster.changing import autoscaling
from dynamo_ray.cluster.finding import on_disks, originals, ownership
from dynamo_ray.cluster.finding.choice import choose
from dynamo_ray.cluster.finding.redirection import check_may_manage
from dynamo_ray.cluster.finding.running import clear_abandoned, end_leftover_ray
from dynamo_ray.cluster.finding.signs import look
from dynamo_ray.cluster.handle import Cluster
from dynamo_ray.cluster.starting import preparing
from dynamo_ray.cluster.starting.start_arguments import StartArguments, coordinator_pool
from dynamo_ray.cluster.starting.start_plan import (
    Plan,
    Request,
    is_repeated,
    plan_members,
    plan_running,
    plan_start,
)
from dynamo_ray.cluster.starting.start_rules import REFUSED, RULES, options_that_are
from dynamo_ray.core.cluster_state import Act, State, refusal
from dynamo_ray.core.membership.sites import SPILLING, UNKNOWN_ZONE
from dynamo_ray.core.settings import Limits, Times, check_names
from dynamo_ray.errors import ClusterExistsError, ClusterNotFoundError, WrongTypeError, steps
from dynamo_ray.profiles import files, locks, lookup, stop_marks
from dynamo_ray.profiles.other_machines import check_not_elsewhere, is_out_of_reach, other_machine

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
    there, it is one for every two nodes, but at least two. With `exist_ok`, a running cluster is
    scaled to the given number.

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

    Raises ClusterExistsError if the cluster is already running and `exist_ok` is false. With it,
    each option is applied to that cluster or must match it (docs/reference/cli.md). Also raises
    that if another of your running clusters has the name, even in another Ray. Raises
    SettingsError, BadRequestError or DataDirectoryError for unusable arguments or directories.
    """
    ray_selection.check_options(start, ray_options)
    check_may_manage()
    choice = choose(files.check_name(name), data_dir=data_dir)
    exist_ok = bool_of("exist_ok", exist_ok)
    for what, given in (("host", host), ("ray_address", ray_address)):
        if given is not None and not isinstance(given, str):
            raise WrongTypeError(wrong_type_text(what, given, "an address as text"))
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
        coordinators=() if coordinators is None else coordinator_pool(coordinators),
    ).plain()
    check_names(Limits, "limits", arguments.settings["limits"])
    check_names(Times, "times", arguments.settings["times"])
    folder, was_connected = str(choice.data_dir().absolute()), is_connected()
    request = Request(choice, arguments, host, exist_ok)
    with each_warning_once(), steps.reported():
        with (
            # Starts in different directories would both write the name's profile.
            nullcontext() if locks.is_starting_here(name) else locks.starting(name, name, exist_ok),
            locks.starting(folder, name, wait=exist_ok),
            files.keeping_data_dir(name),
        ):
            cluster, plan = _start(request, ray_address, ray_options)
        for option in options_that_are(REFUSED):
            if ray_options.get(option) is not None and not (was_connected or cluster._owns_ray):
                _log.warning("%s has no effect on a running Ray; %s", option, RULES[option][1])
        # This may take long, so it must not keep other programs waiting for the lock.
        if plan.spreads:
            from dynamo_ray.cluster.changing import spreading  # loads Ray

            with ownership.acting_on(cluster.config):
                spreading.run(cluster, plan.spreads, arguments, arguments.coordinators)
    return cluster


@contextmanager
def each_warning_once() -> Iterator[None]:
    """Drop repeated warnings of `start`, whose steps repeat some checks of its plan."""
    first: dict[str, logging.LogRecord] = {}

    def is_new(one: logging.LogRecord) -> bool:
        text = one.getMessage()
        # The plan gives these by machine, and the started nodes again by name.
        text = next(filter(text.endswith, (SPILLING, UNKNOWN_ZONE)), text)
        return one.levelno < logging.WARNING or first.setdefault(text, one) is one

    _log.addFilter(is_new)
    try:
        yield
    finally:
        _log.removeFilter(is_new)


def log_warnings(plan: Plan) -> None:
    for warning in plan.warnings:
        _log.warning("%s", warning)


def adjust(plan: Plan) -> None:
    """Carry out the plan for a running cluster, except for spreading it."""
    log_warnings(plan)
    with steps.reported():
        for adjustment in plan.adjustments:
            adjustment.apply()


def _start(
    request: Request, ray_address: str | None, options: Mapping[str, Any]
) -> tuple[Cluster, Plan]:
    """Join or start Ray, make the plan, and carry it out up to the spreading."""
    name, owns_ray = request.choice.name, False
    if not ray_selection.is_chosen(ray_address):
        request = _with_profile(request)
    running = cache(partial(attach, name, **(options if request.profile else {})))
    if not request.profile:
        if ray_selection.needs_new_ray(ray_address):  # validate before starting a Ray cluster
            if plan_start(request, running).clears:
                end_leftover_ray(name)
        clear_abandoned()
        owns_ray = ray_selection.ensure(ray_address, options)
        from dynamo_ray.actors.ray_cluster import attaching

        request = replace(request, ray_address=attaching.ray_address())
    plan = plan_start(request, running)
    if plan.clears:
        _log.warning("ending what is left of the last run of cluster %r", name)
        actors.fleet.stopping.end_remains(name)
        steps.note("ended the remains of the last run")
        plan = plan_start(request, running)
    if plan.clears:
        raise ClusterExistsError(refusal(name, State.ABANDONED))
    if plan.is_running:
        adjust(plan)
        if is_repeated(request):
            from dynamo_ray.cluster.starting import launch  # loads Ray

            launch.save_profile(name)
        return running(), plan
    check_not_elsewhere(name, request.choice.data_dir(), takes_over=True)
    return _start_members(plan, owns_ray), plan


def _with_profile(request: Request) -> Request:
    """Add the profile if the cluster runs from this directory. Another may have the same name."""
    name, folder = request.choice.name, request.choice.data_dir()
    if directory.is_running(folder):  # it waits for nodes that are exiting with their program
        return replace(request, profile=files.load_profile(name))
    if (profile := files.load_profile(name)) and profile.data_dir == str(folder.absolute()):
        seen = look(name, sees_commands=False).with_ray()
        if seen.does.start is Act.JOINS:
            return replace(request, profile=seen.record, state=seen.state)
    return request


def _start_members(plan: Plan, owns_ray: bool) -> Cluster:
    from dynamo_ray.actors.ray_cluster import attaching
    from dynamo_ray.cluster.changing import spreading  # loads Ray
    from dynamo_ray.cluster.starting import launch  # loads Ray

    name, folder = plan.request.choice.name, plan.request.choice.data_dir()
    if plan.rebuilt:
        on_disks.restore(on_disks.wait_for_secret(name, plan.rebuilt))
    if plan.spreads and not plan.spreads.spread:
        spreading.prepare_start(plan.spreads, plan.request.arguments)
    if plan.rebuilt or plan.spreads:  # only now does CLUSTER.json name the machines
        plan = plan_members(plan.request)
    log_warnings(plan)
    request, arguments = plan.request, plan.request.arguments
    machines, address = arguments.machines, request.ray_address
    launch.name_disks(name, arguments, folder)
    names = [machine.name for machine in machines] or [""]
    leaves_ports = originals.keep_apart(folder.absolute(), names, actors.placement.do_on)
    leaves_ports = leaves_ports and not machines
    stored = originals.started_here(preparing.create_or_read(folder, name, arguments))
    if leaves_ports and not arguments.redis_port:
        stored = originals.without_redis_port(stored)
    machines = [one for one in machines if one.name in stored.machines or not one.is_new]
    before = stored  # a failure takes back only a cluster that this call has created
    if {*stored.machines} <= {*names}:  # the nodes of an absent machine may have data
        stored = directory.founded_anew(stored, actors.placement.do_on)
    stop_marks.remove(folder)
    for add_on in PORTS:
        stored = add_on.to_start_with(stored, arguments)
    stored = autoscaling.to_start_with(stored, arguments)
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
            cluster = launch.start_members(
                stored, request.host or "", arguments.coordinators, machines
            )
    except ClusterExistsError:  # another process started the cluster first
        if not request.exist_ok:
            raise
        cluster = attach(name)
        adjust(plan_running(request, lambda: cluster))
    except BaseException as error:
        uninterrupted(launch.undo, before)
        temp_dir = isinstance(error, Exception) and profile.ray.get("temp_dir")
        if temp_dir and (logs := failed_starts.keep_logs(temp_dir)):
            _log.warning("the logs of Ray and of the members are kept in %s", logs)
        raise
    steps.note("started the members")
    files.save_profile(replace(profile, addresses=cluster.addresses, token=cluster.token))
    cluster._owns_ray = owns_ray
    return cluster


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
    check_may_manage()
    choice = choose(name)
    name = choice.name
    if not ray_selection.is_chosen(ray_address) and is_out_of_reach(name) and other_machine(name):
        raise ClusterNotFoundError(lookup.missing(name))
    address_lookup.follow_head(name, ray_address)
    ray_selection.attach_to_ray_of(name, ray_address, ray_options)
    from dynamo_ray.actors.ray_cluster import attaching

    try:
        place = address_lookup.locate(name)
    except ClusterNotFoundError as error:
        profile = files.load_profile(name)
        if profile is None or profile.ray_address == attaching.ray_address():
            raise ClusterNotFoundError(lookup.missing(name, error)) from error
        raise ClusterNotFoundError(
            f"cannot attach: cluster {name!r} is in the Ray cluster at {profile.ray_address}, but"
            f" this process is connected to the one at {attaching.ray_address()}; to only read and"
            " write, use `connect` instead"
        ) from error
    choice.check_full_access(place.secrets)
    config = rate_limits.applied_to(place.config)
    return Cluster(config, place.addresses, place.token, "", place.node_memory, place.encrypt)
