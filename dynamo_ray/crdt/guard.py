"""Refuses plain writes to the keys of shared values, which would undo removals or lose additions.

Storage nodes do not know the types of values, and a put reads nothing. So a client checks only the
keys that it has itself used as shared values.
"""

from __future__ import annotations

from collections.abc import Sequence

from dynamo_ray.crdt.logic.header import is_shared
from dynamo_ray.errors import WrongTypeError

MAX_KEYS = 10_000


class OpenedKeys(dict[bytes, None]):
    """The keys that a client has used as shared values most recently, oldest first."""

    def add(self, key: bytes) -> None:
        self.pop(key, None)
        self[key] = None
        if len(self) > MAX_KEYS:
            del self[next(iter(self))]

    def needs_check(self, key: bytes, value: bytes | None) -> bool:
        """Return whether `key` must be read before `value` is written, or None deletes it."""
        return key in self and (value is None or not is_shared(value))


def check_plain(values: Sequence[bytes], is_delete: bool = False) -> None:
    """Raise WrongTypeError if `values`, which a plain write would replace, are a shared value."""
    # A plain sibling among them means that an addition has hit a plain key. A put repairs that.
    if values and all(map(is_shared, values)):
        advice = (
            "empty it with clear(), or call delete_key() once no program writes it any more"
            if is_delete
            else "change it through shared_set, shared_dict or shared_flag, or use another key"
        )
        raise WrongTypeError(f"the key holds a shared set, dict or flag; {advice}")
