"""A node's append-only log, stored in segment files named `log-<16 hex digits>.dynr`.

Each frame has a sequence number, its *position*, which runs on from one segment to the next.

After a failed write, the segment is truncated to its previous length. If that fails too, the log
continues with an empty segment and then a new one. A restarted node also starts a new segment. Each
segment is synced before the next one is created, so a crash can lose frames only at the log's end.

Calls must not overlap, except that `sync` may run in another thread during `append`.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import NamedTuple

from dynamo_ray.core.versions.deltas import has_delta
from dynamo_ray.native import module
from dynamo_ray.storage.checksummed import replace_file
from dynamo_ray.storage.codec import Columns, Records, encode_columns, slice_rows
from dynamo_ray.storage.disk import Disk, FileHandle, RealDisk
from dynamo_ray.storage.errors import (
    AppendFailedError,
    MissingFileError,
    ReadFailedError,
    RecordTooLargeError,
    WriteFailedError,
)
from dynamo_ray.storage.frames import (
    BATCH,
    CLOSED,
    DELTAS,
    SEGMENT_BYTES,
    StoreId,
    frame,
    segment_header,
)
from dynamo_ray.storage.markers import SEGMENT_NAME

SEGMENT_BYTES_MAX = 64 << 20
# Frames are kept small, because damage to any part of a payload loses all of its records.
PAYLOAD_BYTES_MAX = 16 << 20
# The largest frame that is encoded in C, enough for a value at the default limit. Python is just as
# fast for larger ones. Must not exceed PAYLOAD_BYTES_MAX.
PACKED_BYTES_MAX = (1 << 20) + (16 << 10)


class Segment(NamedTuple):
    """A file of the log. It ends before the `first` of the next one."""

    number: int
    first: int  # the position of its first frame


class LogEnd(NamedTuple):
    """The end of the log. Saved in a separate file, so that recovery can detect a truncated log.

    `segment` is the number of the newest segment. `position` is that of the last
    frame if the log was closed cleanly, and 0 otherwise.
    """

    segment: int
    position: int = 0


class BorrowedLog(NamedTuple):
    """The state that C code needs to append frames to the log (native/node/inline.c).

    The C code must stop at a segment size of `max_size` bytes, or after `max_changes` key changes.
    """

    fd: int
    file: FileHandle | Callable[[bytes], bool]  # a function that appends, if `fd` is -1
    seed: int
    segment: int
    size: int
    position: int
    max_size: int
    max_changes: int
    max_frame_bytes: int
    lease_end_s: float  # no append may begin or count after this time (rule one-holder)


def segment_path(number: int) -> str:
    return f"log-{number:016x}.dynr"


def list_segments(disk: Disk) -> list[int]:
    found = map(SEGMENT_NAME.fullmatch, disk.names(""))
    return sorted(int(match[1], 16) for match in found if match)


def payloads(columns: Columns) -> Iterator[tuple[Sequence[int], bytes]]:
    """Encode records, and yield the partitions and the payload of each frame that they need."""
    rows = len(columns.partitions)
    try:
        payload = encode_columns(columns)
    except RecordTooLargeError:
        if rows == 1:
            raise
        payload = None
    if payload is not None and (rows == 1 or len(payload) <= PAYLOAD_BYTES_MAX):
        yield sorted(set(columns.partitions)), payload
        return
    half = rows // 2
    yield from payloads(slice_rows(columns, 0, half))
    yield from payloads(slice_rows(columns, half, rows))


class Log:
    """Appends frames to a node's log, and manages its segment files.

        `starts_segment` ──append, begin_segment──► open ──lend──► C code appends
               ▲                                    │  ▲                 │
               └────────────────────────────────────┘  └────take_back────┘
            the segment is full, is rotated, or cannot be truncated

    `position` is that of the last appended frame, and `synced` never exceeds it. A failed append
    leaves `position` unchanged. While the log is lent, `position` and the sizes lag behind.
    `segments` lists the files, oldest first: `_start` adds to it, and `cut` removes from its front.
    """

    def __init__(
        self,
        disk: Disk,
        owner: StoreId,
        position: int,
        number: int,
        *,
        segments: list[Segment],
        on_segment: Callable[[int], None],
        segment_bytes: int = SEGMENT_BYTES_MAX,
        size: int = 0,
    ) -> None:
        self._disk = disk
        self._native = module()
        self._owner = owner
        self._seed = owner.seed
        self._on_segment = on_segment  # called with a new segment's number, before its first frame
        self._segment_bytes = segment_bytes
        self.position = position
        self.segments = segments

        # The segment that was started last. Until the first `_start`, only its number is set.
        self.number = number
        self._path = ""
        self._size = 0
        self._first = 0
        self.starts_segment = True  # the next append needs a new segment
        self._has_leftovers = False  # a failed write could not be cut off

        # The sizes of the segments before it, and of all that were found at startup.
        self._ended_sizes = {number: _size(disk, number) for number, _ in segments}
        self._old_segment_bytes = sum(self._ended_sizes.values())
        self._written_before = size  # excludes the headers of segments that `_start` creates

        # Path and position share a tuple so that `sync` can read both atomically in another thread.
        # Recovered frames count as unsynced, because the previous process may have crashed.
        self._tail = (segment_path(segments[-1].number) if segments else "", position)
        self._synced = -1 if segments else position

    @property
    def written(self) -> int:
        """The total bytes logged: the log's size at startup, plus all bytes appended since."""
        return self._written_before + self._size

    @property
    def synced(self) -> int:
        """The position of the last frame that `sync` has made durable."""
        return max(0, self._synced)

    @property
    def held(self) -> int:
        """The bytes that the log's segments now take on disk."""
        return self._old_segment_bytes + self._size

    @property
    def newest(self) -> tuple[str, int] | None:
        """The path of the newest segment, and the size that it has at least. Thread-safe."""
        if not (last := self.segments[-1:]):
            return None
        number = last[0].number
        size = self._size  # `_start` changes the number before the size
        size = size if number == self.number else 0
        return segment_path(number), self._ended_sizes.get(number, size)

    def ended_after(self, position: int) -> dict[str, int]:
        """Return {path: size} of the segments before the newest with frames after `position`."""
        return {
            segment_path(segment.number): self._ended_sizes.get(segment.number, 0)
            for segment, following in pairwise(self.segments.copy())
            if following.first > position + 1
        }

    def append(self, records: Records) -> int:
        """Append all of the records or none, and return the position of the last frame.

        The records are not synced. Raises AppendFailedError if the write fails.
        """
        if self.starts_segment:
            self.begin_segment()
        packed = self._encode_native(records)
        if packed is not None:
            return self._put(packed, 1)
        # The fast path's columns are not lists, and lack methods that the encoder needs.
        columns = Columns(
            list(records.partitions), list(records.keys), list(records.states), list(records.hints)
        )
        kind = DELTAS if has_delta(columns.states) else BATCH
        if len(columns.partitions) == 1:
            return self._write(iter([(columns.partitions, encode_columns(columns))]), kind)
        return self._write(payloads(columns), kind)

    def lend(self, max_bytes: int, max_changes: int) -> BorrowedLog | None:
        """Lend the log to the C fast path until `take_back`. Return the state needed to append.

        Returns None if the next append must start a new segment, or renew the lease.
        """
        lease_end_s = self._disk.lease_end_s if isinstance(self._disk, RealDisk) else math.inf
        if self.starts_segment or not lease_end_s:
            return None
        handle = self._disk.appending(self._path) if type(self._disk) is RealDisk else None
        return BorrowedLog(
            -1 if handle is None else handle.fd,
            handle or self._try_append,
            self._seed,
            self.number,
            self._size,
            self.position,
            min(self._size + max_bytes, self._segment_bytes),
            max_changes,
            PACKED_BYTES_MAX,
            lease_end_s,
        )

    def take_back(self, size: int, position: int, is_torn: bool) -> None:
        """Record the segment size and last frame number after C code has appended to the log.

        If `is_torn`, the last append failed midway, and its partial frame is truncated.
        """
        self._on_appended(size - self._size, position - self.position)
        if is_torn:
            self._cut_back()

    def _try_append(self, content: bytes) -> bool:
        try:
            self._disk.append(self._path, content)
        except WriteFailedError:
            return False
        return True

    def mark_closed(self) -> None:
        """Append a closing frame, which tells recovery that no frames are missing at the end."""
        self._write(iter([([], b"")]), CLOSED)

    def sync(self) -> int:
        """Fsync the log, and return the position of the last frame that is now durable."""
        path, position = self._tail
        if position > self._synced:
            self._disk.sync(path)
            self._synced = max(self._synced, position)
        return position

    def rewrite_tail(self) -> None:
        """Rewrite the newest log segment, to make it durable after an fsync of it has failed.

        Repeating the fsync is not enough, because the OS may report success without writing data.
        """
        path, _ = self._tail
        with suppress(MissingFileError, ReadFailedError):  # recovery could not read it either
            content = self._disk.read(path) if path else b""
            if content:
                replace_file(self._disk, path, content)

    def rotate(self) -> int:
        """Sync the log and end its current segment. Return the last frame's position."""
        self.sync()
        if self.position >= self._first:
            self._end_segment()
        return self.position

    def can_cut(self, through: int) -> bool:
        """Return whether the oldest log segment ends at or before position `through`."""
        last = self.segments[1].first - 1 if len(self.segments) > 1 else self.position
        return last <= through and self.held > SEGMENT_BYTES

    def begin_segment(self) -> None:
        """If the next append would have to create a new segment file, create that file now."""
        if self._has_leftovers:
            # Only a later header excludes the leftover frames. If it were lost together with the
            # frames that have their positions, they would hide that loss. So it gets its own file.
            self._start()
            self._end_segment()
            self._has_leftovers = False
        if self.starts_segment:
            self._start()

    def cut(self, through: int) -> int:
        """Delete the log segments that end at or before the position `through`.

        The newest segment is always kept. Returns the number of segments deleted.
        """
        removed = 0
        # Delete the oldest segment first, so that a crash leaves no gap in the log.
        while len(self.segments) > 1 and self.segments[1].first <= through + 1:
            oldest = self.segments[0].number
            size = _size(self._disk, oldest)
            self._disk.remove(segment_path(oldest))
            self._old_segment_bytes -= size
            del self.segments[0]
            self._ended_sizes.pop(oldest, None)
            removed += 1
        return removed

    def _write(self, groups: Iterator[tuple[Sequence[int], bytes]], kind: int) -> int:
        """Append a frame for each of the `payloads` in `groups`, all in one write."""
        self.begin_segment()
        position = self.position
        offset = self._size
        frames = []
        for partitions, payload in groups:
            position += 1
            encoded = frame(self._seed, self.number, offset, position, partitions, payload, kind)
            frames.append(encoded)
            offset += len(encoded)
        return self._put(b"".join(frames), len(frames))

    def _encode_native(self, records: Records) -> bytes | None:
        """Return the records as one frame, or None if Python must encode them."""
        if self._native is None:
            return None
        return self._native.record_frame(
            records.partitions,
            records.keys,
            records.states,
            records.hints,
            self._seed,
            self.number,
            self._size,
            self.position + 1,
            PACKED_BYTES_MAX,
        )

    def _put(self, content: bytes, frames: int) -> int:
        try:
            self._disk.append(self._path, content)
        except WriteFailedError as error:
            raise AppendFailedError(self._cut_back(), str(error)) from error
        return self._on_appended(len(content), frames)

    def _on_appended(self, size: int, frames: int) -> int:
        self._size += size
        if self._size >= self._segment_bytes:
            self.starts_segment = True
        position = self.position + frames
        self.position = position
        self._tail = (self._path, position)
        return position

    def _cut_back(self) -> bool:
        """Truncate the log to its length before a failed write, and return whether that worked."""
        try:
            self._disk.truncate(self._path, self._size)
        except WriteFailedError:
            self._end_segment()
            self._has_leftovers = True
            return False
        return True

    def _end_segment(self) -> None:
        self._path = ""
        self.starts_segment = True

    def _start(self) -> None:
        """Start a new segment, and make the file and its name durable before any append."""
        self.sync()
        number = self.number + 1
        first = self.position + 1
        path = segment_path(number)
        try:
            self._disk.write(path, [segment_header(self._owner, number, first)])
            self._disk.sync(path)
            self._disk.sync_dir("")
            self._on_segment(number)
        except WriteFailedError as error:
            self._end_segment()
            raise AppendFailedError(True, str(error)) from error
        self._written_before += self._size - SEGMENT_BYTES
        self._old_segment_bytes += self._size
        if self._size:
            self._ended_sizes[self.number] = self._size
        self.number = number  # before the size, for `newest` in another thread
        self._path = path
        self._size = SEGMENT_BYTES  # the header
        self._first = first
        self.starts_segment = False
        self.segments.append(Segment(number, first))


def _size(disk: Disk, number: int) -> int:
    with suppress(MissingFileError, ReadFailedError):
        return disk.size(segment_path(number))
    return 0
