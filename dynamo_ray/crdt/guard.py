"""Refuses plain writes to the keys of shared values, which would undo removals or lose additions.

Storage nodes do not know the types of values, and a put reads nothing. So a client checks only the
keys that it has itself used as shared values.
"""

from __future__ import annotations

from dynamo_ray.crdt.logic.header import is_shared

MAX_KEYS = 10_000


class OpenedKeys(dict[bytes, None]):
    """The keys that a client has used as shared values most recently, oldest first."""

    def add(self, key: bytes) -> None:
        self.pop(key, None)
        self[key] = None
        if len(self) > MAX_KEYS:
            del self[next(iter(self))]

    def needs_check(self, key: bytes, value: bytes | None) -> bool:
        """Return whether a put (a delete if `value` is None) might overwrite a shared value."""
        return key in self and (value is None or not is_shared(value))
