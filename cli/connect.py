"""Connects to the cluster selected by `--cluster`, `--address` and `--token`."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

from dynamo_ray.profiles.files import list_profiles, load_profile

from .exits import CommandError, Exit
from .options import Target

if TYPE_CHECKING:
    from dynamo_ray.admin.status import Status
    from dynamo_ray.client.async_client import AsyncClient
    from dynamo_ray.cluster.connecting import ConnectArguments

TOKEN_VARIABLE = "DYNAMO_RAY_TOKEN"


class ClusterAccess(NamedTuple):
    client: AsyncClient
    credentials: Any

    async def status(self) -> Status:
        from dynamo_ray.admin.status import status

        return await status(self.client.session, self.credentials)


def connect_args(target: Target) -> ConnectArguments:
    from dynamo_ray.cluster.connecting import ConnectArguments, parse_addresses

    token = target.token or os.environ.get(TOKEN_VARIABLE)
    if target.address:
        addresses = parse_addresses(target.address)
        return ConnectArguments(
            address=",".join(addresses), token=token or _token_for(target, addresses)
        )
    name = name_of(target)
    profile = load_profile(name)
    if profile is None:
        return ConnectArguments(name, token=token)  # looked up in the Ray cluster at RAY_ADDRESS
    return ConnectArguments(name, ",".join(profile.addresses), token or profile.token)


def name_of(target: Target) -> str:
    from dynamo_ray.cluster.running import only_cluster

    return target.cluster or only_cluster()


@asynccontextmanager
async def connected(target: Target, members_only: bool = False) -> AsyncIterator[ClusterAccess]:
    """Yield a connection to the target cluster, and close it on exit."""
    from dynamo_ray.cluster.connecting import credentials_of, open_with_token

    client, token = await open_with_token(connect_args(target), members_only)
    try:
        yield ClusterAccess(client, client.session.restricted(credentials_of(token)))
    finally:
        await client.close(0.2)


def _token_for(target: Target, addresses: list[str]) -> str:
    for name in [target.cluster] if target.cluster else list_profiles():
        profile = load_profile(name)
        if profile and (target.cluster or {*addresses} & {*profile.addresses}):
            return profile.token
    raise CommandError(
        Exit.CANNOT_CONNECT,
        f"connecting to {target.address} needs the cluster's token: set {TOKEN_VARIABLE} to the "
        "client token, which is in ~/.dynamo_ray/clusters/NAME.json on the machine that started "
        "the cluster",
    )
