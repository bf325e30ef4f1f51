"""`start` starts a cluster, and `attach` finds a running one. Both return its handle, a `Cluster`.

A normal start takes these steps:

1. `start` checks its arguments, and takes locks that keep out other starts of the same cluster.
2. `_start` joins Ray, or starts a local one. It then asks `plan_start` for a *plan*, which says
   what is to be done. Planning refuses what cannot work, and changes nothing.
3. `_start_members` reads the cluster's config from CLUSTER.json in the data directory, or creates
   that file. It starts the storage nodes and the coordinators as Ray actors. Then it saves the
   *profile*, the file from which `connect` takes the cluster's addresses and token.

The plan can also name one of three rarer cases:

- The cluster is already running. `adjust` then applies the arguments to it, in place of step 3.
- An earlier run has left processes behind. `_start` ends them, and plans again.
- The cluster is to move from one machine to several. `start` *spreads* it after step 3.
"""

import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import cache, partial
from typing import Any, Literal, Unpack

from dynamo_ray import actors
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
from dynamo_ray.cluster.finding.choice import choose as choose_cluster
from dynamo_ray.cluster.finding.redirection import check_may_manage
from dynamo_ray.cluster.finding.running import clear_abandoned, end_leftover_ray
from dynamo_ray.cluster.finding.signs import look as look_for_cluster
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
from dynamo_ray.ray_adapter.ray_options import AttachOptions, StartOptions

_log = logging.getLogger("dynamo_ray.start")


