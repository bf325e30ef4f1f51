"""Encodes the head of a LangGraph thread, with its entries compressed.

Every commit rewrites the head, whose checkpoints are nearly alike. Compression makes that write
several times smaller. The entries form one unfinished deflate stream, so a commit compresses only
those that it adds.
"""

import zlib
from contextlib import suppress
from typing import Any

from dynamo_ray.langgraph.errors import UnreadableDataError
from dynamo_ray.langgraph.threads.records import (
    COMPRESSED_FORMAT,
    FORMAT,
    SPLIT_FORMAT,
    UNORDERED_FORMAT,
    Entry,
    Head,
    Paged,
    contents_of,
    entry_from,
    fields_of,
    pack,
    unpack,
)

PLAIN_BYTES = 2048  # entries that take no more are not compressed
ARRAY_HEADER_BYTES = 5  # at most, in MessagePack
RAW_DEFLATE, MEMORY_LEVEL = -zlib.MAX_WBITS, 4  # a small hash table is quick to set up


class PackedEntries:
    """The entries of a head, together with their encoding."""

    def __init__(
        self, entries: tuple[Entry, ...] = (), plain: bytes = b"", compressed: bytes = b""
    ) -> None:
        self.entries, self.plain = entries, plain
        self.compressed = compressed
        """Empty if `plain` is stored as it is."""
        # At most one, which has produced `compressed`. Only one caller can pop it.
        self._compressors: list[zlib._Compress] = []

    @property
    def size(self) -> int:
        """An upper bound of `size_of(entries)`."""
        return ARRAY_HEADER_BYTES + len(self.plain)

    def updated(self, entries: tuple[Entry, ...]) -> PackedEntries:
        """Encode `entries`. If they begin with this object's, only the rest takes any work."""
        if entries == self.entries:  # an empty deflate block would lengthen the stream
            return self
        known = self if entries[: len(self.entries)] == self.entries else PackedEntries()
        added = _pack_all(entries[len(known.entries) :])
        new = PackedEntries(entries, known.plain + added)
        if len(new.plain) > PLAIN_BYTES:
            compressor = known._take_compressor()
            blocks = compressor.compress(added if known.compressed else new.plain)
            new.compressed = known.compressed + blocks + compressor.flush(zlib.Z_SYNC_FLUSH)
            new._compressors.append(compressor)
        return new

    def _take_compressor(self) -> zlib._Compress:
        """Return a compressor whose output continues the stream in `compressed`."""
        with suppress(IndexError):
            return self._compressors.pop()
        earlier = self.plain if self.compressed else b""
        return zlib.compressobj(
            zlib.Z_BEST_SPEED, wbits=RAW_DEFLATE, memLevel=MEMORY_LEVEL, zdict=earlier
        )


def encode_head(head: Head, packed: PackedEntries) -> bytes:
    """Return the stored form of `head`. `packed` must hold its entries."""
    fields: tuple[Any, ...] = head[:-3]
    count = len(head.entries)
    if packed.compressed:
        return pack((COMPRESSED_FORMAT, (*fields, count, packed.compressed, *head[-2:])))
    # msgpack cannot embed encoded data, so one-byte Nones stand in for it and are then cut off.
    fields = *fields, [None] * count
    if head.has_split_values:
        start, end = pack((SPLIT_FORMAT, (*fields, None)))[:-1], pack(head.is_unordered)
    else:
        start, end = pack((UNORDERED_FORMAT if head.is_unordered else FORMAT, fields)), b""
    return start[: len(start) - count] + packed.plain + end


def decode_head(value: bytes) -> tuple[Head, PackedEntries]:
    number, contents = contents_of(value)
    if number == COMPRESSED_FORMAT:
        *fields, root, nested, count, compressed, is_unordered, is_split = contents
        packed = _decompress(count, compressed)
    else:
        is_split = number == SPLIT_FORMAT
        if not is_split:
            contents = *contents, number == UNORDERED_FORMAT
        *fields, root, nested, rows, is_unordered = contents
        entries = tuple(map(entry_from, rows))
        packed = PackedEntries(entries, _pack_all(entries))
    rest: tuple[Any, ...] = Paged(*root), Paged(*nested), packed.entries, is_unordered, is_split
    return Head(*fields, *rest), packed


def _pack_all(entries: tuple[Entry, ...]) -> bytes:
    return b"".join(map(pack, map(fields_of, entries)))


def _decompress(count: int, compressed: bytes) -> PackedEntries:
    try:
        plain = zlib.decompressobj(RAW_DEFLATE).decompress(compressed)
        rows = unpack(b"\xdd" + count.to_bytes(4) + plain)  # MessagePack's header of an array
    except (zlib.error, ValueError) as error:
        raise UnreadableDataError(
            "the head of a LangGraph thread is damaged; restore it from a backup"
        ) from error
    return PackedEntries(tuple(map(entry_from, rows)), plain, compressed)
