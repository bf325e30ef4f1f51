"""Shared values for the tests of the tools that read them."""

import msgpack

from dynamo_ray import Client
from dynamo_ray.add_ons.crdt.logic.header import MAGIC

UNREADABLE = {
    "newer": MAGIC + b"\x02\x01from a later release",
    "truncated": MAGIC + b"\x01\x01\x91\x95",
    # Only the item is invalid, so this one can be merged.
    "item": MAGIC + b"\x01\x01" + msgpack.packb([[b"w", False, [0, 1], [0], [{"a": 1}]]]),
}


def uncompacted_set(client: Client, key: str) -> None:
    """Write a set of bread, milk and tea that has several siblings, and once had eggs."""
    cart = client.shared_set(key)
    cart.update(["milk", "eggs"])
    cart.discard("eggs")
    cart.add("bread")
    cart.add("tea")
    assert len(client.get(key).values) == 3
