"""Measure everything that a server or client holds, without knowing its classes.

A census walks all objects that can be reached from a root, and names each container and float by
the class and attribute that hold it. Two censuses of a process in the same condition should agree,
so their difference shows leaks and drifting estimates, also in code that is added later.
"""

import asyncio
from array import array
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from types import FunctionType, MethodType

SEQUENCES = list, tuple, set, frozenset, deque
BYTES_AN_ITEM = 64


@dataclass
class Census:
    sizes: Counter[str] = field(default_factory=Counter)
    """Numbers of items by "Class.attribute", summed over instances and nested containers."""
    floats: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))


def census_of(root: object) -> Census:
    census, seen, pending = Census(), {}, deque([("root", root)])
    while pending:
        name, thing = pending.popleft()
        if isinstance(thing, float):
            census.floats[name].append(thing)
        elif isinstance(thing, int):
            census.sizes[name] += thing.bit_length() // 64  # only for numbers that grow without end
        elif isinstance(thing, bytes | bytearray | str | array):
            census.sizes[name] += len(thing) // BYTES_AN_ITEM
        elif id(thing) not in seen:
            seen[id(thing)] = thing
            if hasattr(thing, "items") and hasattr(thing, "__len__"):  # also tables in C
                census.sizes[name] += len(thing)
                pending += [(name, part) for pair in thing.items() for part in pair]
            elif isinstance(thing, SEQUENCES):
                census.sizes[name] += len(thing)
                pending += [(name, item) for item in thing]
            else:
                pending += _references(name, thing)
    return census


def _references(name, thing):
    if isinstance(thing, MethodType):
        return [(name, thing.__self__)]
    if isinstance(thing, partial):
        return [(name, thing.func), (name, thing.args)]
    if isinstance(thing, FunctionType):
        return [(name, cell.cell_contents) for cell in thing.__closure__ or ()]
    if isinstance(thing, asyncio.Future):
        return [(name, thing._callbacks)]
    kind = type(thing)
    is_product = kind.__module__.startswith("dynamo_ray.") and ".virtual." not in kind.__module__
    if not is_product or isinstance(thing, Enum):
        return []
    slots = [slot for base in kind.__mro__ for slot in getattr(base, "__slots__", ())]
    attributes = [*getattr(thing, "__dict__", ()), *slots]
    return [(f"{kind.__name__}.{one}", getattr(thing, one, None)) for one in attributes]
