"""Reduces the calls of shared values to what their clients saw, for sim/black_box/items.py.

An item is a member of a set, also of one in a dict's field, or a flag that is set. The other values
of a dict hide each other, so only the model in crdt/sim/history.py judges them.
"""

from collections.abc import Hashable
from typing import Any

from dynamo_ray.add_ons.crdt.sim.history import Fact, SharedCall
from dynamo_ray.sim.black_box.calls import Change, Get
from dynamo_ray.sim.checkers.history import OK
from dynamo_ray.sim.checkers.observed import ending


def observed(call: SharedCall) -> Change | Get:
    basics = call.client, call.key, call.invoked, *ending(call.ended, call.outcome)
    options: dict[str, Any] = {"r": call.r, "w": call.w, "strict": call.strict}
    options["is_final"] = call.is_final and call.outcome == OK  # `shared_answers` allows retries
    options["error"] = call.error
    if call.is_read:
        degraded = call.read is not None and call.read.degraded
        return Get(*basics, **options, values=_items_read(call), degraded=degraded)

    def removes(item: Hashable) -> bool:
        return call.removes is not None and isinstance(item, Fact) and call.removes(item)

    adds = frozenset(fact for fact in call.adds if isinstance(fact.content, int))
    reads = any(one.removes is not None or one.found_no_room for one in call.batch)
    return Change(*basics, **options, adds=adds, removes=removes, reads=reads)


def _items_read(call: SharedCall) -> frozenset[Fact]:
    if not call.result:
        return frozenset()
    if call.kind == "flag":
        return frozenset({Fact("", True)})
    fields = call.result if call.kind == "dict" else {"": call.result}
    sets = {name: held for name, held in fields.items() if not isinstance(held, int)}
    return frozenset(Fact(name, item) for name, held in sets.items() for item in held)
