"""Guards against standard streams that are closed, full, unbuffered or non-blocking.

A stream that cannot be written drops its output, so that the command goes on, and its exit code
tells what the store did. Only a command that has nothing to give but its output is stopped.
"""

import io
import os
import select
import sys
from contextlib import suppress
from typing import Any, TextIO

STDIN, STDOUT, STDERR = 0, 1, 2

results = {STDOUT}  # the streams whose output is all that the running command is for
errors: dict[int, OSError] = {}  # why each stream that has lost output could not be written


class _Output(io.FileIO):
    def write(self, data: Any) -> int:
        number = self.fileno()
        if number in errors:  # later output would hide that there is a gap
            return len(data)
        try:
            while (count := super().write(data)) is None:  # the pipe was made non-blocking
                select.select([], [self], [])
        except OSError as error:
            name = "standard output" if number == STDOUT else "standard error"
            errors[number] = OSError(error.errno, f"cannot write to the {name}: {error.strerror}")
            if number == STDOUT and number in results:
                raise errors[number] from None
            return len(data)
        return count


def prepare() -> None:
    """Replace closed streams, guard the outputs, and choose the encoding of standard output."""
    global results, errors
    results, errors = {STDOUT}, {}
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        stream = getattr(sys, name)
        is_own = stream is None or stream is getattr(sys, f"__{name}__")
        # If the shell closed a stream (`>&-`), a socket could otherwise reuse its file descriptor.
        if stream is None:
            # It is opened the wrong way round, so that using it still fails.
            devnull = os.open(os.devnull, os.O_RDONLY if number == STDOUT else os.O_WRONLY)
            if devnull != number:
                os.dup2(devnull, number)
                os.close(devnull)
            stream = os.fdopen(number, "r" if number == STDIN else "w", closefd=False)
        setattr(sys, name, _guarded(stream) if is_own and number != STDIN else stream)
    out = sys.stdout
    if isinstance(out, io.TextIOWrapper):
        if out.isatty() and out.encoding.lower() not in ("ascii", "us-ascii", "ansi_x3.4-1968"):
            out.reconfigure(errors="backslashreplace")
        else:
            out.reconfigure(encoding="utf-8", errors="surrogateescape")


def _guarded(stream: io.TextIOWrapper) -> TextIO:
    # It has a buffer even with PYTHONUNBUFFERED, or the rest of a short write would be dropped.
    buffer = io.BufferedWriter(_Output(stream.fileno(), "w", closefd=False))
    by_line = stream.line_buffering or stream.write_through
    return io.TextIOWrapper(buffer, stream.encoding, "backslashreplace", line_buffering=by_line)


def lost() -> dict[int, OSError]:
    """Flush the outputs, and return the errors of those whose reader has not simply left."""
    for stream in sys.stdout, sys.stderr:
        with suppress(OSError):  # `errors` has it
            stream.flush()
    return {number: one for number, one in errors.items() if not isinstance(one, BrokenPipeError)}


def read_into(file: Any, buffer: memoryview) -> int:
    """Read at least one byte into `buffer`, and return the count, or 0 at the end of the file."""
    while (count := file.readinto1(buffer)) is None:  # another program made the pipe non-blocking
        select.select([file], [], [])
    return int(count)
