"""The binary format of a log segment file, which is a header followed by frames.

    header  magic (8 bytes), u16 format, u16 cluster id length, node id (8 bytes), cluster id
            (zero-padded to 32 bytes), u64 segment number, u64 position of the first frame, u32 CRC
    frame   magic (4 bytes), u16 kind, u64 segment number, u64 offset, u64 position, u32 payload
            length, u32 payload CRC, u32 partition count, u32 partition list CRC, u32 CRC of these
            fields, then the partition list (u32 each) and the payload

All numbers are big-endian. A position is a frame's sequence number in the whole log.

The partition list names the partitions of the records in the payload. It has its own CRC, so
recovery knows which partitions are affected when a payload is corrupt. Frame CRCs are seeded with
the cluster id and node id, so a frame that another node wrote fails the check.
"""

import struct
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple
from zlib import crc32

from dynamo_ray.core.frame_layouts import LOG_HEADER, LOG_KINDS, LOG_MAGIC

LOG_FORMAT = 1
SEGMENT_MAGIC = b"DYNRLOG\n"
SEGMENT = struct.Struct(">8sHH8s32sQQ")
SEGMENT_BYTES = SEGMENT.size + 4

FRAME_MAGIC, FRAME = LOG_MAGIC, LOG_HEADER
FRAME_BYTES = FRAME.size + 4
HEAD = struct.Struct(FRAME.format + "I")
CRC = PARTITION = struct.Struct(">I")
BATCH, CLOSED, DELTAS = KINDS = LOG_KINDS


class StoreId(NamedTuple):
    cluster_id: bytes
    node_id: bytes

    @property
    def seed(self) -> int:
        return crc32(self.cluster_id + b"/" + self.node_id)


class Frame(NamedTuple):
    """One log entry with a valid header. Its `payload` or `partitions` list is None if corrupt."""

    start: int
    end: int
    kind: int
    position: int
    partitions: tuple[int, ...] | None
    payload: bytes | None


class Gap(NamedTuple):
    """A byte range of a log segment that is not a valid frame."""

    start: int
    end: int
    is_truncated: bool


def segment_header(owner: StoreId, number: int, first: int) -> bytes:
    cluster, node = owner
    body = SEGMENT.pack(SEGMENT_MAGIC, LOG_FORMAT, len(cluster), node, cluster, number, first)
    return body + CRC.pack(crc32(body))


def first_position(header: bytes, owner: StoreId, number: int) -> int | None:
    """Return the sequence number of a log segment's first frame, read from the segment's header.

    Returns None if the header is corrupt, or belongs to a different segment or node.
    """
    fields = _parse_header(header)
    if fields is None:
        return None
    _, log_format, length, node, cluster, stored, first = fields
    is_ours = (log_format, cluster[:length], node, stored) == (LOG_FORMAT, *owner, number)
    return int(first) if is_ours else None


def first_in_content(content: bytes, owner: StoreId, number: int) -> int | None:
    """Return a segment's first position from its first frame or its header, or None."""
    piece = next(scan(content, owner.seed, number), None)
    if isinstance(piece, Frame):
        return piece.position
    return first_position(content[:SEGMENT_BYTES], owner, number)


def newer_format(header: bytes) -> int:
    """Return the format version in a log file's header if it is too new to read, otherwise 0."""
    fields = _parse_header(header)
    return int(fields[1]) if fields is not None and fields[1] > LOG_FORMAT else 0


def _parse_header(header: bytes) -> tuple[Any, ...] | None:
    body, crc = header[: SEGMENT.size], header[SEGMENT.size : SEGMENT_BYTES]
    if len(crc) < CRC.size or not body.startswith(SEGMENT_MAGIC) or CRC.pack(crc32(body)) != crc:
        return None
    return SEGMENT.unpack(body)


def frame(
    seed: int,
    segment: int,
    offset: int,
    position: int,
    partitions: Sequence[int],
    payload: bytes,
    kind: int = BATCH,
) -> bytes:
    single = len(partitions) == 1
    listed = (
        PARTITION.pack(*partitions) if single else struct.pack(f">{len(partitions)}I", *partitions)
    )
    head = FRAME.pack(
        FRAME_MAGIC,
        kind,
        segment,
        offset,
        position,
        len(payload),
        crc32(payload, seed),
        len(partitions),
        crc32(listed, seed),
    )
    return b"".join((head, CRC.pack(crc32(head, seed)), listed, payload))


def scan(content: bytes, seed: int, segment: int, at: int = SEGMENT_BYTES) -> Iterator[Frame | Gap]:
    while at < len(content):
        piece = _frame_at(content, at, seed, segment) or _gap_at(content, at, seed, segment)
        yield piece
        at = piece.end


def frame_end(content: bytes, at: int, seed: int, segment: int) -> int | None:
    """Return the offset after the frame at `at`, or None if no valid header is there."""
    if (head := _head_at(content, at, seed, segment)) is None:
        return None
    _, _, size, _, count, _ = head
    return at + FRAME_BYTES + 4 * count + size


def _frame_at(content: bytes, at: int, seed: int, segment: int) -> Frame | None:
    head = _head_at(content, at, seed, segment)
    if head is None:
        return None
    kind, position, size, payload_crc, count, list_crc = head
    start = at + FRAME_BYTES + 4 * count
    end = start + size
    if end > len(content):
        return None
    listed = content[at + FRAME_BYTES : start]
    partitions: tuple[int, ...] | None = None
    if crc32(listed, seed) == list_crc:
        single = count == 1
        partitions = PARTITION.unpack(listed) if single else struct.unpack(f">{count}I", listed)
    payload = content[start:end]
    is_intact = crc32(payload, seed) == payload_crc
    return Frame(at, end, kind, position, partitions, payload if is_intact else None)


def _head_at(
    content: bytes, at: int, seed: int, segment: int
) -> tuple[int, int, int, int, int, int] | None:
    if at + FRAME_BYTES > len(content):
        return None
    magic, kind, stored, offset, position, size, payload_crc, count, list_crc, crc = (
        HEAD.unpack_from(content, at)
    )
    if magic != FRAME_MAGIC or crc != crc32(content[at : at + FRAME.size], seed):
        return None
    if stored != segment or offset != at or kind not in KINDS:
        return None
    return kind, position, size, payload_crc, count, list_crc


def _gap_at(content: bytes, at: int, seed: int, segment: int) -> Gap:
    following = content.find(FRAME_MAGIC, at + 1)
    while following >= 0:
        if _frame_at(content, following, seed, segment) is not None:
            return Gap(at, following, False)
        following = content.find(FRAME_MAGIC, following + 1)
    return Gap(at, len(content), _is_truncated(content, at, seed, segment))


def _is_truncated(content: bytes, at: int, seed: int, segment: int) -> bool:
    if len(content) - at < FRAME_BYTES:
        return content[at : at + 4] == FRAME_MAGIC[: len(content) - at]
    return _head_at(content, at, seed, segment) is not None
