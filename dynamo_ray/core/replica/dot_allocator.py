"""Allocates a unique id (a dot) for each version that a node creates.

A dot is a writer id, `node#incarnation.key_epoch`, plus a counter. A node that deletes its copy of
a key also forgets the key's counter. To avoid reusing a dot, its next write of that key takes a new
`key_epoch` number and counts from 1. See the rule new-dots in docs/internals/invariants.md.
"""

# If a dot were minted twice, any clock that covers the first version would make the second one
# disappear (compare Riak's bug kv#679).

from array import array

from dynamo_ray.core.versions.clock import KEY_EPOCH_BYTES, Dot
from dynamo_ray.core.versions.mint import own_dot
from dynamo_ray.core.versions.self_contained import FOREVER, Lifetime, is_flagged, key_epoch_after
from dynamo_ray.core.versions.tickets import ticket_of
from dynamo_ray.core.versions.version import clock_of


class DotAllocator:
    def __init__(self, node: bytes) -> None:
        self._node = node
        self.prefix = b""
        """The first bytes of every writer id of this incarnation: node and incarnation."""
        self.begun = False
        # The last key epoch and the last ticket, in an array so that the fast path can raise them.
        self.last = array("Q", [0, 0])
        self.ended: set[bytes] = set()
        """The stored keys whose next version must get a new writer id."""

    def begin(self, incarnation: bytes) -> None:
        """Start allocating version ids under `incarnation`, which must be new and fsynced."""
        assert self._node + incarnation != self.prefix, "the same dots would be minted again"
        self.prefix = self._node + incarnation
        self.begun = True
        self.last[0] = 0
        self.ended.clear()

    def end(self) -> None:
        """Stop allocating version ids until `begin` is called. Used after a failed log append."""
        self.prefix = b""
        self.begun = False

    def next_dot(self, key: bytes, held: bytes | None, lifetime: Lifetime = FOREVER) -> Dot:
        """Return the dot of a key's next version, under the same writer id if that is possible."""
        assert self.begun, "the incarnation is on disk"
        last = own_dot(held, self.prefix) if held is not None else None
        if last is not None and key not in self.ended:
            # The writer id of a version that expires says whether it is self-contained.
            if not lifetime.expiry_ms or lifetime.is_self_contained == is_flagged(last.writer):
                return Dot(last.writer, last.counter + 1)
        return Dot(self.prefix + self.next_key_epoch(lifetime.is_self_contained), 1)

    def next_key_epoch(self, flagged: bool = False) -> bytes:
        self.last[0] = key_epoch_after(self.last[0], flagged)
        return self.last[0].to_bytes(KEY_EPOCH_BYTES, "big")

    def next_tickets(self, count: int) -> bytes:
        """Issue `count` tickets, and return the first, or b"" without an incarnation."""
        if not self.begun:
            return b""
        self.last[1] += count
        return ticket_of(self.prefix, self.last[1] - count + 1)

    def watch(self, key: bytes, before: bytes | None, after: bytes) -> None:
        """Flag `key` if a merge brings back a vector clock entry that this node had forgotten.

        `before` and `after` are the key's states around the merge. Only the node's own entries
        matter. Their counters may be stale, so incrementing one could reuse a version id (dot).
        The next write of a flagged key therefore starts a new entry.
        """
        if not self.prefix or self.prefix not in clock_of(after):
            return
        mine = own_dot(before, self.prefix)
        newest = own_dot(after, self.prefix)
        if newest is not None and (mine is None or newest.writer != mine.writer):
            self.ended.add(key)

    def on_minted(self, key: bytes, dot: Dot, after: bytes) -> None:
        assert dot.counter > 0 and dot.writer.startswith(self.prefix)
        # The put's context may contain a later key epoch of this node, which must not be resumed.
        newest = own_dot(after, self.prefix)
        if newest is not None and newest.writer != dot.writer:
            self.ended.add(key)
        elif self.ended:
            self.ended.discard(key)

    def forget(self, key: bytes) -> None:
        self.ended.discard(key)
