"""Queries of a cluster that need only its addresses and token, and no Ray."""

from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any

from dynamo_ray.admin.exact import scan_exact
from dynamo_ray.admin.scan import scan as scan_keys
from dynamo_ray.admin.status import Status
from dynamo_ray.admin.status import status as query_status
from dynamo_ray.client.blocking.client import Client
from dynamo_ray.cluster.connecting import (
    ConnectArguments,
    admin_session,
    client_of,
    credentials_of,
    iterate,
    open_with_token,
    run_in_thread,
)
from dynamo_ray.wire.keys import read_only_token

REPR_S = 2.0


def status(addresses: Sequence[str], token: str) -> Status:
    """Return the status of the cluster at these addresses, without using Ray."""
    return status_and_token(arguments_for(addresses, token), members_only=True)[0]


def status_and_token(arguments: ConnectArguments, members_only: bool = False) -> tuple[Status, str]:
    """Return a cluster's status, and the token that it accepted."""

    async def query() -> tuple[Status, str]:
        client, token = await open_with_token(arguments, members_only)
        try:
            credentials = client.session.restricted(credentials_of(token))
            return await query_status(client.session, credentials), token
        finally:
            await client.close(0)

    return run_in_thread(query())


async def tokens(arguments: ConnectArguments) -> tuple[str, str]:
    """Return the token that a cluster accepted, and the read-only token that belongs to it."""
    client, token = await open_with_token(arguments, members_only=True)
    await client.close(0)
    return token.strip(), read_only_token(token.strip())


async def count_nodes(arguments: ConnectArguments) -> int:
    quick = replace(arguments, defaults=(("timeout_s", REPR_S),))
    async with admin_session(quick) as (session, _):
        return len(session.placement().ring.members)


def scan(addresses: Sequence[str], token: str, *, exact: bool = False) -> Iterator[list[bytes]]:
    """Yield all keys of the cluster at these addresses in pages, without using Ray.

    Every key that W nodes acknowledged before the scan began is included. If W or more nodes do not
    answer, keys could be missing, so UnavailableError is raised. With `exact`, yields the exact
    (linearizable) keys instead; a majority of each partition's owners must then answer.
    """
    return scan_pages(arguments_for(addresses, token), exact)


def scan_pages(arguments: ConnectArguments, exact: bool) -> Iterator[list[bytes]]:
    async def pages() -> AsyncGenerator[list[bytes]]:
        async with admin_session(arguments, members_only=False) as (session, credentials):
            scan_all = scan_exact if exact else scan_keys
            async with aclosing(scan_all(session, credentials)) as found:
                async for page in found:
                    yield page

    return iterate(pages())


def client_at(addresses: Sequence[str], token: str, **defaults: Any) -> Client:
    """Return a client of the cluster at these addresses, without using Ray."""
    return client_of(arguments_for(addresses, token, **defaults))


def arguments_for(addresses: Sequence[str], token: str, **defaults: Any) -> ConnectArguments:
    return ConnectArguments(
        address=",".join(addresses), token=token, defaults=tuple(sorted(defaults.items()))
    )
