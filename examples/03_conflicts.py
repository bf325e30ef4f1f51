"""Resolve a conflict: two clients change one cart concurrently, and a resolver merges the results.

    python examples/03_conflicts.py

A last-write-wins store would silently lose one of the two changes.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Sequence

import dynamo_ray
from dynamo_ray import Sibling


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
        phone.put("cart", b'{"book": 1}')

        # Both clients have read the same cart, and each writes its own change.
        on_phone, on_laptop = phone.get("cart"), laptop.get("cart")
        phone.put("cart", b'{"book": 1, "lamp": 1}', context=on_phone.context)
        laptop.put("cart", b'{"book": 2, "chair": 1}', context=on_laptop.context)

        found = phone.get("cart")
        print("both survive:", *found.values)
        try:
            print(found.value)
        except dynamo_ray.ConflictError as error:
            print("conflict    :", error)

        # `update` reads the key, resolves the conflict, applies the change and writes it back.
        phone.update("cart", add_a_pen, resolver=most_of_each)
        print("merged      :", laptop.get("cart").value)

        # A client can also resolve conflicts in every read.
        with cluster.connect(resolver=dynamo_ray.last_write_wins) as casual:
            print("last write  :", casual.get("cart").value)


def add_a_pen(cart: bytes | None) -> bytes:
    return json.dumps({**json.loads(cart or b"{}"), "pen": 1}, sort_keys=True).encode()


if __name__ == "__main__":
    main()
