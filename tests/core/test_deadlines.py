"""Tests the set of items with deadlines."""

import weakref

from dynamo_ray.core.deadlines import Deadlines


class Item:
    pass


def test_items_that_end_before_their_deadlines_are_freed_at_once():
    deadlines, items = Deadlines(), [Item(), Item(), Item()]
    for due, item in enumerate(items):
        deadlines.set(item, due)
    alive = weakref.WeakSet(items)
    deadlines.discard(items.pop(1))
    deadlines.discard(items.pop(0))
    assert [*alive] == items == deadlines.pop_due(2)
