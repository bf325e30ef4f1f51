"""`redis_url`, which tells a Redis client where and how to connect. Needs no Ray."""

from __future__ import annotations

from collections.abc import Sequence

from dynamo_ray.admin.status import Status, status
from dynamo_ray.cluster.connecting import (
    ConnectArguments,
    connect_args,
    credentials_of,
    open_with_token,
    run_in_thread,
)


def redis_url(
    name: str | None = None, *, address: str | Sequence[str] | None = None, token: str | None = None
) -> str:
    """Return a URL for Redis clients, as in `redis.Redis.from_url(dynamo_ray.redis_url())`.

    The cluster is found as by `connect`. The URL contains the client token, so keep it secret. If
    several machines listen, one is chosen at random, which spreads programs over them.

    Raises BadRequestError if the Redis port is off, UnavailableError if no coordinator listens on
    it, and the errors of `connect`.
    """
    arguments = connect_args(name, address, token, None, "server", "wire", {})
    known, password = status_and_token(arguments)
    return known.redis.url_with(password)


def status_and_token(arguments: ConnectArguments) -> tuple[Status, str]:
    """Connect to a cluster with `arguments`, and return its status and its client token."""

    async def query() -> tuple[Status, str]:
        client, token = await open_with_token(arguments)
        try:
            return await status(client.session, credentials_of(token)), token
        finally:
            await client.close(0)

    found: tuple[Status, str] = run_in_thread(query())
    return found
