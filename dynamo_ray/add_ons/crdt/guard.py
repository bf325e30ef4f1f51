"""Tracks the keys that a client has used as CRDTs, so that it can refuse to overwrite them.

A plain put or delete of a CRDT could bring back removed items, or lose added ones. Nodes cannot
prevent that, because they treat all values as bytes. A check costs the client an extra read, so it
checks only the keys tracked here.
"""

from dynamo_ray.add_ons.crdt.logic.header import is_shared

MAX_KEYS = 10_000


class OpenedKeys(dict[bytes, None]):
    """An LRU set of the keys that a client has used as CRDTs."""

    def add(self, key: bytes) -> None:
        self.pop(key, None)
        self[key] = None
        if len(self) > MAX_KEYS:
            del self[next(iter(self))]

    def needs_check(self, key: bytes, value: bytes | None) -> bool:
        """Return whether a put (a delete if `value` is None) might destroy a CRDT at `key`."""
        return key in self and (value is None or not is_shared(value))
