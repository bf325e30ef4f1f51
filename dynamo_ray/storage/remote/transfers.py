"""Downloads and uploads a file in steps, which tells a slow server from a silent one.

pyarrow must never wait for a server while it holds the GIL, because no time limit would work then.
"""

import ctypes
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from dynamo_ray.storage.remote.requests import OnStep

STEP_BYTES = 8 << 20
SLOWEST_BYTES_PER_S = 128 << 10
CUT_SHORT = "the transfer was cut short"
CANNOT_REPLACE = "storage.objects.delete"  # the right that GCS then says is missing


def download(system: Any, path: str, on_step: OnStep) -> bytes:
    """Return the whole content of a file. Raises FileNotFoundError or another OSError."""
    if system.type_name == "gcs":  # a seekable file would connect while it holds the GIL
        size = system.get_file_info(path).size
        if size is None:
            raise FileNotFoundError(path)
        with system.open_input_stream(path, compression=None) as stream:
            return _in_steps(stream.read, size, on_step)
    with system.open_input_file(path) as file:
        return _in_steps(partial(_read_whole, file), file.size(), on_step)


def _in_steps(read: Callable[[int], bytes], size: int, on_step: OnStep) -> bytes:
    pieces = []
    for at in range(0, size, STEP_BYTES):
        length = min(STEP_BYTES, size - at)
        on_step(length / SLOWEST_BYTES_PER_S)
        pieces.append(read(length))
        if len(pieces[-1]) != length:
            raise OSError(CUT_SHORT)
    return b"".join(pieces)


def _read_whole(file: Any, size: int) -> bytes:
    """Read exactly `size` bytes of a pyarrow file. Raises OSError if fewer arrive."""
    start = file.tell()
    # If an answer without a length is cut, pyarrow counts the unfilled rest of the buffer as read.
    # So the last byte must change. If the part happens to end in one filler, the other shows it.
    for filler in (0xA5, 0x5A):
        content = bytearray([filler]) * size
        file.seek(start)
        if file.readinto(content) == size and content[-1] != filler:
            return bytes(content)
    raise OSError(CUT_SHORT)


def upload(system: Any, path: str, parts: Sequence[bytes], on_step: OnStep) -> None:
    """Write a file, which an earlier attempt may have written already."""
    try:
        _send(system, path, parts, on_step)
    except OSError as error:
        if CANNOT_REPLACE not in str(error) or download(system, path, on_step) != b"".join(parts):
            raise


def _send(system: Any, path: str, parts: Sequence[bytes], on_step: OnStep) -> None:
    # pyarrow collects small parts, so any write, or closing the file, may send a whole step.
    step_s = min(sum(map(len, parts)), STEP_BYTES) / SLOWEST_BYTES_PER_S
    file = system.open_output_stream(path)
    try:
        with file:
            for part in parts:
                for at in range(0, len(part), STEP_BYTES):
                    on_step(step_s)
                    file.write(memoryview(part)[at : at + STEP_BYTES])
            on_step(step_s)
    finally:
        if system.type_name == "abfs" and not file.closed:
            # It cannot be aborted, and freeing it would close it again, with the GIL. So it leaks.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(file))
