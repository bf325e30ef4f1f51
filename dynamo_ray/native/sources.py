"""Computes a checksum of the C sources, to detect a compiled library that is out of date.

In a checkout, `git pull` updates the sources but not the library next to them.
"""

from __future__ import annotations

import zlib
from pathlib import Path


def checksum_of(folder: Path) -> int:
    """Return the checksum of the C sources in `folder`, or 0 if there are none (as in a wheel)."""
    checksum = 0
    for file in sorted(folder.rglob("*.[ch]")):
        checksum = zlib.crc32(file.read_bytes(), checksum)
    return checksum & 0x7FFF_FFFF  # 31 bits, which fit into the integers of any C compiler
