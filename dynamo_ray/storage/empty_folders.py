"""Removes a folder in which only other programs' leftovers remain, such as .DS_Store."""

import os
from contextlib import suppress
from pathlib import Path

from dynamo_ray.process.leftovers import OF_SYSTEMS, is_leftover


def remove_if_empty(folder: str | Path, dir_fd: int | None = None, *, is_own: bool = False) -> None:
    """Act like `os.rmdir`, but first delete the folder's leftovers if it holds nothing else.

    An editor's file may be a user's unsaved work, so it goes only from a folder that `is_own`.
    """
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=dir_fd)
    try:
        names = os.listdir(fd)
        if all(map(is_leftover if is_own else OF_SYSTEMS.fullmatch, names)):
            for name in names:
                with suppress(FileNotFoundError):  # macOS deletes ._x together with x
                    os.unlink(name, dir_fd=fd)
    finally:
        os.close(fd)
    os.rmdir(folder, dir_fd=dir_fd)
