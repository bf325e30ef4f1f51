"""Guards against standard streams that are closed, unbuffered or non-blocking."""

import io
import os
import select
import sys
from typing import Any


def prepare() -> None:
    """Replace closed streams, and choose the encoding and buffering of standard output."""
    # If the shell closed a stream (`>&-`), a socket could otherwise reuse its file descriptor.
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        if getattr(sys, name) is None:
            # Even stdin is opened write-only, so that reading it fails instead of returning EOF.
            devnull = os.open(os.devnull, os.O_WRONLY)
            if devnull != number:
                os.dup2(devnull, number)
                os.close(devnull)
            setattr(sys, name, os.fdopen(number, "w" if number else "r", closefd=False))
    out = sys.stdout
    if isinstance(out, io.TextIOWrapper):
        # With PYTHONUNBUFFERED, the rest of a short write would be dropped.
        if out is sys.__stdout__ and isinstance(out.buffer, io.RawIOBase):
            buffer = os.fdopen(out.fileno(), "wb", closefd=False)
            sys.stdout = out = io.TextIOWrapper(buffer, out.encoding, line_buffering=True)
        if out.isatty() and out.encoding.lower() not in ("ascii", "us-ascii", "ansi_x3.4-1968"):
            out.reconfigure(errors="backslashreplace")
        else:
            out.reconfigure(encoding="utf-8", errors="surrogateescape")


def read_into(file: Any, buffer: memoryview) -> int:
    """Read at least one byte into `buffer`, and return the count, or 0 at the end of the file."""
    while (count := file.readinto1(buffer)) is None:  # another program made the pipe non-blocking
        select.select([file], [], [])
    return int(count)
