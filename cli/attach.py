"""Connects to a cluster through Ray, for commands that manage actors or need the cluster secret."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import dynamo_ray
from dynamo_ray.cluster.finding.redirection import check_may_manage
from dynamo_ray.errors import ClusterNotFoundError, OtherReleaseError
from dynamo_ray.profiles.files import Profile, existing_ray, load_profile
from dynamo_ray.profiles.lookup import missing
from dynamo_ray.profiles.other_machines import is_out_of_reach, other_machine, runs_on
from dynamo_ray.profiles.ray_addresses import other_ray

from .connect import announce, check_not_empty, chosen, connect_args
from .exits import CommandError, Exit, UsageError
from .options import Target

if TYPE_CHECKING:
    from dynamo_ray.admin.restore import ClusterInternals
    from dynamo_ray.cluster.finding.choice import Choice
    from dynamo_ray.cluster.handle import Cluster
    from dynamo_ray.core.membership.cluster_config import ClusterConfig


def managed(target: Target, name: str | None = None, changes: bool = True, **more: Any) -> Choice:
    """Return the choice for a command that works through Ray or on files, and so by name.

    No member sees such a command's address or token, so both are checked here. `changes` is false
    if it only reads. `more` goes to `choose`.
    """
    check_may_manage()
    if changes and not name:
        check_not_empty(target)
    choice = chosen(target, name, **more)
    if choice.addresses:
        choice = replace(choice, name=_name_at_addresses(choice))
    if choice.token:
        _check_token(choice)
    if changes:
        choice.check_may_change()
    return choice


def _name_at_addresses(choice: Choice) -> str:
    from dynamo_ray.cluster.connecting import run_in_thread
    from dynamo_ray.cluster.finding import in_ray

    for profile in choice.profiles_at_addresses():
        # The port of a cluster that has ended may be another's by now.
        asked = replace(profile, addresses=[*choice.addresses])
        if {*choice.addresses} <= {*profile.addresses}:
            if run_in_thread(in_ray.answers(asked, in_ray.ANSWER_S)):
                return profile.name
    raise UsageError(
        "this command needs the cluster's Ray or its files, which --address does not lead to; give"
        " its name (--cluster) instead of --address, and RAY_ADDRESS if it runs elsewhere"
    )


def _check_token(choice: Choice) -> None:
    """Check a token at the cluster's members, or if none can be asked, against saved ones."""
    from dynamo_ray.cluster.connecting import by_address, run_in_thread

    try:
        run_in_thread(by_address.tokens(connect_args(Target(choice.name, None, choice.token))))
    except OtherReleaseError:
        from dynamo_ray.cluster.finding.running import roster_tokens

        choice.check_token(choice.saved_tokens() or roster_tokens(choice.name))
    except ClusterNotFoundError:
        if not (tokens := choice.saved_tokens()):
            raise
        choice.check_token(tokens)


def attached(target: Target, changes: bool = True) -> Cluster:
    """Return the handle of the target cluster. If the command `changes` it, say which it is.

    For the rest of the command, such as after a confirmation, its name means no other cluster.
    """
    from dynamo_ray.cluster.finding.ownership import require

    name = managed(target, changes=changes).name
    profile = load_profile(name)
    cluster = attached_to(name, profile)
    require(name, cluster.config.cluster_id.hex())
    if changes:
        announce_managed(name, profile)
    return cluster


def attached_to(name: str, profile: Profile | None) -> Cluster:
    from dynamo_ray.cluster.finding.choice import token_variable

    check_known(name, profile)
    address = connect_ray(profile)
    with token_variable(None):  # `managed` has checked it
        cluster = dynamo_ray.attach(name, ray_address=address)
    check_identity(cluster.config, name, profile, address)
    return cluster


def announce_managed(name: str, profile: Profile | None) -> None:
    """Say which cluster a command is about to change. Without a profile, join its Ray first."""
    from dynamo_ray.cluster.finding.running import data_dirs_in_ray

    if profile:
        announce(name, [profile.data_dir], profile.addresses)
    else:
        announce(f"{name} on Ray at {existing_ray()}", data_dirs_in_ray(name), [])


def check_known(name: str, profile: Profile | None) -> None:
    if not _ray_address(profile):
        unknown = (
            f"unknown cluster {name!r}; set RAY_ADDRESS to the address of its Ray cluster, or"
            f" create it with `dynamo-ray start {name}`"
        )
        raise CommandError(Exit.CANNOT_CONNECT, missing(name, unknown))
    if profile and is_out_of_reach(name) and (host := other_machine(name)):
        raise CommandError(Exit.REFUSED, runs_on(name, host))
    if profile:
        check_ray(profile)


def check_ray(profile: Profile) -> None:
    """Raise CommandError if a Ray was launched for the cluster, and RAY_ADDRESS names another."""
    if profile.ray and (wanted := other_ray(profile)):
        raise CommandError(
            Exit.REFUSED,
            f"your cluster {profile.name!r} runs on this machine, and not on Ray at {wanted}; unset"
            " RAY_ADDRESS to use it, or set DYNAMO_RAY_HOME to another folder to use one there",
        )


def _ray_address(profile: Profile | None) -> str | None:
    instance = profile.ray if profile and "token_path" in profile.ray else {}
    known = profile.ray_address if profile else None
    return instance.get("address") or existing_ray() or known


def connect_ray(profile: Profile | None) -> str | None:
    from dynamo_ray.cluster.finding import in_ray, running

    if profile and "token_path" in profile.ray:
        running.use(profile.ray)
    elif profile and not existing_ray():
        profile = in_ray.with_current_head(profile)
    return _ray_address(profile)


def check_identity(
    config: ClusterConfig, name: str, profile: Profile | None, ray_address: str | None
) -> None:
    """Raise CommandError if the running cluster's id is not the one that `start` saved locally."""
    if profile and profile.cluster_id not in ("", config.cluster_id.hex()):
        raise CommandError(
            Exit.REFUSED,
            f"the cluster {name!r} on Ray at {ray_address} is not the one that you started under "
            "that name (their ids differ), so nothing was changed; check that RAY_ADDRESS points "
            "to the right Ray cluster",
        )


def internals_of(name: str) -> ClusterInternals:
    from dynamo_ray.cluster.handle import internals

    profile = load_profile(name)
    check_known(name, profile)
    address = connect_ray(profile)
    found = internals(name, address)
    check_identity(found.config, name, profile, address)
    announce_managed(name, profile)
    return found
