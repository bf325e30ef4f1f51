"""Mixins that give the client classes the methods of add-ons, such as `shared_set`.

An add-on states what it needs from the client as a Protocol, and gets it through `_raw`.
"""

from dynamo_ray.crdt.async_types import AsyncSharedValues
from dynamo_ray.crdt.blocking_types import SharedValues
from dynamo_ray.first_seen.api import AsyncFirstSeen, FirstSeen


class AsyncClientAddOns(AsyncSharedValues):
    """Adds `shared_set` and the like to AsyncClient, and checks that no put overwrites one."""


class ClientAddOns(SharedValues):
    """Adds `shared_set`, `shared_dict` and `shared_flag` to Client."""


class AsyncExactAddOns(AsyncFirstSeen):
    """Adds `first_seen` and `forget_seen` to AsyncExactKeys."""


class ExactAddOns(FirstSeen):
    """Adds `first_seen` and `forget_seen` to ExactKeys."""
