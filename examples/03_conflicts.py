"""Merge concurrent changes of a wish list with a shared set, and of a cart with a resolver.

    python examples/03_conflicts.py

A last-write-wins store would silently lose one of the two changes.
"""

import json
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import dynamo_ray
from dynamo_ray import Client, Sibling


def most_of_each(siblings: Sequence[Sibling]) -> bytes:
    """Merge conflicting carts by keeping the highest quantity of each item."""
    merged: dict[str, int] = {}
    for sibling in siblings:
        for item, count in json.loads(sibling.value).items():
            merged[item] = max(count, merged.get(item, 0))
    return json.dumps(merged, sort_keys=True).encode()


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        dynamo_ray.start("conflicts", nodes=3, data_dir=folder) as cluster,
        cluster.connect() as phone,
        cluster.connect() as laptop,
    ):
        with_a_shared_set(phone, laptop)
        with_a_resolver(phone, laptop)


def with_a_shared_set(phone: Client, laptop: Client) -> None:
    """Change a shared set from two threads at once. It needs no contexts and no resolver."""
    on_phone, on_laptop = phone.shared_set("wishes:1"), laptop.shared_set("wishes:1")
    on_phone.update(["milk", "eggs"])
    with ThreadPoolExecutor() as threads:
        changes = [threads.submit(on_phone.add, "bread"), threads.submit(on_laptop.discard, "eggs")]
    for change in changes:
        change.result()
    print("shared set  :", sorted(on_phone))


def with_a_resolver(phone: Client, laptop: Client) -> None:
    """Merge carts with quantities, for which the application has its own rule."""
    phone.put("cart:2", b'{"book": 1}')

    # Both clients have read the same cart, and each writes its own change.
    on_phone, on_laptop = phone.get("cart:2"), laptop.get("cart:2")
    phone.put("cart:2", b'{"book": 1, "lamp": 1}', context=on_phone.context)
    laptop.put("cart:2", b'{"book": 2, "chair": 1}', context=on_laptop.context)

    found = phone.get("cart:2")
    print("both survive:", *found.values)
    try:
        print(found.value)
    except dynamo_ray.ConflictError as error:
        print("conflict    :", error)

    # `update` reads the key, resolves the conflict, applies the change and writes it back.
    phone.update("cart:2", add_a_pen, resolver=most_of_each)
    print("merged      :", laptop.get("cart:2").resolved(most_of_each))

    # A client can also resolve conflicts in every read.
    casual = laptop.with_options(resolver=dynamo_ray.last_write_wins)
    print("last write  :", casual.get("cart:2").value)


def add_a_pen(cart: bytes | None) -> bytes:
    return json.dumps({**json.loads(cart or b"{}"), "pen": 1}, sort_keys=True).encode()


if __name__ == "__main__":
    main()
