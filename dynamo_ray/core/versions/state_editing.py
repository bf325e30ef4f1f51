"""Editing of an encoded state without decoding its versions, for keys with many siblings.

A merge or put usually changes only one or two siblings. So the state is split into its clock and
one byte string (a *piece*) per version, and the pieces are compared and joined as bytes. Each piece
starts with its dot, so sorting the pieces gives the order in which a state stores its versions.
"""

from bisect import bisect
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from dynamo_ray.core.versions.clock import Clock, Dot
from dynamo_ray.core.versions.duplicate_puts import has_marks
from dynamo_ray.core.versions.version import (
    BEYOND,
    DOT,
    FORMAT,
    HEAD,
    LENGTH,
    PUT_ID,
    WRITER,
    clock_of,
    decode,
    encode_clock,
    version_offsets,
    versions_of,
)

WRITER_BYTES = 4  # a piece begins with the index of its writer
# The header of a state that has one writer, one dot beyond the vector and one version.
SIBLING_HEAD = HEAD.pack(FORMAT, 1, 1, 1)
_unpack_index = LENGTH.unpack_from

# A version that was removed from a state: its put id, and its dot as 38 bytes.
RemovedVersion = tuple[bytes, bytes]


class Pieces(NamedTuple):
    clock: Clock
    versions: list[bytes]


def writer_table(clock: Clock) -> list[bytes]:
    """Return the sorted writer ids of `clock`. Encoded dots store an index into this list."""
    return sorted({*clock.vector, *(dot.writer for dot in clock.beyond)})


def split_state(state: bytes) -> Pieces:
    return Pieces(decode(clock_of(state)).clock, versions_of(state))


def by_dot(pieces: Pieces, table: list[bytes]) -> dict[bytes, bytes]:
    """Return the encoded versions of one key (`pieces`), keyed by their encoded ids (dots).

    A dot stores its writer as an index into a list of writer ids. The dots are renumbered to use
    the list `table`, so that the versions of two states can be compared as bytes.
    """
    own, versions = writer_table(pieces.clock), pieces.versions
    if own != table:
        numbers = _writer_indexes(table)
        index = [numbers[writer] for writer in own]
        versions = [index[_unpack_index(one)[0]] + one[WRITER_BYTES:] for one in versions]
    return {one[DOT]: one for one in versions}


def not_covered(dots: Iterable[bytes], table: list[bytes], seen: Clock) -> list[bytes]:
    """Return those of the encoded `dots` that the clock `seen` does not cover.

    An encoded dot names its writer by an index into `table`, a list of writer ids.
    """
    last = [seen.vector.get(writer, 0).to_bytes(8, "big") for writer in table]
    numbers = _writer_indexes(table) if seen.beyond else {}
    beyond = {
        numbers[dot.writer] + dot.counter.to_bytes(8, "big")
        for dot in seen.beyond
        if dot.writer in numbers
    }
    return [
        one
        for one in dots
        if one[WRITER_BYTES:] > last[_unpack_index(one)[0]] and one not in beyond
    ]


def assemble(clock: Clock, versions: dict[bytes, bytes]) -> bytes:
    seen = encode_clock(clock)
    form, n_writers, n_beyond, _ = HEAD.unpack_from(seen)
    head = HEAD.pack(form, n_writers, n_beyond, len(versions))
    return b"".join([head, seen[HEAD.size :], *[versions[dot] for dot in sorted(versions)]])


def with_sibling(state: bytes, delta: bytes) -> bytes | None:
    """Merge `delta`, which holds one new version, into a key's encoded `state` as a sibling.

    This is a shortcut for the most common merge. Return None if a full merge is needed.
    """
    # The version must be new, replace nothing, and come from a writer in the state's clock.
    if not delta.startswith(SIBLING_HEAD):
        return None
    if has_marks(state):  # a mark may refer to this put, and only a full merge handles that
        return None
    writer, last = WRITER.unpack_from(delta, HEAD.size)
    _, counter = BEYOND.unpack_from(delta, HEAD.size + WRITER.size)
    dot, seen = Dot(writer, counter), decode(clock_of(state)).clock
    numbers = _writer_indexes(writer_table(seen))
    if last or writer not in numbers or seen.covers(dot):
        return None
    (start, end), offsets = version_offsets(delta), version_offsets(state)
    piece = numbers[writer] + delta[start + WRITER_BYTES : end]
    at = offsets[
        bisect(offsets, piece[DOT], hi=len(offsets) - 1, key=lambda at: state[at : at + 12])
    ]
    whole, clock = memoryview(state), encode_clock(seen.with_dot(dot))
    form, n_writers, n_beyond, _ = HEAD.unpack_from(clock)
    head = HEAD.pack(form, n_writers, n_beyond, len(offsets))
    return b"".join([head, clock[HEAD.size :], whole[offsets[0] : at], piece, whole[at:]])


def removed_versions(versions: Mapping[bytes, bytes], table: list[bytes]) -> list[RemovedVersion]:
    return [
        (versions[dot][PUT_ID], table[_unpack_index(dot)[0]] + dot[WRITER_BYTES:])
        for dot in sorted(versions)
    ]


def _writer_indexes(table: list[bytes]) -> dict[bytes, bytes]:
    return {writer: n.to_bytes(WRITER_BYTES, "big") for n, writer in enumerate(table)}
