"""Reads collections that are given as arguments, and refuses those that cannot fit in memory.

An iterator may be endless, so it is read in chunks. After each chunk, a lower bound on the memory
that the client call (such as `put_many`) needs is compared with this process's memory limit.
"""

import resource
import sys
from collections.abc import Callable, Iterable, Iterator, Sized
from itertools import chain, islice
from operator import length_hint
from typing import Any

from dynamo_ray.errors import BadRequestError
from dynamo_ray.process import memory

# The least memory for one item, apart from its text.
LISTED_BYTES = 8  # in a list. Repeated items count as much, so that no iterator is read forever
MEMBER_BYTES = 56  # in a set or dict
KEY_BYTES = 250  # for a key of a batch call, with its request and its result
SURE_BYTES = 2**20  # every process has this much, so smaller calls need not look up the limit
CHUNK_ITEMS, CHUNK_BYTES = 2**14, 2**24
SAMPLED = 64  # one in this many hashes is below _LOW_HASH
_LOW_HASH = -sys.maxsize + 2 * sys.maxsize // SAMPLED
_VIEWS = map(type, ({}.keys(), {}.values(), {}.items()))
_IN_MEMORY: tuple[type[Any], ...] = list, tuple, set, frozenset, dict, *_VIEWS


def memory_limit() -> int:
    """Return the most memory that the machine, the container and `ulimit` allow this process."""
    limits = [resource.getrlimit(one)[0] for one in (resource.RLIMIT_AS, resource.RLIMIT_DATA)]
    return min((one for one in (memory.memory(), *limits) if one > 0), default=sys.maxsize)


def bounded[T](given: Iterable[T]) -> Iterator[T]:
    """Iterate over `given`; raise BadRequestError once the items are too many to fit in memory."""
    items = iter(given)

    def parts() -> Iterator[Iterable[T]]:
        yield islice(items, SURE_BYTES // LISTED_BYTES)
        for item in items:
            yield chain([item], islice(items, memory_limit() // LISTED_BYTES))
            for _ in items:
                raise _too_much()

    return chain.from_iterable(parts())


def read_distinct(
    given: Iterable[Any], item_bytes: int, checked: Callable[[list[Any]], list[Any]] = list
) -> dict[Any, None]:
    """Return the distinct items as dict keys. Raises BadRequestError if they cannot fit in memory.

    `checked` is called to validate each chunk of items.
    """
    if isinstance(given, _IN_MEMORY):
        return dict.fromkeys(checked(list(given)))
    if isinstance(given, range):
        check_length(given, item_bytes)
    held = _Distinct()
    read_into(held, given, item_bytes, lambda chunk: held.add(checked(chunk)))
    return held.merged()


class _Distinct:
    """A set that postpones removing duplicates, so its `len` may be an estimate.

    Removing duplicates is much slower than reading items, and is wasted if the input is too large.
    """

    def __init__(self) -> None:
        self._merged: dict[Any, None] = {}
        self._unmerged: list[Any] = []
        self._sample: set[int] = set()

    def __len__(self) -> int:
        most = len(self._merged) + len(self._unmerged)
        return max(len(self._merged), min(most, SAMPLED * len(self._sample)))

    def add(self, chunk: list[Any]) -> None:
        self._sample.update(filter(_LOW_HASH.__gt__, map(hash, chunk)))
        self._unmerged += chunk
        most = len(self._merged) + len(self._unmerged)
        if most <= CHUNK_ITEMS or most > 2 * SAMPLED * len(self._sample):
            self.merged()

    def merged(self) -> dict[Any, None]:
        self._merged.update(dict.fromkeys(self._unmerged))
        self._unmerged.clear()
        return self._merged

    def clear(self) -> None:
        self._merged, self._unmerged = {}, []


def read_dict(
    given: Any, item_bytes: int, check: Callable[[Sized], object] = len
) -> dict[Any, Any]:
    """Return `dict(given)`. Raises BadRequestError if that cannot fit in memory.

    `item_bytes` estimates the memory per item. `check` is called on the dict as it grows.
    """
    held: dict[Any, Any] = {}

    def add(chunk: Any) -> None:
        held.update(chunk)
        check(held)

    if isinstance(given, _IN_MEMORY):
        add(given)
    elif hasattr(given, "keys"):
        check_length(given, item_bytes)
        pairs = ((key, given[key]) for key in given.keys())  # noqa: SIM118
        read_into(held, pairs, item_bytes, add, _text_bytes_of_keys)
    else:
        read_into(held, given, item_bytes, add, _text_bytes_of_pairs)
    return held


def read_items(mapping: Any, item_bytes: int) -> dict[Any, Any]:
    """Return `dict(mapping.items())`. Raises BadRequestError if that cannot fit in memory."""
    if isinstance(pairs := mapping.items(), _IN_MEMORY):
        return dict(pairs)
    check_length(mapping, item_bytes)
    held: dict[Any, Any] = {}
    read_into(held, pairs, item_bytes, held.update, _text_bytes_of_keys)
    return held


def text_bytes(items: Iterable[Any]) -> int:
    return sum(map(length_hint, items))


def _text_bytes_of_keys(pairs: list[Any]) -> int:
    return text_bytes(dict(pairs))  # many keys may share one value, so values do not count


def _text_bytes_of_pairs(pairs: list[Any]) -> int:
    return text_bytes(chain.from_iterable(pairs))


def read_into(
    held: list[Any] | dict[Any, Any] | _Distinct,
    given: Iterable[Any],
    item_bytes: int,
    add: Callable[[list[Any]], object],
    kept_bytes: Callable[[list[Any]], int] = text_bytes,
) -> None:
    """Read the iterable `given` in chunks. Raises BadRequestError if it cannot fit in memory.

    `add(chunk)` must store the items in the collection `held`. Memory use is estimated from
    `item_bytes`, the overhead per item, and `kept_bytes(chunk)`, the size of a chunk's data.
    """
    items, step, size, limit = iter(given), 16, 0, 0
    try:
        while chunk := list(islice(items, step)):
            before = len(held)
            add(chunk)
            size += LISTED_BYTES * len(chunk)
            if new := len(held) - before:
                size += new * (item_bytes + kept_bytes(chunk) // len(chunk))
            if size > SURE_BYTES and size > (limit := limit or memory_limit()):
                raise MemoryError
            last_bytes = max(text_bytes(chunk[-1:]), kept_bytes(chunk[-1:]))
            step = min(2 * step, CHUNK_ITEMS, 1 + CHUNK_BYTES // (1 + last_bytes))
    except MemoryError:
        held.clear()
        raise _too_much() from None


def check_length(given: object, item_bytes: int) -> None:
    """Raise BadRequestError if `given` has more items than can fit in memory."""
    if isinstance(given, Sized):
        try:
            size = len(given) * item_bytes
        except OverflowError:
            raise _too_much() from None
        if size > SURE_BYTES and size > memory_limit():
            raise _too_much()


def _too_much() -> BadRequestError:
    return BadRequestError(
        f"the items of this call do not fit in the {memory_limit() // 10**6:,} MB of memory that"
        " this process can have; pass them in batches"
    )
