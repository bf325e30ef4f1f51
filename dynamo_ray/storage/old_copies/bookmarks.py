"""Reads and writes the file BOOKMARKS, by which nodes recognise an old disk.

core/node/disk_check.py explains its content. Earlier releases ignore the file.
"""

import struct
from contextlib import suppress
from dataclasses import replace

from dynamo_ray.core.node.disk_check import Bookmarks, Verdict, latest_of
from dynamo_ray.core.node.disk_history import ANY_PARTITION, DiskHistory, Extent, decode_bookmark
from dynamo_ray.storage.checksummed import read_checksummed, write_checksummed
from dynamo_ray.storage.disk import Disk
from dynamo_ray.storage.errors import DamagedFileError, StorageError
from dynamo_ray.storage.recovered import Recovery

PATH = "BOOKMARKS"
FORMAT = 1


def save_bookmarks(disk: Disk, state: Bookmarks) -> None:
    history, verdict = state.history, state.verdict
    content = {
        "format": FORMAT,
        "disk": history.disk,
        "is_new": history.is_new,
        "runs": [
            [run, one.data, one.votes, sorted(one.intact.items())]
            for run, one in history.runs.items()
        ],
        "doubted_before": history.doubted_before,
        "checked_before": history.checked_before,
        "checked_at": history.checked_at,
        "seen": sorted(one.to_bytes().hex() for one in state.seen.values()),
        "required": sorted(one.to_bytes().hex() for one in state.required.values()),
        "filled": sorted(state.filled),
        "behind": sorted(state.behind),
        "verdict": verdict and [verdict.is_old, sorted(verdict.set_aside), *verdict[2:]],
    }
    write_checksummed(disk, PATH, content)


def load_bookmarks(disk: Disk) -> Bookmarks | None:
    """Return the file's content, or None if it is missing or unreadable."""
    with suppress(StorageError, LookupError, TypeError, ValueError, struct.error):
        stored = read_checksummed(disk, PATH)
        if stored["format"] != FORMAT:
            return None
        runs = {run: Extent(data, votes, dict(at)) for run, data, votes, at in stored["runs"]}
        limits = stored["doubted_before"], stored["checked_before"], stored["checked_at"]
        history = DiskHistory(stored["disk"], stored["is_new"], runs, *limits)
        seen, required = (
            latest_of({}, (decode_bookmark(bytes.fromhex(one)) for one in stored[name]))
            for name in ("seen", "required")
        )
        row = stored["verdict"]
        verdict = Verdict(row[0], frozenset(row[1]), *row[2:4]) if row else None
        filled, behind = frozenset(stored["filled"]), frozenset(stored.get("behind", ()))
        return Bookmarks(history, seen, required, filled, verdict, behind)
    return None


def extent_of(found: Recovery) -> Extent:
    """Return how much of the log of ordinary keys a recovery has found."""
    end = None if found.suspect or found.ends_unclear else found.position
    return Extent(end, intact={ANY_PARTITION: found.position, **found.intact})


def record_damage(disk: Disk, found: Recovery) -> None:
    """Save which records are missing, before a repair removes the traces of their loss."""
    extent = extent_of(found)
    if (state := load_bookmarks(disk)) is not None:
        save_bookmarks(disk, replace(state, history=state.history.limited_to(extent)))
    elif extent.is_damaged and disk.exists(PATH):
        raise DamagedFileError(
            f"{disk.name}/{PATH} is damaged as well as the log, so a repair could bring deleted"
            " keys back; start the node instead, which repairs its files with the other nodes"
        )
