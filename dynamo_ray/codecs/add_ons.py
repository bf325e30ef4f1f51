"""Registers the values that an add-on encodes and merges itself, for gets, scans and dumps."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from dynamo_ray.crdt import payloads
from dynamo_ray.crdt.logic import header
from dynamo_ray.resolvers import Sibling


class MergingType(NamedTuple):
    """A type of value in ordinary keys whose siblings merge, without a resolver or codec."""

    magic: bytes  # begins every such value
    matches: Callable[[bytes], bool]
    contents: Callable[[bytes], object]  # decodes a value, or raises WrongTypeError
    merged: Callable[[Iterable[bytes]], bytes]
    # Merges the siblings of this type among others, if they are readable and fit in a size.
    compacted: Callable[[tuple[Sibling, ...], int | None], tuple[Sibling, ...]]
    check_plain: Callable[[Sequence[bytes]], None]  # raises unless a put may replace these values


SHARED = MergingType(
    header.MAGIC,
    header.is_shared,
    payloads.shared_contents,
    payloads.merged_payload,
    payloads.compacted,
    payloads.check_plain,
)
