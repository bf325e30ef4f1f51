"""The `start` command, which prints its plan, launches Ray if needed, and starts the members."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

import typer

import dynamo_ray
from dynamo_ray.profiles.files import (
    Profile,
    cluster_in,
    home,
    keeping_data_dir,
    load_profile,
    load_stopped,
    note_start,
    remove_profile,
    save_profile,
)
from dynamo_ray.profiles.locks import starting
from dynamo_ray.profiles.lookup import known_clusters
from dynamo_ray.profiles.other_machines import other_machine

from .. import render
from ..add_ons import redis_port
from ..attach import attached_to, check_ray, managed
from ..confirm import confirmed
from ..connect import chosen_by_name
from ..exits import CommandError, Exit
from ..interrupts import signals_ignored, signals_interrupt
from ..options import JSON, Change, Target, argument, flag, known_names
from .start_options import SiteOptions, StartOptions
from .stop import release_ray

if TYPE_CHECKING:
    from dynamo_ray.cluster.starting.start_plan import Plan, Request

DEFAULT_NAME = "default"


def start(
    ctx: typer.Context,
    flags: StartOptions,
    site: SiteOptions,
    change: Change,
    name: str | None = argument(
        "The cluster's name.", metavar="NAME", autocompletion=known_names, empty=True
    ),
    exist_ok: bool = flag(
        "Succeed if the cluster is already running.", rich_help_panel=Change.PANEL
    ),
    as_json: bool = JSON,
) -> None:
    """Start a cluster in the background.

    If the data directory already exists, the cluster restarts with the same nodes and data.
    All options have defaults. For a first cluster, those under "Options" are enough.
    """
    from dynamo_ray.cluster.lifecycle import each_warning_once
    from dynamo_ray.cluster.starting.start_plan import Request

    default_name = partial(_name_to_start, site.data_dir)
    choice = chosen_by_name(ctx.obj, name, data_dir=site.data_dir, default_name=default_name)
    request = Request(choice, flags.arguments().plain(), site.host, exist_ok, change.dry_run)
    with (
        nullcontext() if change.dry_run else starting(choice.name, choice.name, wait=exist_ok),
        each_warning_once(),
        render.print_logs("dynamo_ray.start"),
        render.print_logs("dynamo_ray.upgrade"),
    ):
        _start(request, site.ray_address, change, as_json)


def _name_to_start(folder: Path | None) -> str:
    from dynamo_ray.cluster.finding.running import profile_of_running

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


def _start(request: Request, ray_address: str | None, change: Change, as_json: bool) -> None:
    from dynamo_ray.cluster import lifecycle
    from dynamo_ray.cluster.finding.choice import token_variable
    from dynamo_ray.cluster.finding.running import end_leftover_ray
    from dynamo_ray.cluster.starting import start_plan

    name, old = request.choice.name, load_profile(request.choice.name)
    if request.arguments.adjusts or request.to_spread():
        request = replace(request, exist_ok=True, only_own=not request.exist_ok)
    request = start_plan.located(request, old, ray_address)
    with_token = token_variable(request.choice.token)  # only Ray may know the cluster
    attach, address = with_token(partial(dynamo_ray.attach, name)), request.ray_address
    if running := request.profile:
        managed(Target(name, None, request.choice.token))
        if not (ray_address or request.arguments.spread):
            check_ray(running)
        attach, address = partial(attached_to, name, running), running.ray_address
    plan = start_plan.plan_start(request, cache(attach))
    render.log(f"cluster {name}: {plan.summary}")
    lifecycle.log_warnings(plan)
    render.log(f"Ray: {f'the one at {address}' if address else 'a new one, here'}")
    _confirm(plan, change)
    if change.dry_run:
        if running and not (plan.adjustments or plan.spreads):
            return _report_started(name, as_json)
        folder = Path(running.data_dir) if running else request.choice.data_dir()
        return _report_dry_run(name, folder, address, as_json)
    if plan.is_running and not plan.spreads:
        lifecycle.adjust(plan)
    elif address:
        with_token(_begin)(request, request.choice.data_dir(), address)
    else:
        # Ray's tasks would inherit the token, and keep it after a change of the secret.
        with signals_interrupt(), keeping_data_dir(name), token_variable(None):
            if plan.clears:
                end_leftover_ray(name)
            _start_with_ray(request, old or load_stopped(name))
    if plan.request.exist_ok and request.ray_address and load_profile(name) in (None, old):
        from dynamo_ray.cluster.starting import launch

        launch.save_profile(name)  # it ran already, unknown to this disk
    return _report_started(name, as_json)


def _confirm(plan: Plan, change: Change) -> None:
    """Print the planned changes, and ask once if they close connections or move data."""
    steps = [one.text for one in plan.adjustments]
    if plan.spreads:
        steps.append(f"spread cluster {plan.request.choice.name} over these machines")
    if plan.spreads or any(one.disconnects for one in plan.adjustments):
        confirmed(change, "\n".join(steps))
    elif steps:
        render.log("\n".join(steps))


def _begin(request: Request, folder: Path, address: str) -> None:
    """Call `start`, which plans again, now in Ray and with the data directory locked."""
    from dynamo_ray.cluster.starting.start_rules import RULES

    arguments = request.arguments
    options = {one: getattr(arguments, one) for one in RULES if hasattr(arguments, one)}
    options |= {**arguments.settings, "coordinators": len(arguments.coordinators) or None}
    options |= {"data_dir": folder, "host": request.host, "ray_address": address}
    dynamo_ray.start(request.choice.name, exist_ok=request.exist_ok, **options)


def _start_with_ray(request: Request, old: Profile | None) -> None:
    from dynamo_ray.cluster.finding import originals, running

    name, folder = request.choice.name, request.choice.data_dir()
    originals.keep_apart(folder.absolute())  # now, while the profile is still the old one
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
            _begin(request, folder, instance["address"])
        save_profile(replace(_saved_profile(name), ray=ray))
    except BaseException:
        with signals_ignored():
            running.end(instance)
            if not other_machine(name):  # it was faster, and the profile is its own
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
    from dynamo_ray.cluster.finding.running import is_temporary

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
