"""The `start`, `stop` and `node kill` commands. Each prints its plan before it acts."""

from __future__ import annotations

import os
import signal
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, cast

import typer

from .. import render
from ..confirm import confirmed
from ..connect import connected, name_of
from ..exits import CommandError, Exit, UsageError
from ..interrupts import signals_ignored, signals_interrupt
from ..options import JSON, Change, Target, argument, flag, known_clusters, running_clusters
from . import redis_port
from .setting_values import StartOptions
from .start_options import SiteOptions, StartFlags

if TYPE_CHECKING:
    from dynamo_ray.cluster.directory import StartArguments
    from dynamo_ray.cluster.lifecycle import Cluster
    from dynamo_ray.core.membership.cluster_config import ClusterConfig
    from dynamo_ray.errors import DynamoError
    from dynamo_ray.profiles.files import Profile
    from dynamo_ray.redis.admin.status import RedisStatus

DEFAULT_NAME = "default"

NAME = argument("The cluster's name.", metavar="NAME", autocompletion=running_clusters)


def start(
    flags: StartOptions,
    site: SiteOptions,
    change: Change,
    name: str | None = argument(
        "The cluster's name.", metavar="NAME", autocompletion=known_clusters, empty=True
    ),
    exist_ok: bool = flag("Succeed if the cluster is already running."),
    as_json: bool = JSON,
) -> None:
    """Start a cluster in the background.

    If the data directory already exists, the cluster restarts with the same nodes and data.
    """
    from dynamo_ray.profiles.files import starting

    name = name or _name_to_start(site.data_dir)
    with nullcontext() if change.dry_run else starting(name, name, wait=exist_ok):
        _start(name, flags, site, exist_ok, as_json, change)


def _name_to_start(folder: Path | None) -> str:
    from dynamo_ray.cluster.running import profile_of_running
    from dynamo_ray.profiles.files import cluster_in, known_clusters

    if name_from_env := os.environ.get("DYNAMO_RAY_CLUSTER"):
        return name_from_env
    if folder is not None:
        return cluster_in(folder) or DEFAULT_NAME
    known = known_clusters()
    if DEFAULT_NAME in known or not known:
        return DEFAULT_NAME
    if len(known) == 1:
        return known[0]
    stopped = [name for name in known if profile_of_running(name) is None]
    if len(stopped) == 1:
        return stopped[0]
    render.log(
        f"no cluster was named, and you have {', '.join(known)}; starting a new one, "
        f"{DEFAULT_NAME!r}"
    )
    return DEFAULT_NAME


def _start(
    name: str, flags: StartFlags, site: SiteOptions, exist_ok: bool, as_json: bool, change: Change
) -> None:
    from dynamo_ray.cluster.directory import (
        check_encryption,
        check_host,
        check_not_running,
        check_writable,
        read_stored,
    )
    from dynamo_ray.profiles.files import (
        check_mounted,
        data_dir_to_start,
        existing_ray,
        load_profile,
        load_stopped,
    )
    from dynamo_ray.redis.admin.port_changes import check_free

    old = load_profile(name)
    if old and _is_up(old):
        port, follow = flags.arguments().redis_port, flags.arguments().follow_machines
        if not exist_ok and not port and follow is None:
            raise CommandError(
                Exit.REFUSED,
                f"cluster {name!r} is running already, on Ray at {old.ray_address}; "
                f"stop it first with `dynamo-ray stop {name}`",
            )
        _check_same_place(old, site)
        if old.data_dir:
            # Called only to reject options that conflict with the cluster's settings.
            _plan(name, flags.arguments(), Path(old.data_dir))
            there = read_stored(Path(old.data_dir))
            if there is not None:
                flags.arguments().plain().check(there.config)
            kept = (there.node_memory, there.encrypt) if there is not None else ("", "")
            flags.arguments().check_running(name, *kept)
        if follow is not None:
            _set_following(name, old, follow, change)
        if port:
            render.log(f"cluster {name} is running already; only its Redis port is set")
            if redis_port.set_port(_attached(name, old), port, change) is None:
                return None
        return _report_started(name, as_json)
    folder = site.data_dir or data_dir_to_start(name)
    check_mounted(name, folder)
    ray_address = existing_ray(site.ray_address)
    if ray_address:
        from dynamo_ray.cluster import lifecycle

        render.log(_plan(name, lifecycle.planned(flags.arguments(), folder, ray_address), folder))
    else:
        render.log(_plan(name, flags.arguments(), folder))
        check_not_running(folder, name)
        check_writable(folder)
        check_host(site.host or "127.0.0.1")
        check_encryption(folder, flags.arguments(), site.host or "127.0.0.1")
        check_free(flags.arguments(), site.host or "127.0.0.1")
    render.log(f"Ray: {f'the one at {ray_address}' if ray_address else 'a new one, here'}")
    if change.dry_run:
        if as_json:
            plan = {"name": name, "data_dir": str(folder), "ray_address": ray_address}
            render.show_json({"dry_run": True, **plan})
        return None
    begin = partial(_start_members, name, flags, site, folder, exist_ok)
    if ray_address:
        begin(ray_address)
    else:
        with signals_interrupt():
            _start_with_ray(name, folder, begin, old or load_stopped(name))
    return _report_started(name, as_json)


