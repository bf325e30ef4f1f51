"""Splits a long serialized list into chunks, so that checkpoints can share the unchanged ones.

Chunk sizes are powers of two, longest first. A list of n bytes has O(log n) chunks. As it grows,
each byte is stored O(log n) times. A checkpoint names all its chunks, so reading it needs no
ancestor. A chunk is reused only if all its bytes are unchanged. So if the application deletes an
item from the list, later checkpoints retain none of that item's data.

Readers only concatenate the chunks, so the limits below are not part of the stored format.

If checkpoints stored only their differences instead, reads would have to follow a chain, and
pruning would have to rewrite it.
"""

import hashlib
from collections.abc import Mapping, Sequence

from dynamo_ray.core.messages.read_replies import MAX_VALUE_BYTES
from dynamo_ray.langgraph.threads.records import BlobRef, Body, SplitValue, length_of

HEADER_BYTES = 32  # these hold the list's length, which changes with each new item
SMALLEST_PART_BYTES = 1024
# Reading a key above MAX_VALUE_BYTES takes an extra round trip, so a chunk exceeds that size only
# if it replaces many shorter ones.
LONG_PART_BYTES = 128 * 1024
MAX_PARTS = 16  # a list with so many is split anew at its next change
DIGEST_BYTES = 16
# These two bound the size of a checkpoint's entry, which must fit in the thread's head.
MAX_LISTS = 16
TAIL_BYTES = 8 * 1024  # for all lists together


def split_lists(
    channels: Mapping[str, Body],
    lists: Sequence[str],
    parent: Mapping[str, Body],
    writes_page: bool,
) -> dict[str, Body]:
    """Split a checkpoint's lists into chunks, reusing unchanged chunks of the `parent` checkpoint.

    `channels` holds the serialized value of each LangGraph state field; an updated copy is
    returned. `lists` names the fields that may be split. A field is split only if `parent` has it
    too, and at most MAX_LISTS fields are.

    A list's last few items stay inline, which saves the request to store a new chunk. Fewer stay
    inline if `writes_page` is True, which means that the commit sends such a request anyway.
    """
    names = [name for name, body in channels.items() if isinstance(body, SplitValue)]
    names += [name for name in lists if name in parent]
    del names[MAX_LISTS:]
    bodies = dict(channels)
    for name in names:
        # Keeping a few appended items in the checkpoint itself saves a request for a new chunk.
        # A commit that writes a page of history saves nothing: the chunk shares the page's request.
        room = max(0 if writes_page else TAIL_BYTES // len(names), SMALLEST_PART_BYTES)
        body = bodies[name]
        if isinstance(body, bytes):
            bodies[name] = _split(body, parent[name], room)
        elif isinstance(body, SplitValue) and len(body.tail) > room:
            # The list is unchanged, and every later checkpoint would repeat its tail.
            parts, digests = (*body.parts, body.tail), (*body.digests, _digest(body.tail))
            bodies[name] = SplitValue(body.header, parts, digests, b"")
    return bodies


def _split(value: bytes, old: Body, room: int) -> Body:
    """Split a serialized list into chunks, reusing the chunks of its previous version, `old`.

    Up to `room` appended bytes are stored in the checkpoint itself instead of in a new chunk.
    """
    header, rest = value[:HEADER_BYTES], memoryview(value)[HEADER_BYTES:]
    parts, digests = _shared_parts(rest, old)
    if not parts and len(value) <= length_of(old):  # replaced rather than extended
        return value
    end = sum(map(length_of, parts))
    if len(rest) - end > room or len(parts) >= MAX_PARTS:
        end = count = 0
        while (left := len(rest) - end) >= SMALLEST_PART_BYTES:
            size = _part_size(left)
            if count == len(parts) or length_of(parts[count]) != size:
                part = bytes(rest[end : end + size])
                parts[count:], digests[count:] = [part], [_digest(part)]
            end, count = end + size, count + 1
        del parts[count:], digests[count:]
    return SplitValue(header, tuple(parts), tuple(digests), bytes(rest[end:]))


def _part_size(left: int) -> int:
    """Return the size of the next chunk of a list that has `left` more bytes."""
    size = 1 << (left.bit_length() - 1)
    return size if size >= LONG_PART_BYTES else min(size, MAX_VALUE_BYTES)


def _shared_parts(rest: memoryview, old: Body) -> tuple[list[bytes | BlobRef], list[bytes]]:
    """Return the leading chunks of a serialized list that are unchanged, and their digests.

    `old` is the list's previous version. `rest` is its new version, without the header.
    """
    if not isinstance(old, SplitValue):
        return [], []
    count = 0
    for size, digest in zip(map(length_of, old.parts), old.digests, strict=True):
        if _digest(rest[:size]) != digest:
            break
        rest, count = rest[size:], count + 1
    return list(old.parts[:count]), list(old.digests[:count])


def _digest(part: bytes | memoryview) -> bytes:
    return hashlib.sha256(part).digest()[:DIGEST_BYTES]
