"""The plan and the question of `start --spread`, for a cluster that began on one machine."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dynamo_ray.profiles.files import Profile, existing_ray

from .. import render
from ..attach import attached_to
from ..confirm import confirmed
from ..exits import CommandError, Exit
from ..options import Change
from .start_options import SiteOptions

if TYPE_CHECKING:
    from dynamo_ray.cluster.directory import StoredCluster
    from dynamo_ray.cluster.start_arguments import StartArguments


def confirmed_ray(
    stored: StoredCluster,
    running: Profile | None,
    arguments: StartArguments,
    site: SiteOptions,
    change: Change,
) -> str:
    """Show where the cluster would spread, ask unless it is a dry run, and return Ray's address."""
    from dynamo_ray.cluster import launch, preparing, spread_checks
    from dynamo_ray.cluster.finding import originals
    from dynamo_ray.cluster.start_arguments import check_no_host
    from dynamo_ray.core.membership.spreading import too_few_machines

    name, address = stored.config.name, existing_ray(site.ray_address)
    check_no_host(site.host, True)
    preparing.check_start(stored.folder, name, arguments)
    if running and running.ray.get("temp_dir") and not (change.dry_run and address):
        raise CommandError(
            Exit.REFUSED,
            f"cluster {name!r} runs in a local Ray, which other machines cannot join; run"
            f" `dynamo-ray stop {name}`, then `dynamo-ray start {name} --spread --ray-address"
            " HOST:PORT` with a Ray cluster that has this machine and the others",
        )
    if running and not address:
        attached_to(name, running)
        address = running.ray_address
    if not address:
        raise too_few_machines(stored.config.settings.n, 1)
    plan = launch.spread_plan(stored, arguments, address, with_checks=change.dry_run)
    render.log(f"cluster {name}: {plan}")
    if not stored.spread and (change.dry_run or not change.yes):  # the change itself logs them too
        for risk in spread_checks.risks(stored, arguments):
            render.log(risk, "yellow")
        if not running:
            with render.print_logs("dynamo_ray.start"):  # a copied directory gets new tokens
                originals.keep_apart(stored.folder.absolute(), dry_run=True)
    if not change.dry_run:
        confirmed(change, f"spread cluster {name} over these machines")
    return address