def _is_up(profile: Profile) -> bool:
    from dynamo_ray.cluster.running import has_exited, has_ray

    return has_ray(profile) if profile.ray.get("started_here") else not has_exited(profile)


def _check_same_place(old: Profile, site: SiteOptions) -> None:
    """Raise CommandError if --data-dir or --ray-address does not match the running cluster."""
    from dynamo_ray.profiles.files import LOCAL_ADDRESS

    ray_address = site.ray_address
    if old.ray.get("started_here") and _normalised(ray_address or "") == LOCAL_ADDRESS:
        ray_address = None
    for option, wanted, actual in (
        ("--data-dir", site.data_dir and str(site.data_dir.absolute()), old.data_dir),
        ("--ray-address", ray_address, old.ray.get("address") or old.ray_address),
    ):
        if wanted and actual and _normalised(wanted) != _normalised(actual):
            raise CommandError(
                Exit.REFUSED,
                f"cluster {old.name!r} is already running with {option} {actual}, not {wanted}; "
                f"omit {option}, or choose another cluster name",
            )


def _normalised(address: str) -> str:
    # Our own Ray instances report IPv4-mapped IPv6 addresses, such as [::ffff:1.2.3.4]:80.
    return address.strip().replace("[::ffff:", "").replace("]:", ":")


def _plan(name: str, arguments: StartArguments, folder: Path) -> str:
    from dynamo_ray.cluster.directory import check_start, encryption_in, redis_port_in
    from dynamo_ray.core.membership.machines import one_machine_notice

    arguments = arguments.plain()
    config = check_start(folder, name, arguments)
    is_new = config is None
    if config is None:
        config = arguments.config(name)
    settings, count = config.settings, len(config.members)
    quorums = f"N={settings.n} R={settings.r} W={settings.w}"
    flags = f"{quorums}, {settings.durability}"
    if arguments.encrypted(encryption_in(folder)):
        flags += ", encrypted"
    if port := arguments.redis(redis_port_in(folder)):
        flags += f", Redis port {port}"
    on = Counter(member.machine for member in config.members if member.machine)
    several = max(on.values(), default=1) > 1
    named = [f"{machine} ({on[machine]})" if several else machine for machine in sorted(on)]
    where = f" on {', '.join(named)}" if on else ""
    if is_new:
        nodes = f"{count} node{'s' * (count != 1)}"
        plan = f"cluster {name}: {nodes}, {flags}; new, its data in {folder}{where}"
    else:  # the charter has only the first nodes, which may have changed since
        plan = f"cluster {name}: starts again, from its data in {folder} ({flags})"
    if is_new and settings.n == 1:
        plan += (
            "\neach key is on one node only, and this cannot change; for copies start a new "
            "cluster with 3 nodes"
        )
    notice = one_machine_notice(settings.n, on)
    return f"{plan}\n{notice}" if notice else plan


