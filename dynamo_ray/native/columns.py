"""Runs the functions on whole columns (core/versions/columns.py) in C, or else in Python."""

from collections.abc import Sequence

from dynamo_ray.core.membership import ring
from dynamo_ray.core.versions import columns
from dynamo_ray.core.versions.version import is_canonical
from dynamo_ray.native import module


def are_canonical(states: Sequence[bytes]) -> bool:
    compiled = module()
    return bool(compiled and compiled.are_canonical(states)) or all(map(is_canonical, states))


def partitions_of(keys: Sequence[bytes], partitions: int) -> list[int]:
    compiled = module()
    return (compiled.partitions_of if compiled else ring.partitions_of)(list(keys), partitions)


def shapes_of(states: Sequence[bytes], now_ms: int = 0, magic: bytes = b"") -> bytes:
    compiled = module()
    return (compiled.shapes_of if compiled else columns.shapes_of)(list(states), now_ms, magic)


def values_of(states: Sequence[bytes]) -> tuple[list[bytes], list[int]]:
    compiled = module()
    return (compiled.values_of if compiled else columns.values_of)(list(states))


def highest_writers(states: Sequence[bytes]) -> list[bytes]:
    compiled = module()
    found = compiled.highest_writers(list(states)) if compiled else None
    return columns.highest_writers(states) if found is None else sorted(found)


def overwriting_all(
    keys: list[bytes], replaced: list[bytes], saved: list[bytes], writer: bytes, now_ms: int
) -> list[bytes]:
    compiled, arguments = module(), (keys, replaced, saved, writer, now_ms)
    states = compiled.overwriting_all(*arguments) if compiled else None
    return columns.overwriting_all(*arguments) if states is None else states
