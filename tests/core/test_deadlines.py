"""Tests the set of items with deadlines."""

import weakref

from dynamo_ray.core.deadlines import Deadlines


class Item:
    pass


def test_discarded_items_are_freed_once_no_earlier_item_is_left():
    deadlines, items = Deadlines(), [Item(), Item(), Item()]
    for due, item in enumerate(items):
        deadlines.set(item, due)
    alive = weakref.WeakSet(items)
    deadlines.discard(items.pop(1))
    deadlines.discard(items.pop(0))
    assert [*alive] == items == deadlines.pop_due(2)
