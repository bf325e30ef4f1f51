"""A node's replica, and the mints and merges that tests give it."""

from typing import Any

from dynamo_ray.core.messages.messages import Merge, Mint, Minted
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions.mint import CONCURRENT
from tests.core.histories import incarnation, node_id, read_of

A, B, C = node_id("a"), node_id("b"), node_id("c")
NOW = 1_000
OWNED, FOREIGN = 0, 1  # partitions of the replica under test
SETTINGS = Settings(partitions=2)


def replica(
    node: bytes = A, settings: Settings = SETTINGS, owned: tuple[int, ...] = (OWNED,)
) -> Replica:
    minted_keys = Replica(node, settings, [{}, {}], frozenset(owned))
    minted_keys.on_incarnation(incarnation(1))
    return minted_keys


def mint(
    key: bytes,
    value: bytes | None,
    context: bytes = CONCURRENT,
    put_id: bytes = b"1",
    hint_for: bytes = b"",
    partition: int = OWNED,
    ttl_ms: int = 0,
) -> Mint:
    put_ids = [put_id.ljust(16, b".")]
    return Mint([key], [partition], [value], [context], put_ids, [ttl_ms], hint_for)


def merge_of(
    key: bytes, held: bytes, hint_for: bytes = b"", partition: int = OWNED, durable: bool = False
) -> Merge:
    return Merge([key], [partition], [held], hint_for, durable)


def minted(effects: list[Any]) -> Minted:
    """Return the Minted answer among the effects, with any omitted contexts filled in."""
    message = effects[-1].message
    assert isinstance(message, Minted), message
    return Minted(list(message.states), list(message.clocks), list(message.codes))


def put(node, key, value, context=None, *args, **options):
    """Mint and persist a put, which by default replaces all. Return the key's new state."""
    states = node.maps[options.get("partition", OWNED)]
    context = read_of(states.get(key)) if context is None else context
    effects = node.on_mint("put", mint(key, value, context, *args, **options), NOW)
    node.on_persisted(node.queue.last)
    assert minted(effects).states[0] is not None
    return states[key]
