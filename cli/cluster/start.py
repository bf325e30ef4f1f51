"""The `start` command, which prints its plan, launches Ray if needed, and starts the members."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import typer

import dynamo_ray
from dynamo_ray.profiles.files import (
    LOCAL_ADDRESS,
    Profile,
    cluster_in,
    existing_ray,
    home,
    keeping_data_dir,
    load_profile,
    load_stopped,
    note_start,
    remove_profile,
    save_profile,
)
from dynamo_ray.profiles.locks import starting
from dynamo_ray.profiles.lookup import check_mounted, known_clusters
from dynamo_ray.profiles.ray_addresses import is_same_ray

from .. import render
from ..add_ons import redis_port
from ..attach import attached_to, check_ray, managed
from ..connect import chosen_by_name
from ..exits import CommandError, Exit
from ..interrupts import signals_ignored, signals_interrupt
from ..options import JSON, Change, Target, argument, flag, known_names
from .start_options import SiteOptions, StartOptions
from .start_spread import confirmed_ray
from .stop import release_ray

if TYPE_CHECKING:
    from dynamo_ray.cluster.choice import Choice
    from dynamo_ray.cluster.start_arguments import StartArguments

DEFAULT_NAME = "default"


def start(
    ctx: typer.Context,
    flags: StartOptions,
    site: SiteOptions,
    change: Change,
    name: str | None = argument(
        "The cluster's name.", metavar="NAME", autocompletion=known_names, empty=True
    ),
    exist_ok: bool = flag("Succeed if the cluster is already running."),
    as_json: bool = JSON,
) -> None:
    """Start a cluster in the background.

    If the data directory already exists, the cluster restarts with the same nodes and data.
    """
    default_name = partial(_name_to_start, site.data_dir)
    choice = chosen_by_name(ctx.obj, name, data_dir=site.data_dir, default_name=default_name)
    with nullcontext() if change.dry_run else starting(choice.name, choice.name, wait=exist_ok):
        _start(choice, flags, site, exist_ok, as_json, change)


def _name_to_start(folder: Path | None) -> str:
    from dynamo_ray.cluster.running import profile_of_running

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
    choice: Choice,
    flags: StartOptions,
    site: SiteOptions,
    exist_ok: bool,
    as_json: bool,
    change: Change,
) -> None:
    from dynamo_ray.cluster import preparing
    from dynamo_ray.cluster.add_ons import PORTS
    from dynamo_ray.cluster.choice import token_variable
    from dynamo_ray.cluster.finding import originals

    name = choice.name
    old, arguments = load_profile(name), flags.arguments()
    running, site = _find_running(old, site) if old else (None, site)
    if arguments.spread and (stored := preparing.to_spread(choice.data_dir(), name, arguments)):
        preparing.check_token(choice, stored.folder)
        address = confirmed_ray(stored, running, arguments.plain(), site, change)
        if change.dry_run:
            return _report_dry_run(name, stored.folder, address, as_json)
        with token_variable(choice.token), render.print_logs("dynamo_ray.upgrade"):
            _begin(name, flags, stored.folder, None, True, address)
        return _report_started(name, as_json)
    if running:
        managed(Target(name, None, choice.token))
        if site.data_dir and running.data_dir:
            used = [Path(running.data_dir)]
            originals.check_is_running_one(site.data_dir, running.cluster_id, used)
            preparing.check_same_dir(name, site.data_dir, used)
        if _adjust_running(name, running, arguments, site, exist_ok, change):
            _report_started(name, as_json)
        return None
    folder = choice.data_dir()
    check_mounted(name, folder)
    preparing.check_token(choice, folder)
    ray_address = existing_ray(site.ray_address)
    if ray_address:
        from dynamo_ray.cluster import launch

        if launch.is_only_on_disks(name, arguments, folder, ray_address):
            render.log(f"cluster {name}: its data and settings are in {folder} on Ray's machines")
        else:
            render.log(_plan(name, launch.planned(arguments, folder, ray_address), folder))
    else:
        render.log(_plan(name, arguments, folder))
        preparing.check_not_running(folder, name)
        preparing.check_writable(folder)
        preparing.check_host(site.host or "127.0.0.1")
        preparing.check_encryption(folder, arguments, site.host or "127.0.0.1")
        for add_on in PORTS:
            add_on.check_free(arguments, site.host or "127.0.0.1")
        with render.print_logs("dynamo_ray.start"):  # now, while the profile is still the old one
            originals.keep_apart(folder.absolute(), dry_run=change.dry_run)
    for notice in preparing.notices(choice, folder):
        render.log(notice, "yellow")
    render.log(f"Ray: {f'the one at {ray_address}' if ray_address else 'a new one, here'}")
    if change.dry_run:
        return _report_dry_run(name, folder, ray_address, as_json)

    begin = partial(_begin, name, flags, folder, site.host, exist_ok)
    if ray_address:
        with token_variable(choice.token):  # only Ray may know the cluster
            begin(ray_address)
        if exist_ok and load_profile(name) in (None, old):  # it ran already, unknown to this disk
            from dynamo_ray.cluster import launch

            launch.save_profile(name)
    else:
        # Ray's tasks would inherit the token, and keep it after a change of the secret.
        with signals_interrupt(), keeping_data_dir(name), token_variable(None):
            _start_with_ray(name, folder, begin, old or load_stopped(name))
    return _report_started(name, as_json)


def _begin(
    name: str, flags: StartOptions, folder: Path, host: str | None, exist_ok: bool, address: str
) -> None:
    arguments = flags.arguments()
    with render.print_logs("dynamo_ray.start"):  # show the progress of the nodes' recovery
        dynamo_ray.start(
            name,
            nodes=arguments.nodes,
            zones=arguments.zones,
            coordinators=flags.coordinators,
            data_dir=folder,
            host=host,
            exist_ok=exist_ok,
            ray_address=address,
            node_memory=arguments.node_memory,
            nodes_per_machine=cast(Any, arguments.nodes_per_machine),
            ports=arguments.ports,
            encrypt=arguments.encrypt,
            redis_port=arguments.redis_port,
            follow_machines=arguments.follow_machines,
            max_machines=arguments.max_machines,
            spot=arguments.spot,
            spread=arguments.spread,
            **arguments.settings,
        )


def _adjust_running(
    name: str,
    old: Profile,
    arguments: StartArguments,
    site: SiteOptions,
    exist_ok: bool,
    change: Change,
) -> bool:
    """Handle `start` for a cluster that is already running: check the options, and apply changes.

    Returns False if a change of --redis-port was only previewed (--dry-run), otherwise True.
    """
    from dynamo_ray.cluster.directory import read_stored

    port = arguments.redis_port
    if not exist_ok and not port and not arguments.changes_following:
        raise CommandError(
            Exit.REFUSED,
            f"cluster {name!r} is running already, on Ray at {old.ray_address}; "
            f"stop it first with `dynamo-ray stop {name}`",
        )
    _check_same_place(old, site)
    if old.can_move and not (old.data_dir and cluster_in(old.data_dir)):
        # CLUSTER.json is lost or on another machine, so the members are asked.
        from dynamo_ray.cluster.lifecycle import check_running

        check_running(attached_to(name, old), arguments.plain())
    elif old.data_dir:
        # Called only to reject options that conflict with the cluster's settings.
        _plan(name, arguments, Path(old.data_dir))
        there = read_stored(Path(old.data_dir))
        if there is not None:
            arguments.plain().check(there.config)
            arguments.plain().check_running_ports(name, there.ports)
        kept = (there.node_memory, there.encrypt) if there is not None else ("", "")
        arguments.check_running(name, *kept)
    if arguments.changes_following:
        from dynamo_ray.cluster import following

        config, options = attached_to(name, old).config, arguments.plain().following
        if change.dry_run:
            verb, new = "would be", following.current(config).with_options(*options)
        else:
            verb, new = "is now", following.change(name, *options)
        limit = f"up to {new.limit} machines" if new.limit else "with no limit (--max-machines)"
        spot = "without" if new.avoid_spot else "with"
        how = f"on, {limit}, {spot} spot workers" if new.replace_after_s else "off"
        render.log(f"cluster {name} is running already; following Ray's machines {verb} {how}")
    if port:
        render.log(f"cluster {name} is running already; only its Redis port is set")
    return not port or redis_port.set_port(attached_to(name, old), port, change) is not None


def _find_running(old: Profile, site: SiteOptions) -> tuple[Profile | None, SiteOptions]:
    """Return the current profile if its cluster runs, and `site` with the Ray address to use."""
    from dynamo_ray.cluster.finding import in_ray
    from dynamo_ray.cluster.running import has_exited, has_ray

    if old.ray.get("started_here"):
        return old if has_ray(old) else None, site
    found, ray_address = in_ray.search(old, site.ray_address)
    if found:  # `auto` or a host name may stand for the saved address
        return found, replace(site, ray_address=None) if ray_address == site.ray_address else site
    if has_exited(old):
        return None, site
    if not old.can_move or in_ray.has_members(old):
        return old, site
    # Its data may be on other machines, which a new local Ray would not have.
    ray_address = site.ray_address or existing_ray() or ray_address or old.ray_address
    return None, replace(site, ray_address=ray_address)


def _check_same_place(old: Profile, site: SiteOptions) -> None:
    """Refuse a --host, --ray-address or RAY_ADDRESS that does not match the running cluster."""
    from dynamo_ray.cluster import preparing

    preparing.check_same_host(old.name, site.host, old.addresses)
    wanted, actual = (site.ray_address or "").strip(), old.ray.get("address") or old.ray_address
    if not wanted:
        check_ray(old)
    elif wanted == LOCAL_ADDRESS and old.ray.get("started_here"):
        return
    elif actual and not is_same_ray(wanted, actual):
        raise preparing.runs_otherwise(old.name, "--ray-address", actual, wanted)


def _plan(name: str, arguments: StartArguments, folder: Path) -> str:
    from dynamo_ray.cluster.directory import encryption_in, read_stored, redis_port_in
    from dynamo_ray.cluster.preparing import check_start
    from dynamo_ray.core.membership.machines import one_machine_notice

    arguments = arguments.plain()
    config = check_start(folder, name, arguments)
    is_new = config is None
    if config is None:
        config = arguments.config(name)
    settings, count = config.settings, len(config.members)
    quorums = f"N={settings.n} R={settings.r} W={settings.w}"
    about = f"{quorums}, {settings.durability}"
    if arguments.encrypted(encryption_in(folder)):
        about += ", encrypted"
    if port := arguments.redis(redis_port_in(folder)):
        about += f", Redis port {port}"
    on = Counter(member.machine for member in config.members if member.machine)
    several = max(on.values(), default=1) > 1
    named = [f"{machine} ({on[machine]})" if several else machine for machine in sorted(on)]
    where = f" on {', '.join(named)}" if on else ""
    if is_new:
        nodes = f"{count} node{'s' * (count != 1)}"
        plan = f"cluster {name}: {nodes}, {about}; new, its data in {folder}{where}"
    else:  # the config has only the first nodes, which may have changed since
        plan = f"cluster {name}: starts again, from its data in {folder} ({about})"
    if is_new and settings.n == 1:
        plan += (
            "\neach key is on one node only, and this cannot change; for copies start a new "
            "cluster with 3 nodes"
        )
    stored = read_stored(folder)
    notice = "" if stored and stored.first_machine else one_machine_notice(settings.n, on)
    return f"{plan}\n{notice}" if notice else plan


def _start_with_ray(
    name: str, folder: Path, begin: Callable[[str], None], old: Profile | None
) -> None:
    from dynamo_ray.cluster import running

    if old and old.ray.get("started_here"):
        release_ray(name, old.ray)
    with _spinner("starting Ray"):
        instance = running.launch()
    ray = {**instance, "started_here": True}
    try:
        # Record the Ray instance first, so that `stop` can find it if this command is killed.
        data_dir = str(folder.absolute())
        cluster_id = old.cluster_id if old and old.data_dir == data_dir else ""
        note_start(Profile(name, cluster_id, [], "", data_dir, instance["address"], ray))
        running.use(instance)
        with _spinner("starting the cluster"):
            begin(instance["address"])
        save_profile(replace(_saved_profile(name), ray=ray))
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


def _saved_profile(name: str) -> Profile:
    if profile := load_profile(name):
        return profile
    raise CommandError(
        Exit.FAILED,
        f"cluster {name!r} started, but the file with its addresses and client token is missing "
        f"from {home() / 'clusters'}; check that nothing else deletes files there",
    )


def _report_dry_run(name: str, folder: Path, ray_address: str | None, as_json: bool) -> None:
    if as_json:
        plan = {"name": name, "data_dir": str(folder), "ray_address": ray_address}
        render.show_json({"dry_run": True, **plan})


def _report_started(name: str, as_json: bool) -> None:
    from dynamo_ray.cluster.running import is_temporary

    profile = _saved_profile(name)
    if profile.data_dir and is_temporary(Path(profile.data_dir)):
        render.log(
            f"the system may delete the data in {profile.data_dir} at a reboot, or while the"
            " cluster is stopped; to keep it, move it out of the temporary folder",
            "yellow",
        )
    path = home() / "clusters" / f"{name}.json"
    redis = redis_port.status_after_start(profile)
    if as_json:
        shown = {k: v for k, v in asdict(profile).items() if k not in ("token", "ray")}
        shown["redis_urls"] = redis.urls
        render.show_result("start/1", **shown, profile=str(path))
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