def _start_members(
    name: str, flags: StartFlags, site: SiteOptions, folder: Path, exist_ok: bool, ray_address: str
) -> None:
    import dynamo_ray

    arguments = flags.arguments()
    with render.print_logs("dynamo_ray.start"):  # show the progress of the nodes' recovery
        dynamo_ray.start(
            name,
            nodes=arguments.nodes,
            zones=arguments.zones,
            coordinators=flags.coordinators,
            data_dir=folder,
            host=site.host,
            exist_ok=exist_ok,
            ray_address=ray_address,
            node_memory=arguments.node_memory,
            nodes_per_machine=cast(Any, arguments.nodes_per_machine),
            encrypt=arguments.encrypt,
            redis_port=arguments.redis_port,
            follow_machines=arguments.follow_machines,
            spread=arguments.spread,
            **arguments.settings,
        )


def _start_with_ray(
    name: str, folder: Path, begin: Callable[[str], None], old: Profile | None
) -> None:
    from dynamo_ray.cluster import running
    from dynamo_ray.profiles.files import (
        Profile,
        load_profile,
        note_start,
        remove_profile,
        save_profile,
    )

    if old and old.ray.get("started_here"):
        _release_ray(name, old.ray)
    with _spinner("starting Ray"):
        instance = running.launch()
    ray = {**instance, "started_here": True}
    try:
        # Record the Ray instance first, so that `stop` can find it if this command is killed.
        note_start(Profile(name, "", [], "", str(folder.absolute()), instance["address"], ray))
        running.use(instance)
        with _spinner("starting the cluster"):
            begin(instance["address"])
        profile = load_profile(name)
        if profile is None:
            raise _profile_missing(name)
        save_profile(replace(profile, ray=ray))
    except BaseException:
        with signals_ignored():
            running.end(instance)
            remove_profile(name)
        raise
    running.leave(instance)


@contextmanager
def _spinner(what: str) -> Iterator[None]:
    render.log(f"{what} …", "dim")
    with render.elapsed_timer(what):
        yield


def _profile_missing(name: str) -> CommandError:
    from dynamo_ray.profiles.files import home

    return CommandError(
        Exit.FAILED,
        f"cluster {name!r} started, but the file with its addresses and client token is missing "
        f"from {home() / 'clusters'}; check that nothing else deletes files there",
    )


def _report_started(name: str, as_json: bool) -> None:
    from dynamo_ray.profiles.files import home, load_profile

    profile = load_profile(name)
    if profile is None:
        raise _profile_missing(name)
    path = home() / "clusters" / f"{name}.json"
    redis = _redis_of(profile)
    if as_json:
        shown = {k: v for k, v in asdict(profile).items() if k not in ("token", "ray")}
        shown["redis_urls"] = redis.urls
        render.show_json({"schema": "dynamo_ray.start/1", **shown, "profile": str(path)})
        return
    render.show(f"{name} is up at {', '.join(profile.addresses[:2])}")
    if redis.urls:
        render.show(f"Redis clients connect to {', '.join(redis.urls)}")
        redis_port.show_how_to_connect(name, redis)
    render.log(f'from Python:     dynamo_ray.connect("{name}")')
    render.log(f'in a Ray task:   the same; to start tasks: dynamo_ray.attach("{name}")')
    outside = f'dynamo_ray.connect(address="{profile.addresses[0]}", token="…")'
    render.log(f"by address:      {outside}")
    render.log(f"its token is in {path}, which only you can read")
    render.log(f"next:  dynamo-ray status -c {name}")
    render.log(f"       dynamo-ray put -c {name} hello world")
    render.log(f"       dynamo-ray stop {name}")


def _set_following(name: str, profile: Profile, replace_after_s: float, change: Change) -> None:
    from dynamo_ray.cluster import following

    if not change.dry_run:
        following.change(_attached(name, profile).name, replace_after_s)
    verb, how = "would be" if change.dry_run else "is now", "on" if replace_after_s else "off"
    render.log(f"cluster {name} is running already; following Ray's machines {verb} {how}")


