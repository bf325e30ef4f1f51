"""Recovers a node's data at startup by loading the newest valid snapshot and replaying the log.

Damaged data never raises an error. "Damaged disks" in docs/internals/recovery.md has the cases.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from dynamo_ray.core.node.disk_history import ANY_PARTITION
from dynamo_ray.native import module
from dynamo_ray.storage import quarantine
from dynamo_ray.storage.codec import Columns, decode_payload, drop_rows
from dynamo_ray.storage.damage import NODE, NOTHING, PARTITIONS, Damage, Validator
from dynamo_ray.storage.disk import Disk, size_or_zero
from dynamo_ray.storage.errors import MissingFileError, StorageError
from dynamo_ray.storage.frames import (
    CLOSED,
    SEGMENT_BYTES,
    Frame,
    Gap,
    StoreId,
    first_in_content,
    first_position,
    scan,
)
from dynamo_ray.storage.loader import OnReplaced, StateLoader
from dynamo_ray.storage.log import SEGMENT_BYTES_MAX, LogEnd, Segment, list_segments, segment_path
from dynamo_ray.storage.markers import REACHED
from dynamo_ray.storage.passes import Passes
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.snapshot import (
    MANIFEST,
    SnapshotInfo,
    directory,
    file_path,
    list_snapshots,
    parse_columns,
    parse_map,
    read_manifest,
    read_verified_file,
    stream_map,
)
from dynamo_ray.storage.window import SegmentWindow

# No valid segment is this long. The limit keeps a corrupt, oversized file from exhausting memory.
READ_BYTES_MAX = 1 << 30
# Called with (records read, bytes read, total bytes).
ProgressCallback = Callable[[int, int, int], None]
# Progress is reported about once per this many bytes.
PROGRESS_BYTES = 4 << 20
REPLAY_FRAMES = 256  # one call of the C code copies the old and new states of about this many keys
STEP_BYTES = 1 << 20  # the memory is checked about once per this many bytes
WHOLE_BYTES = 2 << 20  # a longer file is read in parts
NO_STOP = 1 << 63


class Span(NamedTuple):
    """A range of bytes in a file."""

    start: int
    end: int


WHOLE_FILE = Span(0, 0)


class FramesRead(NamedTuple):
    """The result of reading a run of frames in a segment."""

    end: int  # the offset after it
    frames: int
    last_position: int  # the highest that is known to be in the log, or 0


class Replay:
    """Loads a node's snapshot and replays its log. `run` leaves the data and the damage in `found`.

        positions   1 ............. covered ............. found.position .............
                    in the snapshot; read   applied                      yet to be read
                    only for put ids

    A segment is read as a series of *pieces*: frames, and gaps of bytes that are no frame. What a
    crash or a failed write explains gets only a note. All else is damage, and has a cost: NOTHING,
    some PARTITIONS, or the whole NODE may lack writes. The replay goes on after damage.

    This is one pass, which may leave some partitions to further `passes`. replays.py runs them.
    Until `change_files`, it only adds copies to the quarantine, so that all see the same files.
    """

    def __init__(
        self,
        disk: Disk,
        passes: Passes | None,
        on_progress: ProgressCallback | None,
        *,
        owner: StoreId,
        partitions: int,
        log_end: LogEnd | None,
        is_same_boot: bool,
        on_replaced: OnReplaced | None,
        validator: Validator | None,
    ) -> None:
        self._passes = passes
        self._unchecked_bytes = 0
        self._lengths: dict[int, int] = {}  # of the segments, before the replay
        self.loader = StateLoader(partitions, on_replaced)
        self.found = Recovery(self.loader.maps, self.loader.hints)
        self.outcomes: dict[str, object] = {}
        """The result of reading each file, in the order of reading. All passes must agree on it."""
        self.left_out: set[str] = set()  # the snapshot's files of skipped partitions
        self.unreadable: set[str] = set()  # segments, of which a part may have been applied
        self._file_changes: list[Callable[[], None]] = []
        self.segments: list[Segment] = []  # the readable segments
        self.segment = 0  # the highest segment number, on disk, in the snapshot or in REACHED
        self.covered = 0  # the position up to which the snapshot holds the log's records
        self.size = 0  # the bytes of the replayed segments
        self.ends_closed = False  # the log ends with the frame of a clean shutdown
        self.ends_unclear = False  # the log ends with bytes that may be a torn write or damage
        self._disk = disk
        self._owner = owner
        self._log_end = log_end
        self._is_same_boot = is_same_boot
        self._validator = validator
        self._on_progress = on_progress
        self._total_bytes = 0
        self._native = module()
        self._quarantined: set[int] = set()
        self._lost_segment = 0  # one whose frames those of a failed write may stand in for
        self._with_header: set[int] = set()  # the segments whose header is valid
        self._with_leftovers = 0  # the last segment that has frames beyond its end
        self._last_seen = 0  # the highest position seen in the log, even if the snapshot covers it

    def run(self) -> None:
        numbers = list_segments(self._disk)
        self._lengths = {number: self._length(number) for number in numbers}
        self._total_bytes = sum(self._lengths.values())
        self._load_snapshot()
        self._read_log(numbers)
        self._check_end(self._log_end)
        if self._lost_segment and not self.found.suspect:  # no position seems to be missing
            text = f"log segment {self._lost_segment} is lost, and may have held frames"
            self._damage(segment_path(self._lost_segment), WHOLE_FILE, text, NODE)
        self.loader.flush()
        self.found.quarantined = frozenset(self._quarantined)
        self.found.ends_unclear = self.ends_unclear

    def change_files(self) -> None:
        """Move the unusable files to the quarantine, and cut off a torn end of the log."""
        for change in self._file_changes:
            with suppress(StorageError):
                change()

    def _on_step(self, size: int) -> None:
        """Note that `size` more bytes were replayed, and keep the memory within its bounds."""
        self._unchecked_bytes += size
        if self._unchecked_bytes >= STEP_BYTES:
            self._unchecked_bytes = 0
            self.loader.flush()
            if self._passes is not None:
                self._passes.make_room(self.loader)

    def _check_end(self, log_end: LogEnd | None) -> None:
        """Report damage if the log ends earlier than the node had recorded."""
        if log_end is None:
            self._damage(
                REACHED, WHOLE_FILE, "the file that records the log's end is unreadable", NODE
            )
        elif (kept := self._last_kept(log_end.segment)) < log_end.segment:
            text = f"log segments {kept + 1} to {log_end.segment} are gone from the disk"
            self._damage(segment_path(log_end.segment), WHOLE_FILE, text, NODE)
            # A new segment with a lost one's number would hide the loss from the next recovery.
            self.segment = max(self.segment, log_end.segment)
        elif self.found.position < log_end.position:
            missing = log_end.position - self.found.position
            text = f"the log lacks its last {missing} frames, which existed when it was closed"
            self._damage(segment_path(log_end.segment), WHOLE_FILE, text, NODE)

    def _last_kept(self, recorded: int) -> int:
        """Return the last segment that is on disk, or that the snapshot covers.

        One after `recorded` counts only with a header, whose position reveals any loss before it.
        """
        snapshot = self.found.generation
        on_disk = (one for one in self._lengths if one <= recorded or one in self._with_header)
        return max([snapshot.segment if snapshot else 0, *on_disk])

    def _load_snapshot(self) -> None:
        """Load the newest snapshot that has a valid manifest, if there is any."""
        numbers = list_snapshots(self._disk)
        for number in reversed(numbers):
            manifest = f"{directory(number)}/{MANIFEST}"
            self.outcomes[manifest] = False
            try:
                partitions = len(self.found.maps)
                snapshot = read_manifest(self._disk, self._owner, partitions, number)
            except MissingFileError:
                self._note(f"snapshot {number} is unfinished and was not used")
                continue
            except StorageError as error:
                text = f"snapshot {number} is damaged and was not used ({error})"
                self._damage(manifest, WHOLE_FILE, text, NOTHING)
                self._file_changes.append(partial(quarantine.move_snapshot, self._disk, number))
                continue
            self.outcomes[manifest] = True
            self.covered = snapshot.position
            self.found.position = snapshot.position
            self.segment = snapshot.segment
            self.found.generation = snapshot
            wanted = [one for one in snapshot.files if not self.loader.is_skipped(one)]
            self.left_out = {file_path(number, one) for one in snapshot.files.keys() - wanted}
            self._total_bytes += sum(snapshot.files[partition].size for partition in wanted)
            for partition in wanted:
                if not self._stream_partition(snapshot, partition):
                    self._load_partition(snapshot, partition)
                    self._on_step(snapshot.files[partition].size)
                self.outcomes[file_path(number, partition)] = partition not in self._quarantined
            return

    def _stream_partition(self, snapshot: SnapshotInfo, partition: int) -> bool:
        """Try to load a long file in parts. False means that nothing was loaded."""
        path, entry = file_path(snapshot.number, partition), snapshot.files[partition]
        if self._validator is not None or entry.size <= WHOLE_BYTES:
            return False
        if (streamed := stream_map(self._disk, path, partition, entry, self._on_step)) is None:
            return False
        self.loader.maps[partition], hints = streamed
        self.loader.hints.update(hints)
        self.found.records += entry.records
        self._report_progress(entry.size)
        return True

    def _load_partition(self, snapshot: SnapshotInfo, partition: int) -> None:
        path = file_path(snapshot.number, partition)
        entry = snapshot.files[partition]
        try:
            content = read_verified_file(self._disk, path, entry)
            if self._validator is None:
                whole = parse_map(content, partition, entry.records, path)
                if whole is not None and self.loader.load_map(partition, whole):
                    self.found.records += len(whole)
                    return
            columns = parse_columns(content, path, partition, entry)
        except StorageError as error:
            text = f"partition {partition} is quarantined: {error}"
            self._damage(path, WHOLE_FILE, text, PARTITIONS, [partition])
            self._file_changes.append(partial(quarantine.move, self._disk, path))
            return
        finally:
            self._report_progress(entry.size)
        valid = self._validated(columns, path, WHOLE_FILE)
        if valid is not columns:
            with suppress(StorageError):
                quarantine.copy(self._disk, path, self._disk.read(path))
        self.found.records += len(valid.keys)
        if not self.loader.load_columns(partition, valid):
            self.loader.apply(valid)

    def _read_log(self, numbers: list[int]) -> None:
        firsts = [self._first_position(number) for number in numbers]
        self._with_header = {number for number, first in zip(numbers, firsts, strict=True) if first}
        last = self._last_with_frames(numbers, firsts)
        found = self.found
        # An unreadable segment sets no bound, just as when it has left for the quarantine.
        bounds = deque(
            Segment(number, bound)
            for number, first in zip(numbers, firsts, strict=True)
            if (bound := first or self._first_in_content(number))
        )
        for number, first in zip(numbers, firsts, strict=True):
            while bounds and bounds[0].number <= number:
                bounds.popleft()
            following = bounds[0] if bounds else None
            before, stop = found.position, following.first if following else None
            if number <= last:
                self._read_segment(number, first, stop, number == last)
            else:
                self._skip_empty(number)
            path, intact = segment_path(number), found.intact.copy()
            self.outcomes[path] = found.frames, found.position, intact, path in self.unreadable
            # This comes after the outcome, so that a difference between passes is the next file's.
            if found.position > before and not self.ends_closed:
                self._check_successor(number, following, before)
        self.segment = max([self.segment, *numbers])

    def _check_successor(self, number: int, following: Segment | None, before: int) -> None:
        """Report a hole after the position `before` if the segment after `number` is lost.

        Only that segment's first position tells which frames of this one a failed write has left.
        Such frames fill the positions of the lost ones. `following` is the next that has a bound.
        """
        recorded = self._log_end.segment if self._log_end else max(self._lengths)
        between = range(number + 1, following.number if following else recorded + 1)
        is_whole = following is not None and _reaches(self.found.position, following.first)
        # The start after an interrupted creation keeps all frames, so leftovers rule that out.
        may_be_unused = is_whole and number != self._with_leftovers
        if not between or (may_be_unused and all(map(self._is_unused, between))):
            return
        intact = self.found.intact
        intact[ANY_PARTITION] = min(before, intact.get(ANY_PARTITION, before))
        self._lost_segment = number + 1

    def _is_unused(self, number: int) -> bool:
        """Return whether a segment is there, but too short to have a frame."""
        return self._length(number) <= SEGMENT_BYTES and self._content(number) is not None

    def _first_in_content(self, number: int) -> int | None:
        return first_in_content(self._content(number) or b"", self._owner, number)

    def _first_position(self, number: int) -> int | None:
        with suppress(StorageError):
            header = self._disk.read(segment_path(number), 0, SEGMENT_BYTES)
            return first_position(header, self._owner, number)
        return None

    def _last_with_frames(self, numbers: list[int], firsts: list[int | None]) -> int:
        """Return the number of the last segment with a valid header or frame, or 0."""
        for number, first in reversed(list(zip(numbers, firsts, strict=True))):
            if first is not None:
                return number
            pieces = scan(self._content(number) or b"", self._owner.seed, number)
            if any(isinstance(piece, Frame) for piece in pieces):
                return number
        return 0

    def _skip_empty(self, number: int) -> None:
        """Account for a segment at the log's end that has neither a valid header nor a frame."""
        path = segment_path(number)
        self.ends_closed = False
        if self._content(number) is None:
            self._unreadable_segment(number)
            return
        may_be_recorded = self._log_end is None or number <= self._log_end.segment
        if may_be_recorded and self._is_unused(number):
            # Once a new segment follows, this file would pass for an interrupted creation.
            self._file_changes.append(partial(quarantine.move, self._disk, path))
        else:
            self.segments.append(Segment(number, self.found.position + 1))
        if may_be_recorded:
            text = f"log segment {number} has no valid header and no valid frames"
            self._damage(path, WHOLE_FILE, text, NODE)
        elif self._length(number) > SEGMENT_BYTES:
            # This node records a segment in REACHED before it writes the segment's first frame.
            self._damage(path, WHOLE_FILE, f"this node did not write log segment {number}", NOTHING)
        else:
            self._note_torn(number)

    def _read_segment(
        self, number: int, first: int | None, stop: int | None, is_last: bool
    ) -> None:
        """Replay the frames of one log segment.

        The segment covers the positions in `range(first, stop)`. An unknown bound is None.
        """
        self.ends_closed = False
        window, length = None, self._lengths[number]
        # No node writes a longer segment, and `_content` refuses one that is only a hole.
        if WHOLE_BYTES < length <= min(READ_BYTES_MAX, 4 * SEGMENT_BYTES_MAX):
            window = SegmentWindow(
                self._disk, segment_path(number), length, self._owner.seed, number
            )
        content = self._content(number) if window is None else window.content
        if content is not None and window is None and first is not None:
            # The header has already set the end of the segment before, so both reads must agree.
            if first_position(content[:SEGMENT_BYTES], self._owner, number) != first:
                content = None
        if content is None:
            self._unreadable_segment(number)
            return
        segment = Segment(number, self.found.position + 1 if first is None else first)
        if first is not None:
            self._expect(first, number)
        read = self._read_frames(content, window, number, first, stop, is_last)
        if read is None:
            self._unreadable_segment(number)
            return
        self.segments.append(segment)
        self.size += len(content)
        self._last_seen = max(self._last_seen, read.last_position)
        if first is None:
            is_leftover = not read.frames and _reaches(self._last_seen, stop)
            self._damaged_header(number, is_leftover, len(content))
        if self._length(number) > len(content):
            text = f"log segment {number} is too long; only {len(content)} bytes of it were read"
            self._damage(segment_path(number), Span(len(content), self._length(number)), text, NODE)

    def _read_frames(
        self,
        content: bytes,
        window: SegmentWindow | None,
        number: int,
        first: int | None,
        stop: int | None,
        is_last: bool,
    ) -> FramesRead | None:
        """Replay all that follows a segment's header: runs in C, and other pieces in Python.

        Returns None if the `window`, to which the `content` of a long segment belongs, fails.
        """
        last_seen = 0 if first is None else first - 1
        frames = 0
        reported = 0
        at = SEGMENT_BYTES
        while at < len(content):
            if (available := content if window is None else window.move_to(at)) is None:
                return None
            began, fast = at, self._replay_fast(available, at, number, stop)
            frames += fast.frames
            last_seen = max(last_seen, fast.last_position)
            piece = None if fast.frames else next(scan(content, self._owner.seed, number, at))
            at = fast.end if piece is None else piece.end
            if isinstance(piece, Frame):
                frames += 1
                # Frames numbered `stop` or higher were left by a failed write, so skip them.
                if stop is None or piece.position < stop:
                    last_seen = max(last_seen, piece.position)
                    self._apply_frame(piece, content, number)
                else:
                    self._with_leftovers = number
            elif piece is not None:
                if at == len(content) and is_last:
                    self._invalid_tail(piece, content, number)
                else:
                    is_leftover = at == len(content) and _reaches(last_seen, stop)
                    self._skip_gap(piece, content, number, is_leftover)
            self._on_step(at - began)
            if at - reported >= PROGRESS_BYTES:
                self._report_progress(at - reported)
                reported = at
        if reported < len(content):
            self._report_progress(len(content) - reported)
        return FramesRead(at, frames, last_seen)

    def _note_torn(self, number: int) -> None:
        self._note(f"the creation of log segment {number} was interrupted; it held no records")

    def _unreadable_segment(self, number: int) -> None:
        path = segment_path(number)
        self._damage(path, WHOLE_FILE, f"log segment {number} cannot be read", NODE)
        self.unreadable.add(path)
        # It could not be synced either.
        self._file_changes.append(partial(quarantine.move, self._disk, path))

    def _skip_gap(self, gap: Gap, content: bytes, number: int, is_leftover: bool) -> None:
        text = f"{_bytes(gap)} of log segment {number} are not a valid frame"
        if is_leftover:
            self._note(f"{text}; a crash or a failed write left them, and they are ignored")
        else:
            self._damage(segment_path(number), gap, text, NOTHING)
        self._quarantine(number, content, gap)

    def _damaged_header(self, number: int, is_leftover: bool, size: int) -> None:
        text = f"the header of log segment {number} is damaged"
        if is_leftover and size <= SEGMENT_BYTES:
            self._note_torn(number)
        else:
            self._damage(segment_path(number), Span(0, min(size, SEGMENT_BYTES)), text, NOTHING)

    def _content(self, number: int) -> bytes | None:
        path = segment_path(number)
        with suppress(StorageError):
            content = self._disk.read(path, 0, READ_BYTES_MAX)
            whole = min(self._disk.size(path), READ_BYTES_MAX)
            return content if len(content) == whole else None
        return None

    def _length(self, number: int) -> int:
        return size_or_zero(self._disk, segment_path(number))

    def _apply_frame(self, frame: Frame, content: bytes, number: int) -> None:
        found = self.found
        self.ends_closed = frame.kind == CLOSED
        is_covered = frame.position <= self.covered
        if not is_covered:
            if frame.position != found.position + 1:
                self._expect(frame.position, number)
            found.position = frame.position
        if frame.kind == CLOSED:
            return
        columns = decode_payload(frame.payload, len(found.maps))
        if columns is None:
            self._damaged_frame(frame, content, number, is_covered)
            return
        path = segment_path(number)
        valid = self._validated(columns, path, frame, is_covered)
        if valid is not columns:
            self._quarantine(number, content, frame)
        if is_covered:
            self.loader.scan_covered(valid)
            return
        if valid is not columns:
            self._on_hole(columns.partitions, frame.position)
        if frame.partitions is None:
            text = f"a frame in log segment {number} has intact records but a bad partition list"
            self._damage(path, frame, text, NOTHING)
        found.frames += 1
        found.records += len(valid.keys)
        self.loader.apply(valid)

    def _damaged_frame(self, frame: Frame, content: bytes, number: int, is_covered: bool) -> None:
        path = segment_path(number)
        affected = frame.partitions
        text = f"{_bytes(frame)} of log segment {number} are damaged"
        if is_covered:
            text += "; only put ids are lost, because the snapshot contains these records"
            self._damage(path, frame, text, NOTHING)
        elif affected is not None and max(affected, default=0) < len(self.found.maps):
            self._damage(path, frame, f"{text} and were quarantined", PARTITIONS, affected)
            self._on_hole(affected, frame.position)
        else:
            self._damage(path, frame, text, NODE)
            self._on_hole([ANY_PARTITION], frame.position)
        self._quarantine(number, content, frame)

    def _replay_fast(
        self, content: bytes | memoryview, at: int, number: int, stop: int | None
    ) -> FramesRead:
        """Replay frames in C from the offset `at`, at most up to the first that needs Python."""
        if self._validator is not None or self._native is None:
            return FramesRead(at, 0, 0)
        found = self.found
        frames, records, end, position, last = self.loader.replay(
            self._native.replay,
            content,
            at,
            self._owner.seed,
            number,
            found.position,
            self.covered,
            stop or NO_STOP,
            REPLAY_FRAMES,
        )
        if frames:
            self.ends_closed = False
        found.frames += position - found.position
        found.records += records
        found.position = position
        return FramesRead(end, frames, last)

    def _validated(
        self, columns: Columns, path: str, place: Span | Frame | Gap, is_covered: bool = False
    ) -> Columns:
        """Return the valid records, and report the others. If all are valid, return `columns`."""
        invalid = list(self._validator(columns)) if self._validator is not None else []
        if not invalid:
            return columns
        for reason, count in Counter(record.reason for record in invalid).items():
            affected = sorted(
                {
                    partition
                    for record in invalid
                    if record.reason == reason
                    for partition in record.partitions
                }
            )
            cost = NOTHING if is_covered else PARTITIONS
            self._damage(path, place, f"{path} holds {count} records {reason}", cost, affected)
        return drop_rows(columns, {record.row for record in invalid})

    def _invalid_tail(self, gap: Gap, content: bytes, number: int) -> None:
        self.ends_closed = False
        # A process crash can leave only a truncated frame, so other invalid bytes are damage unless
        # the machine has rebooted. After a reboot, bytes that are neither a truncated frame nor
        # zeros could be a torn write or damage, so the end is unclear (rule proven-copies).
        if not gap.is_truncated and self._is_same_boot:
            text = f"{_bytes(gap)} at the end of log segment {number} are damaged"
            self._damage(segment_path(number), gap, text, NODE)
            self._quarantine(number, content, gap)
            return
        self.ends_unclear = not gap.is_truncated and any(content[gap.start : gap.end])
        self._note(f"{_bytes(gap)} of log segment {number} were torn by a crash and are ignored")
        self.found.torn_bytes += gap.end - gap.start
        # Ambiguous bytes are kept as evidence until the doubted partitions are saved. Leftover
        # bytes are harmless, because the next segment's header says where the log resumes.
        if not self.ends_unclear:
            self._file_changes.append(partial(self._disk.truncate, segment_path(number), gap.start))

    def _expect(self, position: int, number: int) -> None:
        """Report the frames that are missing before `position`, if any, and skip them."""
        missing = position - self.found.position - 1
        if missing > 0:
            text = f"{missing} frames are missing before frame {position} in log segment {number}"
            self._damage(segment_path(number), WHOLE_FILE, text, NODE)
            self._on_hole([ANY_PARTITION], self.found.position + 1)
            self.found.position = position - 1

    def _on_hole(self, partitions: Iterable[int], position: int) -> None:
        """Record how far the log of these partitions was intact before its first loss."""
        if position > 1:  # otherwise no earlier value can have outlived its tombstone
            for partition in partitions:
                self.found.intact.setdefault(partition, position - 1)

    def _report_progress(self, size: int) -> None:
        self.found.bytes += size
        if self._on_progress is not None:
            self._on_progress(self.found.records, self.found.bytes, self._total_bytes)

    def _note(self, text: str) -> None:
        self.found.notes.append(text)

    def _damage(
        self,
        path: str,
        place: Span | Frame | Gap,
        text: str,
        cost: str,
        partitions: Iterable[int] = (),
    ) -> None:
        self._note(text)
        self.found.damages.append(
            Damage(path, place.start, place.end, text, cost, tuple(partitions))
        )
        if cost == PARTITIONS:
            self._quarantined.update(partitions)
        self.found.suspect |= cost == NODE

    def _quarantine(self, number: int, content: bytes, piece: Frame | Gap) -> None:
        name = f"{segment_path(number)}-{piece.start:x}"
        quarantine.copy(self._disk, name, content[piece.start : piece.end])


def _reaches(position: int, stop: int | None) -> bool:
    """Return whether no frame is missing between `position` and a segment that starts at `stop`."""
    return stop is not None and position + 1 >= stop


def _bytes(piece: Frame | Gap) -> str:
    return f"{piece.end - piece.start} bytes at offset {piece.start}"
