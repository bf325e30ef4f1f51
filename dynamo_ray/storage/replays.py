"""Runs the replays of one recovery, so that its result depends neither on passes nor on repetition.

A healthy log needs one replay for each pass (passes.py). If a file fails midway, or two passes
find it different, it counts as unreadable and the recovery starts again without it. So nothing is
kept from a file that the next recovery would lack (rule repeatable-recovery).
"""

from collections.abc import Callable
from typing import Any, cast

from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.dry_run import DryRunDisk
from dynamo_ray.storage.errors import ReadFailedError
from dynamo_ray.storage.passes import Passes, Room
from dynamo_ray.storage.recovery import ProgressCallback, Replay

NewReplay = Callable[[Disk, Passes | None, ProgressCallback | None], Replay]


def replay_all(
    disk: Disk, new_replay: NewReplay, room: Room | None, on_progress: ProgressCallback | None
) -> Replay:
    """Return a finished replay that has the data of all passes, and has moved the damage aside."""
    unreadable: set[str] = set()
    view = cast(Disk, _RefusingDisk(disk, unreadable))
    while True:
        passes = None if room is None else Passes(room)
        first = new_replay(view, passes, on_progress)
        first.run()
        failed = first.unreadable - unreadable
        if not failed and passes is not None:
            failed = _run_later_passes(first, view, new_replay, passes, on_progress)
        if not failed:
            first.change_files()
            return first
        unreadable |= failed
        for table in first.found.maps:
            table.clear()  # the room may still refer to it


def _run_later_passes(
    first: Replay,
    disk: Disk,
    new_replay: NewReplay,
    passes: Passes,
    report: ProgressCallback | None,
) -> set[str]:
    """Add the partitions that `first` has put off. Stop at a file that differs, and return it."""
    found, loader = first.found, first.loader

    def on_progress(records: int, size: int, in_all: int) -> None:
        if report is not None:
            report(found.records, found.bytes + size, found.bytes + in_all)

    while waiting := passes.end_pass(loader):
        # A dry run answers for an empty file without reading it, and so would miss the refusal.
        view = cast(Disk, _RefusingDisk(DryRunDisk(disk), first.unreadable))
        later = new_replay(view, passes, on_progress)
        loader = later.loader
        loader.skip({*range(len(found.maps))} - {*waiting})
        later.run()
        if path := _first_difference(first, later):
            return {path}
        found.bytes += later.found.bytes
        for partition in waiting:
            found.maps[partition] = later.found.maps[partition]
    return set()


def _first_difference(first: Replay, later: Replay) -> str:
    """Return the first file that the later pass needs and finds different, or ""."""
    for path, outcome in first.outcomes.items():
        if path not in later.left_out and later.outcomes.get(path) != outcome:
            return path
    return ""


class _RefusingDisk:
    """A disk on which the `unreadable` files stay so, even if another read would succeed."""

    def __init__(self, disk: Disk, unreadable: set[str]) -> None:
        self._disk, self._unreadable = disk, unreadable

    def __getattr__(self, name: str) -> Any:
        return getattr(self._disk, name)

    def read(self, path: str, start: int = 0, size: int | None = None) -> bytes:
        if path in self._unreadable:
            raise ReadFailedError(path, "an earlier read failed, or two reads differed")
        return self._disk.read(path, start, size)
