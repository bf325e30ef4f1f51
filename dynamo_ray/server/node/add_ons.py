"""The functions of add-ons that a storage node calls."""

from dynamo_ray.add_ons.crdt.erasing import without_removed_items

__all__ = ["without_removed_items"]
