"""Reads partition columns, which Hive and other writers keep in folder names like `country=de`."""

import re
from collections.abc import Iterable
from itertools import takewhile
from pathlib import Path
from urllib.parse import unquote

NULL = "__HIVE_DEFAULT_PARTITION__"
FOLDER = re.compile(r"([^=]+)=(.*)", re.DOTALL)
INTEGER = re.compile(r"0|-?[1-9][0-9]{0,18}")  # not 007, which would lose its zeros


def partition_of(folders: Iterable[str]) -> dict[str, str | None]:
    """Parse folder names such as `country=de` into {column: value}, skipping other names."""
    found = filter(None, map(FOLDER.fullmatch, folders))
    return {_unescaped(one[1]): None if one[2] == NULL else _unescaped(one[2]) for one in found}


def columns_above(path: Path) -> list[str]:
    """Return the names of the `name=value` folders at the end of `path`: ["y"] for `a/y=2024`."""
    names = takewhile(FOLDER.fullmatch, reversed(path.parts))
    return list(partition_of(names))[::-1]


def _unescaped(text: str) -> str:
    return unquote(text, errors="surrogateescape")
