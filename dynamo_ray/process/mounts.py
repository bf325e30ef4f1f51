"""Finds the file system that holds a path. Only Linux tells."""

import os
import re
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

MOUNTS = Path("/proc/self/mountinfo")


class Mount(NamedTuple):
    kind: str = ""  # such as "ext4" or "fuse.sshfs"
    source: str = ""  # the folder of that file system which is mounted


def mount_of(folder: Path, table: Path | None = None) -> Mount:
    """Return the mount that holds `folder`, or would hold it. Its fields are "" if unknown."""
    depth, found, path = 0, Mount(), os.path.join(os.path.realpath(folder), "")
    with suppress(OSError):
        for line in os.fsdecode((table or MOUNTS).read_bytes()).split("\n"):
            if "-" in (words := line.split(" ")):
                place = re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), words[4])
                if path.startswith(os.path.join(place, "")) and len(place) >= depth:
                    depth, found = len(place), Mount(words[words.index("-") + 1], words[3])
    return found


def device_of(folder: Path) -> int | None:
    """Return the device that holds `folder`, or would hold it."""
    for one in (folder, *folder.absolute().parents):
        with suppress(OSError):
            return one.stat().st_dev
    return None
