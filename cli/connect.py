"""Connects to the cluster selected by `--cluster`, `--address` and `--token`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from dynamo_ray.cluster.finding.redirection import check_may_manage
from dynamo_ray.errors import ClusterBusyError
from dynamo_ray.profiles.files import data_dirs_of, load_profile
from dynamo_ray.profiles.ray_addresses import other_ray

from . import render
from .exits import UsageError
from .options import Target, TimedTarget

if TYPE_CHECKING:
    from dynamo_ray.admin.status import Status
    from dynamo_ray.client.async_client import AsyncClient
    from dynamo_ray.cluster.connecting import ConnectArguments
    from dynamo_ray.cluster.finding.choice import Choice

# What connecting may take beyond --timeout: for an address, and for a name that Ray may look up.
SLACK_S, LOOKUP_S = 2.0, 15.0


class ClusterAccess(NamedTuple):
    client: AsyncClient
    credentials: Any

    async def status(self) -> Status:
        from dynamo_ray.admin.status import status

        return await status(self.client.session, self.credentials)

    def announce(self) -> None:
        """Say that a command is about to change this cluster."""
        session = self.client.session
        addresses = [f"{one.host}:{one.port}" for one in session.view.nodes().values()]
        announce(session.config.name, data_dirs_of(session.cluster_id)[:1], addresses)


def chosen(target: Target, name: str | None = None, **more: Any) -> Choice:
    """Return the choice of `target` and a command's NAME argument. `more` goes to `choose`."""
    from dynamo_ray.cluster.finding.choice import choose

    if name and target.cluster not in (None, "", name):
        raise UsageError(f"the command names two clusters, {name} and {target.cluster}; omit one")
    name = name or target.cluster or None
    return choose(name, target.address or None, target.token or None, **more)


def chosen_by_name(target: Target, name: str | None, **more: Any) -> Choice:
    """Return the choice for a command on a stopped cluster, which has no address."""
    check_may_manage()
    if target.address:
        raise UsageError(
            "this command takes no --address; give the cluster's name, and --ray-address if it"
            " belongs to another Ray cluster"
        )
    return chosen(target, name, **more)


def connect_args(target: Target) -> ConnectArguments:
    from dynamo_ray.cluster.connecting import ConnectArguments

    choice = chosen(target)
    name, token = choice.name, choice.token
    if choice.addresses:
        address = ",".join(choice.addresses)
        return ConnectArguments(None, address, choice.token_for_addresses(), expected_name=name)
    profile = load_profile(name)
    if profile is None or other_ray(profile):
        return ConnectArguments(name, token=token)  # looked up in the Ray cluster at RAY_ADDRESS
    origin = None if token else (name, profile.cluster_id)
    return ConnectArguments(
        name, ",".join(profile.addresses), token or profile.token, origin=origin
    )


def check_not_empty(target: Target) -> None:
    """Raise UsageError for an empty --cluster, which would select the default cluster."""
    if target.cluster == "" and not target.address:
        raise UsageError("--cluster must not be empty here; is a shell variable unset?")


def announce(name: str, folders: Sequence[object], addresses: Sequence[str]) -> None:
    """Say which cluster a command is about to change, because a name need not be unique."""
    at = f" at {addresses[0]}" if addresses else ""
    data = f", with its data in {', '.join(map(str, folders))}" if any(folders) else ""
    render.log(f"this concerns cluster {name}{at}{data}")


@asynccontextmanager
async def connected(target: Target, members_only: bool = False) -> AsyncIterator[ClusterAccess]:
    """Yield a connection to the target cluster, and close it on exit."""
    from dynamo_ray.cluster.connecting import credentials_of, open_with_token

    arguments = connect_args(target)
    if isinstance(target, TimedTarget):
        client, token = await _open_within(target.timeout_s, arguments, members_only)
    else:
        client, token = await open_with_token(arguments, members_only)
    try:
        yield ClusterAccess(client, client.session.restricted(credentials_of(token)))
    finally:
        await client.close(0.2)


async def _open_within(
    timeout_s: float, arguments: ConnectArguments, members_only: bool
) -> tuple[AsyncClient, str]:
    """Connect within a command's --timeout, and return (client, token)."""
    from dynamo_ray.client.async_client import AsyncClient
    from dynamo_ray.client.lazy_connections import MIN_CONNECT_S
    from dynamo_ray.cluster.connecting import connect_first

    limit_s = max(MIN_CONNECT_S, timeout_s)
    # The library takes the limit for each step and address, and extends it for a busy cluster.
    whole_s = limit_s + (LOOKUP_S if arguments.name else SLACK_S)
    timed = replace(arguments, defaults=(("timeout_s", limit_s),))
    try:
        async with asyncio.timeout(whole_s):
            session, location = await connect_first(timed, members_only, ends_if_hung=True)
    except TimeoutError:
        which = repr(arguments.name) if arguments.name else f"at {arguments.address}"
        raise ClusterBusyError(
            f"connecting to the cluster {which} took over {whole_s:g} s; check it with"
            " `dynamo-ray status`, or use a longer --timeout"
        ) from None
    return AsyncClient(session), location.token
