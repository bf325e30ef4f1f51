"""The file by which a `stop` that cannot reach Ray's head keeps the members from coming back.

The head may return with its tables, and restart them. A node then finds the file in the data
directory, and ends the cluster.
"""

import time
from contextlib import suppress
from pathlib import Path

from dynamo_ray.profiles.files import CONFIG_FILE, sync_folder, write_private

FILE = f".{CONFIG_FILE}.stopped"


def write(folder: Path) -> bool:
    """Note that the cluster in `folder` is stopped now. Return whether that could be saved."""
    with suppress(OSError):
        if (folder / CONFIG_FILE).exists():
            write_private(folder / FILE, str(time.time_ns() // 1_000_000))
            sync_folder(folder)
            return True
    return False


def is_stopped_since(folder: Path, started_ms: int) -> bool:
    """Return whether the cluster was stopped after a member's start, if that time is known."""
    # A start by an earlier release leaves the file, so its presence alone proves nothing.
    with suppress(OSError, ValueError):
        return 0 < started_ms < int((folder / FILE).read_text())
    return False


def remove(folder: Path) -> None:
    with suppress(OSError):
        (folder / FILE).unlink()
