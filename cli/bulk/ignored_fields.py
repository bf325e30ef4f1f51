"""Notes the fields of an input that look like a lifetime or a database, which `load` ignores."""

import re
from collections import Counter
from collections.abc import Iterable
from functools import lru_cache

NO_LIFETIME = (
    "the field {!r} sets no lifetime, and expired rows are loaded too; --ttl gives all rows one"
)
NO_DATABASE = (
    "the field {!r} selects no database; to keep databases apart, load the rows of each with --db "
    "or --prefix"
)
MAX_NOTED = 10
# These match a name in lower case, with an underscore between its words.
_UNIT = r"(_?(in_)?(m?s|secs?|seconds|millis|milliseconds|minutes|hours|days))?"
_LIFETIME = re.compile(
    r"(.*_)?(p?ttl(ms|secs?|seconds)?|p?expir[a-z]*|time_?to_?live|valid_?(until|till|to))(_.*)?"
    rf"|exp|(life_?time|max_?age){_UNIT}"
)
_DATABASE = re.compile(r"(redis_?)?(db|database)(_?(id|idx|index|no|num|number|name))?")


class IgnoredFields:
    """Adds a note to `notes` for each of the first few such fields."""

    def __init__(self, notes: Counter[str]) -> None:
        self._notes = notes
        self._noted: set[str] = set()

    def check(self, names: Iterable[str], used: tuple[str | None, ...]) -> None:
        """Look at the fields `names`, except for those in `used`."""
        for name in filter(_note_for, names):
            if name not in used and len(self._noted) < MAX_NOTED:
                self._noted.add(name)
                self._notes[_note_for(name)] = 0


@lru_cache(4096)
def _note_for(name: str) -> str:
    last = name.rpartition(".")[2][:100]  # of a path
    words = "_".join(re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", last)).lower()
    if _LIFETIME.fullmatch(words):
        return NO_LIFETIME.format(name[:100])
    return NO_DATABASE.format(name[:100]) if _DATABASE.fullmatch(words) else ""
