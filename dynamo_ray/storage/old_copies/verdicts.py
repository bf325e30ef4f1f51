"""Carries out the verdict on an old disk, before its node starts (core/node/disk_check.py).

The verdict stays in the file BOOKMARKS until the data is safe, and may be carried out again.
"""

from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import compress, count
from typing import Any, cast

from dynamo_ray.core.node.disk_check import Bookmarks, Verdict
from dynamo_ray.core.node.disk_history import OPEN_END, Extent
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage import quarantine
from dynamo_ray.storage.codec import Columns, decode_payload
from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.frames import CLOSED, Frame, StoreId, first_in_content, scan
from dynamo_ray.storage.loader import StateLoader
from dynamo_ray.storage.log import list_segments, segment_path
from dynamo_ray.storage.markers import FOLDER, SEGMENT_NAME, mark_voted
from dynamo_ray.storage.old_copies.backed_up import load_backed_up, save_backed_up
from dynamo_ray.storage.old_copies.bookmarks import extent_of, load_bookmarks, save_bookmarks
from dynamo_ray.storage.ownership import OpenOptions
from dynamo_ray.storage.passes import Room
from dynamo_ray.storage.recovered import Recovery
from dynamo_ray.storage.repair import first_position_in, take_snapshot
from dynamo_ray.storage.store import Store


def apply_verdict(
    disk: Disk,
    open_exact: Callable[[], Disk],
    options: OpenOptions,
    random8: bytes,
    room: Room | None = None,
) -> Verdict | None:
    """Carry out and return the verdict that the node's last run has saved, if there is one."""
    state = load_bookmarks(disk)
    if state is None or (verdict := state.verdict) is None:
        return None
    with closing(disk):
        store = Store.open(cast(Disk, _KeepingDisk(disk)), options)
        store.doubt(range(options.partitions) if verdict.is_old else verdict.set_aside)
        if verdict.is_old:
            _doubt_votes(disk, open_exact)
        left_open = frozenset[int]()
        if verdict.set_aside:
            incarnation, backups = load_backed_up(disk)
            is_complete = incarnation == store.identity.incarnation
            found = store.recover(room=room)
            if left_open := _left_open(state, verdict, found):
                # The next start checks these again. The snapshot will hide their holes.
                state = replace(state, history=state.history.reopened(left_open))
                save_bookmarks(disk, state)
            store.new_incarnation(options.now_ms, random8)
            _set_aside(store, disk, verdict, found)
            if is_complete:  # or the new incarnation would look like one of an earlier release
                save_backed_up(disk, store.identity.incarnation, backups)
        save_bookmarks(disk, replace(state, verdict=None))
        if verdict.set_aside:
            # A repetition or another verdict needs the log's latest records.
            if not left_open:
                store.release_log()
            store.close()
    return verdict


def _doubt_votes(disk: Disk, open_exact: Callable[[], Disk]) -> None:
    # The registers stay, as after damage: `repair accept-loss` needs them if most disks are old.
    mark_voted(disk)
    if disk.exists(FOLDER):
        with closing(open_exact()) as exact:
            if (known := identities.load(exact)) is not None:
                identities.save(exact, replace(known, doubted=frozenset(range(known.partitions))))


def _left_open(state: Bookmarks, verdict: Verdict, found: Recovery) -> frozenset[int]:
    # An interrupted attempt or `data repair` may have saved holes that are hidden by now.
    extent = state.history.runs.get(state.history.last_run, Extent()).limited_to(extent_of(found))
    return verdict.leaves_open(extent, frozenset(compress(count(), found.maps)))


def _set_aside(store: Store, disk: Disk, verdict: Verdict, found: Recovery) -> None:
    recent = StateLoader(len(found.maps), None)
    for columns in () if verdict.is_old else _records_after(store, disk, verdict.keep_after):
        recent.apply(columns)
    for partition in verdict.set_aside:
        found.maps[partition] = recent.maps[partition]
    take_snapshot(store, found)


def _records_after(store: Store, disk: Disk, position: int) -> Iterator[Columns]:
    """Yield the records of the log's intact frames after `position`."""
    numbers, owner = list_segments(disk), store.owner
    for at, number in enumerate(numbers, 1):
        # Frames at or beyond the next segment's first position were left by a failed write.
        firsts = (first_position_in(disk, owner, later) for later in numbers[at:])
        stop = next(filter(None, firsts), OPEN_END)
        if stop != OPEN_END and _may_have_earlier_leftovers(disk, owner, number, position, stop):
            continue
        for one in scan(disk.read(segment_path(number)), owner.seed, number):
            if isinstance(one, Frame) and position < one.position < stop:
                if one.kind != CLOSED:
                    if columns := decode_payload(one.payload, store.identity.partitions):
                        yield columns


def _may_have_earlier_leftovers(
    disk: Disk, owner: StoreId, number: int, position: int, stop: int
) -> bool:
    """Return whether a segment's frames after `position` may be from a write that failed before it.

    That is so if it ends with a failed write, and the segment that told where that began is lost.
    """
    following = segment_path(number + 1)
    if disk.exists(following) and first_in_content(disk.read(following), owner, number + 1):
        return False
    if (first_position_in(disk, owner, number) or OPEN_END) > position:
        return False
    pieces = scan(disk.read(segment_path(number)), owner.seed, number)
    return any(
        one.position >= stop if isinstance(one, Frame) else one.is_truncated for one in pieces
    )


class _KeepingDisk:
    """A disk that moves log segments and snapshot files to quarantine instead of deleting them."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    def __getattr__(self, name: str) -> Any:
        return getattr(self._disk, name)

    def remove(self, path: str) -> None:
        if "/" in path or SEGMENT_NAME.fullmatch(path):
            quarantine.move(self._disk, path)
        self._disk.remove(path)
