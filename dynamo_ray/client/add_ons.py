"""Registers the methods that add-ons give to clients. Each class here is a base of one client.

An add-on states what it needs from the client as a Protocol, and gets it through `_raw`.
"""

from dynamo_ray.crdt.async_types import AsyncSharedValues
from dynamo_ray.crdt.blocking_types import SharedValues
from dynamo_ray.first_seen.api import AsyncFirstSeen, FirstSeen


class AsyncClientAddOns(AsyncSharedValues):
    """The base of AsyncClient, which calls `_check_plain` before it writes a key in `_opened`."""


class ClientAddOns(SharedValues):
    """The base of Client."""


class AsyncExactAddOns(AsyncFirstSeen):
    """The base of AsyncExactKeys."""


class ExactAddOns(FirstSeen):
    """The base of ExactKeys."""