def _redis_of(profile: Profile) -> RedisStatus:
    from dynamo_ray.cluster.directory import redis_port_in
    from dynamo_ray.cluster.lifecycle import status
    from dynamo_ray.errors import DynamoError
    from dynamo_ray.redis.admin.status import RedisStatus

    with suppress(DynamoError):  # the cluster has started, even if this fails
        if profile.data_dir and redis_port_in(Path(profile.data_dir)):
            return status(profile.addresses, profile.token).redis
    return RedisStatus()


def stop(target: Target, change: Change, name: str | None = NAME, as_json: bool = JSON) -> None:
    """Stop a cluster, and its Ray instance if `start` launched one. The data is kept."""
    from dynamo_ray.cluster.running import clear_abandoned, clusters_sharing, profile_of_running
    from dynamo_ray.profiles.files import nothing_runs, stopping

    name = name or _name_to_stop(target)
    if name is None:
        return _report_stopped("", nothing_runs(), as_json)
    profile = profile_of_running(name)
    if profile is None and _is_stopped(name):
        if not change.dry_run:
            _remove_leftovers(name)
        return _report_stopped(name, f"{name} is stopped already{_data_location(name)}", as_json)
    instance = profile.ray if profile and profile.ray.get("started_here") else {}
    others = [one.name for one in clusters_sharing(name, instance)] if instance else []
    _check_known(name, profile)  # before the user is asked
    plan = f"stop cluster {name}"
    if others:
        plan += f"; its Ray goes on for {', '.join(others)}"
    elif instance:
        plan += ", and the Ray that was started for it"
    if not confirmed(change, plan):
        return None
    with stopping(name):
        _stop(name, profile, instance, others)
    clear_abandoned()
    return _report_stopped(
        name, f"{name} is stopped{_data_location(name)}", as_json, instance and not others
    )


def _name_to_stop(target: Target) -> str | None:
    from dynamo_ray.cluster.running import unfinished_clusters
    from dynamo_ray.errors import ClusterNotFoundError
    from dynamo_ray.profiles.files import known_clusters

    try:
        return name_of(target)
    except ClusterNotFoundError:
        if not (known := known_clusters()):
            raise
    left = unfinished_clusters() or known
    return left[0] if len(left) == 1 else None


def _is_stopped(name: str) -> bool:
    from dynamo_ray.profiles.files import (
        data_dir_of,
        existing_ray,
        is_held,
        known_clusters,
        under_way,
    )

    is_known = name in known_clusters() and name not in under_way()
    return is_known and not existing_ray() and not is_held(data_dir_of(name))


def _remove_leftovers(name: str) -> None:
    from dynamo_ray.cluster import running
    from dynamo_ray.profiles.files import load_profile, load_stopped, remove_profile

    left = load_profile(name) or load_stopped(name)
    if left and left.ray.get("started_here"):
        running.end(left.ray)
    running.clear_abandoned()
    remove_profile(name)


def _stop(name: str, profile: Profile | None, instance: dict[str, Any], others: list[str]) -> None:
    from dynamo_ray.cluster.running import is_alive, is_ray_mismatch, neighbours
    from dynamo_ray.errors import DynamoError
    from dynamo_ray.profiles.files import remove_profile

    if not instance or is_alive(instance):
        try:
            cluster = _attached(name, profile)
            unknown = {*neighbours(name)} - {*others} if instance else set()
            if unknown:
                raise CommandError(
                    Exit.REFUSED,
                    f"stopping cluster {name!r} would also stop other clusters on its Ray "
                    f"instance; stop {', '.join(sorted(unknown))} first",
                )
            cluster.stop()
        except DynamoError as error:
            if others or is_ray_mismatch(error):  # Ray is shared, or has another version
                raise
            if not instance:
                _check_gone(profile, error)
            else:
                render.log(f"the cluster does not respond ({error}); stopping Ray", "dim")
    if instance:
        _release_ray(name, instance)
    remove_profile(name)


def _check_gone(profile: Profile | None, error: DynamoError) -> None:
    from dynamo_ray.cluster.running import any_listening
    from dynamo_ray.errors import ClusterNotFoundError

    if not isinstance(error, ClusterNotFoundError) or profile is None:
        raise error
    if any_listening(profile.addresses):
        raise error
    render.log(f"the cluster does not run any more ({error})", "dim")


