"""Connects to a cluster through Ray, for commands that manage actors or need the cluster secret."""

from __future__ import annotations

from typing import TYPE_CHECKING

import dynamo_ray
from dynamo_ray.profiles.files import Profile, existing_ray, load_profile
from dynamo_ray.profiles.lookup import missing

from .connect import name_of
from .exits import CommandError, Exit
from .options import Target

if TYPE_CHECKING:
    from dynamo_ray.admin.restore import ClusterInternals
    from dynamo_ray.cluster.handle import Cluster
    from dynamo_ray.core.membership.cluster_config import ClusterConfig


def attached(target: Target) -> Cluster:
    name = name_of(target)
    return attached_to(name, load_profile(name))


def attached_to(name: str, profile: Profile | None) -> Cluster:
    check_known(name, profile)
    address = connect_ray(profile)
    cluster = dynamo_ray.attach(name, ray_address=address)
    check_identity(cluster.config, name, profile, address)
    return cluster


def check_known(name: str, profile: Profile | None) -> None:
    if not _ray_address(profile):
        unknown = f"unknown cluster {name!r}; set RAY_ADDRESS to the address of its Ray cluster"
        raise CommandError(Exit.CANNOT_CONNECT, missing(name, unknown))


def _ray_address(profile: Profile | None) -> str | None:
    instance = profile.ray if profile and "token_path" in profile.ray else {}
    known = profile.ray_address if profile else None
    return instance.get("address") or existing_ray() or known


def connect_ray(profile: Profile | None) -> str | None:
    from dynamo_ray.cluster import running
    from dynamo_ray.cluster.finding import in_ray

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
    address = connect_ray(profile)
    found = internals(name, address)
    check_identity(found.config, name, profile, address)
    return found
