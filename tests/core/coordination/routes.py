"""A small ring, and keys and puts that take different routes on it."""

from typing import Any

from dynamo_ray.core.coordination.requests import RoutingContext
from dynamo_ray.core.membership.ring import Member, claim, partition_of
from dynamo_ray.core.messages.messages import ClientPut
from dynamo_ray.core.messages.options import RequestOptions
from dynamo_ray.core.settings import Limits, Settings
from dynamo_ray.core.versions.context import ContextKeys
from tests.core.histories import node_id

SETTINGS = Settings(partitions=16, limits=Limits(key_bytes=8, value_bytes=10))
MEMBERS = [Member(node_id(letter), letter) for letter in "abcdef"]
KEYS = ContextKeys(b"c" * 16, [b"secret"])
ROUTING = RoutingContext(claim(MEMBERS, 16), SETTINGS, KEYS)


def put_of(w: int = 0, strict: bool = False, **columns: Any) -> ClientPut:
    """Return a put of `keys`, with defaults for the columns that are not passed."""
    count = len(columns["keys"])
    defaults: dict[str, Any] = {
        "values": [b"v"] * count,
        "contexts": [b""] * count,
        "put_ids": [bytes([i]) * 16 for i in range(count)],
        "ttls_ms": [0] * count,
    }
    return ClientPut(**{**defaults, **columns}, options=RequestOptions(w, strict))


def keys_of_different_routes(count: int) -> list[bytes]:
    found: dict[int, bytes] = {}
    number = 0
    while len(found) < count:
        key = b"%d" % number
        found.setdefault(ROUTING.ring.route_key(partition_of(key, 16)), key)
        number += 1
    return list(found.values())