def _release_ray(name: str, instance: dict[str, Any]) -> None:
    """Stop the Ray instance launched for cluster `name`, unless another cluster still uses it."""
    from dynamo_ray.cluster import running
    from dynamo_ray.cluster.running import transfer_ray

    if transfer_ray(name, instance):
        running.leave(instance)
    else:
        running.end(instance)


def _data_location(name: str) -> str:
    from dynamo_ray.profiles.files import data_dir_of, is_kept

    return f"; its data stays{f' in {data_dir_of(name)}' if is_kept(name) else ''}"


def _report_stopped(name: str, message: str, as_json: bool, ray_ended: object = False) -> None:
    if as_json:
        fields = {"schema": "dynamo_ray.stop/1", "name": name, "ray_ended": bool(ray_ended)}
        return render.show_json(fields)
    render.log(message)
    if name:
        render.log(f"`dynamo-ray start {name}` serves it again")
    return None


def attached(target: Target) -> Cluster:
    from dynamo_ray.profiles.files import load_profile

    name = name_of(target)
    return _attached(name, load_profile(name))


def _attached(name: str, profile: Profile | None) -> Cluster:
    import dynamo_ray

    _check_known(name, profile)
    address = connect_ray(profile)
    cluster = dynamo_ray.attach(name, ray_address=address)
    check_identity(cluster.config, name, profile, address)
    return cluster


def _check_known(name: str, profile: Profile | None) -> None:
    from dynamo_ray.profiles.files import missing

    if not _ray_address(profile):
        unknown = f"unknown cluster {name!r}; set RAY_ADDRESS to the address of its Ray cluster"
        raise CommandError(Exit.CANNOT_CONNECT, missing(name, unknown))


def _ray_address(profile: Profile | None) -> str | None:
    from dynamo_ray.profiles.files import existing_ray

    instance = profile.ray if profile and "token_path" in profile.ray else {}
    known = profile.ray_address if profile else None
    return instance.get("address") or existing_ray() or known


def connect_ray(profile: Profile | None) -> str | None:
    from dynamo_ray.cluster import running

    if profile and "token_path" in profile.ray:
        running.use(profile.ray)
    return _ray_address(profile)


def check_identity(
    config: ClusterConfig, name: str, profile: Profile | None, ray_address: str | None
) -> None:
    """Raise CommandError if the running cluster's id differs from the id in the saved profile."""
    if profile and profile.cluster_id not in ("", config.cluster_id.hex()):
        raise CommandError(
            Exit.REFUSED,
            f"the cluster {name!r} on Ray at {ray_address} is not the one that you started under "
            "that name (their ids differ), so nothing was changed; check that RAY_ADDRESS points "
            "to the right Ray cluster",
        )


async def kill(
    node: Annotated[str, typer.Argument(metavar="NODE", help="The node's name, for example n1.")],
    target: Target,
    change: Change,
    as_json: bool = JSON,
) -> None:
    """Send SIGKILL to a storage node on this machine, to test recovery. Ray restarts the node."""
    from dynamo_ray.cluster import running

    async with connected(target, members_only=True) as connection:
        status = await connection.status()
    found = next((one for one in status.nodes if one.name == node), None)
    if found is None:
        names = ", ".join(one.name for one in status.nodes)
        raise UsageError(f"cluster {status.name} has no node {node!r}; its nodes are {names}")
    if not found.pid:
        raise CommandError(
            Exit.REFUSED,
            f"cannot kill {node}, because its process id is unknown (the node is {found.state}); "
            "try again when `dynamo-ray status` shows that it is up",
        )
    if problem := running.kill_error(found):
        raise CommandError(Exit.REFUSED, problem)
    if not confirmed(change, f"kill -9 {found.pid}: {node} of cluster {status.name}"):
        return
    os.kill(found.pid, signal.SIGKILL)
    if as_json:
        render.show_json({"schema": "dynamo_ray.kill/1", "node": node, "pid": found.pid})
    else:
        render.log(f"{node} is killed; watch it come back: dynamo-ray status --watch 1")
