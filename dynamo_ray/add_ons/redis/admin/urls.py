"""`redis_url`, which tells a Redis client where and how to connect. Needs no Ray."""

from collections.abc import Sequence

from dynamo_ray.cluster.connecting import connect_args
from dynamo_ray.cluster.connecting.by_address import status_and_token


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
