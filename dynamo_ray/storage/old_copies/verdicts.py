"""Carries out the verdict on an old disk, before its node starts (core/node/disk_check.py).

The verdict stays in the file BOOKMARKS until all is done, and each step may be repeated.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from typing import Any, cast

from dynamo_ray.core.node.disk_check import Verdict
from dynamo_ray.storage import identity as identities
from dynamo_ray.storage import quarantine
from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.log import NAME as SEGMENT
from dynamo_ray.storage.markers import FOLDER, mark_voted
from dynamo_ray.storage.old_copies.backed_up import load_backed_up, save_backed_up
from dynamo_ray.storage.old_copies.bookmarks import load_bookmarks, save_bookmarks
from dynamo_ray.storage.ownership import LOCK, OpenOptions
from dynamo_ray.storage.repair import take_snapshot
from dynamo_ray.storage.store import Store


def apply_verdict(
    disk: Disk, open_exact: Callable[[], Disk], options: OpenOptions, random8: bytes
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
        if verdict.set_aside:
            incarnation, backups = load_backed_up(disk)
            is_complete = incarnation == store.identity.incarnation
            _set_aside(store, verdict.set_aside, options.now_ms, random8)
            disk.lock(LOCK)
            if is_complete:  # or the new incarnation would look like one of an earlier release
                save_backed_up(disk, store.identity.incarnation, backups)
        save_bookmarks(disk, replace(state, verdict=None))
    return verdict


def _doubt_votes(disk: Disk, open_exact: Callable[[], Disk]) -> None:
    # The registers stay, as after damage: `repair accept-loss` needs them if most disks are old.
    mark_voted(disk)
    if disk.exists(FOLDER):
        with closing(open_exact()) as exact:
            if (known := identities.load(exact)) is not None:
                identities.save(exact, replace(known, doubted=frozenset(range(known.partitions))))


def _set_aside(store: Store, partitions: frozenset[int], now_ms: int, random8: bytes) -> None:
    found = store.recover()
    for partition in partitions:
        found.maps[partition] = {}
    store.new_incarnation(now_ms, random8)
    take_snapshot(store, found)
    store.release_log()
    store.close()


class _KeepingDisk:
    """A disk that moves log segments and snapshot files to quarantine instead of deleting them."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk

    def __getattr__(self, name: str) -> Any:
        return getattr(self._disk, name)

    def remove(self, path: str) -> None:
        if "/" in path or SEGMENT.fullmatch(path):
            quarantine.move(self._disk, path)
        self._disk.remove(path)
