"""Hooks with which `get`, `scan` and `dump` recognise and merge shared sets, dicts and flags."""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from dynamo_ray.add_ons.crdt import payloads
from dynamo_ray.add_ons.crdt.logic import header
from dynamo_ray.resolvers import Sibling


class MergingType(NamedTuple):
    """Functions that recognise, decode and merge values of a self-merging type, such as a CRDT."""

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