def start(
    name: str,
    *,
    nodes: int | None = None,
    n: int | None = None,
    r: int | None = None,
    w: int | None = None,
    data_dir: str | os.PathLike[str] | None = None,
    durability: Literal["memory", "written", "synced"] | None = None,
    coordinators: int | None = None,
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
    redis_consistency: Literal["strict", "per_key"] | None = None,
    ports: str | None = None,
    spread: bool = False,
    follow_machines: bool | float | None = None,
    max_machines: int | None = None,
    spot: bool | None = None,
    **ray_options: Unpack[StartOptions],
) -> Cluster:
    """Create and start the cluster `name`, or restart it from its data directory.

    Only `name` is required, and a first cluster needs no more than these seven arguments:

    - `name` is the name by which `connect` and the commands find the cluster.
    - `nodes` is the number of storage nodes (default 5).
    - `n` is the number of copies of each key (default 3).
    - `r` is the number of replies that a read waits for (default 2).
    - `w` is the number of replies that a write waits for (default 2).
    - `data_dir` is the data directory: by default that of the last start, or else
      ~/.dynamo_ray/data/NAME.
    - `durability` is "memory", "written" (fsync every second) or "synced" (the default: fsync
      before each reply).

    With fewer nodes, the defaults of `n`, `r` and `w` shrink to fit. A restart can change `r`. It
    cannot change `nodes`, `n`, `w`, `zones` or `weights`, so omit those or pass the original
    values.

    Size and settings:

    - `coordinators` sets the number of coordinators. On several machines, the default is one beside
      each node. On a single machine, the default is two coordinators; if `nodes_per_machine` is set
      there, it is one for every two nodes, but at least two.
    - `nodes_per_machine` is a number or "cores". A node uses at most one core, so set this to use
      more. It also works on a single machine.
    - `node_memory` limits the memory that nodes fill with data. A size such as "2GB" applies to
      each node. A percentage (default "50%") of the machine's memory is shared by the nodes on it.
      Later starts keep the last value given.
    - `zones` and `weights` give node i the zone `zones[i % len(zones)]` and the weight
      `weights[i]`.
    - `partitions`, `redis_consistency`, `limits` and `times` are described, like `durability`, in
      docs/reference/settings.md, which also says which of them a restart can change.

    Several machines:

    - With `spread`, or if the Ray nodes have machine labels (docs/operating/machines.md), each
      machine of the Ray cluster gets one node by default, with that machine's zone and address.
      Otherwise all copies share one machine.
    - `spread` also moves a cluster that began on this machine to several, and with `exist_ok` one
      that is running (docs/operating/nodes.md). The cluster serves meanwhile, and the call
      returns when the data has moved. After an interruption or an error, repeat it.
    - A cluster created with `spread` keeps its number of machines: if one leaves Ray, another takes
      its place (docs/operating/nodes.md). With `max_machines`, it also grows up to that number.
    - `follow_machines` is False for no automatic changes, or else the seconds after which a lost
      machine is replaced (300 for True). Without `max_machines`, it lets the cluster grow without
      limit.
    - Spot workers get data only with `spot`. Later starts keep the last values of `spot`,
      `follow_machines` and `max_machines`.

    Network and security:

    - `host` is the address at which members listen. The default is 127.0.0.1 in a local Ray
      cluster, and the address of Ray's head in one that other machines can join.
    - `encrypt` chooses the TLS of all connections (docs/operating/security.md). It is "secret" for
      a key derived from the cluster's secret, "ray" for Ray's certificates, the path of a folder
      with certificates, or "off". The default is "secret" if members listen beyond loopback.
    - `ports` limits the members to a range of ports, such as "7400-7499", for a firewall. With
      "off", they take any free port.
    - `redis_port` is the port on which the coordinators serve Redis clients (docs/using/redis.md),
      or "off". Later starts keep the last values of `redis_port`, `ports` and `encrypt`.

    Ray:

    - Members run in the Ray cluster that this process is connected to, or the one at `ray_address`
      or RAY_ADDRESS, or else in a new local one.
    - Further options, such as `namespace` and `runtime_env`, go to `ray.init`; see `attach`.

    If the cluster is already running:

    - Without `exist_ok`, the call raises ClusterExistsError.
    - With `exist_ok`, it applies `coordinators`, `redis_port`, `spread`, `follow_machines`,
      `max_machines` and `spot` to that cluster. The other arguments must match the cluster
      (docs/reference/cli.md).

    Also raises ClusterExistsError if another of your running clusters has the name, even in another
    Ray. Raises SettingsError, BadRequestError or DataDirectoryError for unusable arguments or
    directories.
    """
    # Check the arguments first, so that a mistake in them starts no Ray and leaves no files.
    ray_selection.check_options(start, ray_options)
    check_may_manage()
    target = choose_cluster(files.check_name(name), data_dir=data_dir)
    exist_ok = bool_of("exist_ok", exist_ok)
    for parameter, address in (("host", host), ("ray_address", ray_address)):
        if address is not None and not isinstance(address, str):
            raise WrongTypeError(wrong_type_text(parameter, address, "an address as text"))
    settings: dict[str, Any] = {"n": n, "r": r, "w": w, "partitions": partitions}
    settings |= {"durability": durability, "redis_consistency": redis_consistency}
    given_settings = {setting: value for setting, value in settings.items() if value is not None}
    arguments = StartArguments(
        {**given_settings, "limits": limits, "times": times},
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
    folder = str(target.data_dir().absolute())
    was_in_ray = is_connected()
    request = Request(target, arguments, host, exist_ok)

    # If a step fails, `steps.reported` adds the steps that are already done to the error.
    with each_warning_once(), steps.reported():
        with (
            # The name is locked as well as the directory, because two starts in different
            # directories would write the same profile. `dynamo-ray start` has already locked it.
            nullcontext() if locks.is_starting_here(name) else locks.starting(name, name, exist_ok),
            locks.starting(folder, name, wait=exist_ok),
            files.keeping_data_dir(name),
        ):
            cluster, plan = _start(request, ray_address, ray_options)

        # Options such as `num_cpus` configure a new Ray. If this call has joined an existing Ray
        # instead, `ray.init` has ignored them, and the user should know.
        for option in options_that_are(REFUSED):
            if ray_options.get(option) is not None and not (was_in_ray or cluster._owns_ray):
                _log.warning("%s has no effect on a running Ray; %s", option, RULES[option][1])

        # Moving the data to other machines may take hours. So it runs after this function has
        # released its locks. The command `start` still holds its own lock on the name.
        if plan.spreads:
            from dynamo_ray.cluster.changing import spreading  # loads Ray

            with ownership.acting_on(cluster.config):
                spreading.run(cluster, plan.spreads, arguments, arguments.coordinators)
    return cluster


@contextmanager
def each_warning_once() -> Iterator[None]:
    """Log each warning of `start` only once within the block.

    A start repeats some checks of its plan, and each check would log its warning again.
    """
    first_by_text: dict[str, logging.LogRecord] = {}

    def is_new(record: logging.LogRecord) -> bool:
        text = record.getMessage()
        # SPILLING and UNKNOWN_ZONE are prefixed with machines when they are planned, and with node
        # names after the start. So they are compared without the prefix.
        text = next(filter(text.endswith, (SPILLING, UNKNOWN_ZONE)), text)
        return record.levelno < logging.WARNING or first_by_text.setdefault(text, record) is record

    _log.addFilter(is_new)
    try:
        yield
    finally:
        _log.removeFilter(is_new)


def log_warnings(plan: Plan) -> None:
    for warning in plan.warnings:
        _log.warning("%s", warning)


def adjust(plan: Plan) -> None:
    """Apply the plan's changes to a running cluster, such as a new number of coordinators.

    If the plan also spreads the cluster over several machines, the caller does that.
    """
    log_warnings(plan)
    with steps.reported():
        for adjustment in plan.adjustments:
            adjustment.apply()


def _start(
    request: Request, ray_address: str | None, ray_options: Mapping[str, Any]
) -> tuple[Cluster, Plan]:
    """Join or start Ray, make the plan, and start the members or adjust the running ones.

    Returns the cluster's handle and the plan. The caller holds the locks, and spreads the cluster
    afterwards if the plan says so.
    """
    name = request.choice.name
    owns_ray = False  # whether this call has started a local Ray
    if not ray_selection.is_chosen(ray_address):
        request = _with_profile_if_running(request)
    # A running cluster's profile names its Ray, which `attach` joins with the caller's options.
    # Without a profile, the block below joins Ray, and uses the options itself.
    attach_once = cache(partial(attach, name, **(ray_options if request.profile else {})))
    if not request.profile:
        if ray_selection.needs_new_ray(ray_address):
            # A first plan refuses bad arguments before the slow start of a local Ray.
            if plan_start(request, attach_once).clears:
                end_leftover_ray(name)
        clear_abandoned()  # removes the temporary files of local Rays whose program was killed
        owns_ray = ray_selection.ensure(ray_address, ray_options)
        from dynamo_ray.actors.ray_cluster import attaching

        request = replace(request, ray_address=attaching.ray_address())

    plan = plan_start(request, attach_once)
    if plan.clears:  # an earlier run has left actors or records in Ray, which must go first
        _log.warning("ending what is left of the last run of cluster %r", name)
        actors.fleet.stopping.end_remains(name)
        steps.note("ended the remains of the last run")
        plan = plan_start(request, attach_once)
    if plan.clears:  # some of them are still there
        raise ClusterExistsError(refusal(name, State.ABANDONED))

    if plan.is_running:
        adjust(plan)
        # An interrupted start may have launched the members without saving their profile.
        if is_repeated(request):
            from dynamo_ray.cluster.starting import launch  # loads Ray

            launch.save_profile(name)
        return attach_once(), plan
    check_not_elsewhere(name, request.choice.data_dir(), takes_over=True)
    return _start_members(plan, owns_ray), plan


def _with_profile_if_running(request: Request) -> Request:
    """Return `request`, with the cluster's profile if it already runs from this data directory.

    The name alone proves nothing, because a cluster in another directory may have it too.
    """
    name, folder = request.choice.name, request.choice.data_dir()
    # This check waits briefly for nodes that are exiting together with their program.
    if directory.is_running(folder):
        return replace(request, profile=files.load_profile(name))
    # No node uses the directory here, but the nodes may be restarting, or on other machines.
    if (profile := files.load_profile(name)) and profile.data_dir == str(folder.absolute()):
        found = look_for_cluster(name, sees_commands=False).with_ray()
        counts_as_running = found.does.start is Act.JOINS
        if counts_as_running:
            return replace(request, profile=found.record, state=found.state)
    return request


def _start_members(plan: Plan, owns_ray: bool) -> Cluster:
    """Start the actors of a new or stopped cluster, save its profile, and return its handle.

    `owns_ray` says that this call of `start` has started a local Ray. If a new cluster fails to
    start, its files are set aside, so that it can be created again.
    """
    from dynamo_ray.actors.ray_cluster import attaching
    from dynamo_ray.cluster.changing import spreading  # loads Ray
    from dynamo_ray.cluster.starting import launch  # loads Ray

    name, folder = plan.request.choice.name, plan.request.choice.data_dir()
    # In two rare cases, CLUSTER.json must be written first. It names the machines only after that,
    # so the members are then planned again.
    if plan.rebuilt:  # the file is lost or outdated, but the nodes' disks have copies
        on_disks.restore(on_disks.wait_for_secret(name, plan.rebuilt))
    if plan.spreads and not plan.spreads.spread:  # the cluster is about to leave its one machine
        spreading.prepare_start(plan.spreads, plan.request.arguments)
    if plan.rebuilt or plan.spreads:
        plan = plan_members(plan.request)
    log_warnings(plan)

    request, arguments = plan.request, plan.request.arguments
    machines = arguments.machines  # empty for a cluster on one machine
    launch.name_disks(name, arguments, folder)
    machine_names = [machine.name for machine in machines] or [""]
    # The data directory may be a copy of another cluster's. On one machine, such a copy must not
    # take the ports that it remembers, because the original needs them.
    may_be_copy = originals.keep_apart(folder.absolute(), machine_names, actors.placement.do_on)
    avoids_old_ports = may_be_copy and not machines

    # `stored` is the content of CLUSTER.json: the cluster's config, secrets and saved options.
    stored = originals.started_here(preparing.create_or_read(folder, name, arguments))
    if avoids_old_ports and not arguments.redis_port:
        stored = originals.without_redis_port(stored)
    machines = [
        machine for machine in machines if machine.name in stored.machines or not machine.is_new
    ]
    # The next step can mark an existing cluster as new. A failure must undo only a cluster that
    # this call has created, so it uses the state from before that step.
    stored_at_first = stored
    # If the cluster's first start was interrupted, it starts again as a new cluster. That is safe
    # only with all its machines present, because the nodes of an absent one may have data.
    if {*stored.machines} <= {*machine_names}:
        stored = directory.founded_anew(stored, actors.placement.do_on)
    stop_marks.remove(folder)  # a mark left by `stop` would make the nodes end the cluster again
    for add_on in PORTS:
        stored = add_on.to_start_with(stored, arguments)
    stored = autoscaling.to_start_with(stored, arguments)

    # The start is recorded before any actor exists, so that `stop` can clean up if this process
    # is killed. The addresses and the token are added once the members run.
    profile = files.Profile(
        name,
        stored.config.cluster_id.hex(),
        addresses=[],
        token="",
        data_dir=str(folder.absolute()),
        ray_address=request.ray_address,
        ray=attaching.own_ray() if owns_ray else files.access_to(request.ray_address, name),
    )
    files.note_start(profile)
    try:
        with originals.leaving_ports(stored) if avoids_old_ports else nullcontext():
            cluster = launch.start_members(
                stored, request.host or "", arguments.coordinators, machines
            )
    except ClusterExistsError:  # another process started the cluster first
        if not request.exist_ok:
            raise
        cluster = attach(name)
        adjust(plan_running(request, lambda: cluster))
    except BaseException as error:
        uninterrupted(launch.undo, stored_at_first)
        # A local Ray's temporary directory will be deleted, but its logs may explain the error.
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
    target = choose_cluster(name)
    name = target.name
    # Machines that share a home directory see each other's profiles, but cannot join each other's
    # local Ray.
    if not ray_selection.is_chosen(ray_address) and is_out_of_reach(name) and other_machine(name):
        raise ClusterNotFoundError(lookup.missing(name))
    address_lookup.follow_head(name, ray_address)  # Ray's head may have a new address
    ray_selection.attach_to_ray_of(name, ray_address, ray_options)
    from dynamo_ray.actors.ray_cluster import attaching

    try:
        location = address_lookup.locate(name)
    except ClusterNotFoundError as error:
        profile = files.load_profile(name)
        if profile is None or profile.ray_address == attaching.ray_address():
            raise ClusterNotFoundError(lookup.missing(name, error)) from error
        raise ClusterNotFoundError(
            f"cannot attach: cluster {name!r} is in the Ray cluster at {profile.ray_address}, but"
            f" this process is connected to the one at {attaching.ray_address()}; to only read and"
            " write, use `connect` instead"
        ) from error
    target.check_full_access(location.secrets)
    config = rate_limits.applied_to(location.config)
    return Cluster(
        config, location.addresses, location.token, "", location.node_memory, location.encrypt
    )
