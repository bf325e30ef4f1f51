"""The hints of a stand-in, and their delivery to owners (Dynamo §4.6, hinted handoff).

A hint records that this node keeps its copy of a key for an owner. On every tick, the node sends
each reachable owner the oldest copies that it keeps for that owner. It deletes a hint only after
the owner has fsynced the copy. If the key changed during the delivery, the hint stays and the key
is sent again later. See the rule copy-with-hint in docs/internals/invariants.md.

Most hinted copies are beyond W, and only spare the owner some anti-entropy. They get a part of the
room, and leave the rest to the copies that a put needs for its quorum.
"""

from collections.abc import Mapping
from itertools import islice

from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.messages import Merge
from dynamo_ray.core.replica.blocks import read_block

NODE_BYTES = 8
KEYS_PER_DELIVERY = 512
BUSY_KEYS_PER_DELIVERY = 160  # with clients, whose requests wait for the block in hand
COPY_OVERHEAD = 400  # the memory of a hint, and of its copy beside the state, with a usual key
BEYOND_W_SHARE = 0.75  # of limits.hint_bytes
RESUME_SHARE = 0.25  # of their room must be free before copies beyond W are invited again


def owners_in(hints: bytes) -> list[bytes]:
    return [hints[i : i + NODE_BYTES] for i in range(0, len(hints), NODE_BYTES)]


class Hints:
    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self.is_busy = False
        """Whether the node has clients, to which deliveries give way."""
        self._max_memory = 1 << 60  # for copies beyond W
        self._has_refused = False  # such a copy, and too little room has been freed since
        self.of_key: dict[bytes, bytes] = {}
        self._for_owner: dict[bytes, dict[bytes, int]] = {}
        self._sizes: dict[bytes, int] = {}
        self._in_flight: dict[bytes, dict[bytes, bytes]] = {}

    def on_limit(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max

    def __len__(self) -> int:
        return len(self.of_key)

    def of(self, key: bytes) -> bytes:
        """Return the concatenated node ids of the owners for which `key` has a hint."""
        return self.of_key.get(key, b"")

    def count_for(self, owner: bytes) -> int:
        return len(self._for_owner.get(owner, ()))

    def partition_of(self, owner: bytes, key: bytes) -> int | None:
        return self._for_owner.get(owner, {}).get(key)

    def owners(self) -> list[bytes]:
        return sorted(owner for owner, keys in self._for_owner.items() if keys)

    @property
    def room(self) -> int:
        """The number of bytes that are left for copies beyond W."""
        return min(self._max_beyond_w - self._bytes, self._max_memory - self.memory)

    @property
    def _max_beyond_w(self) -> int:
        return int(BEYOND_W_SHARE * self._bytes_max)

    @property
    def memory(self) -> int:
        """An estimate of the bytes of memory that the hints and their copies take."""
        return self._bytes + COPY_OVERHEAD * len(self.of_key)

    @property
    def is_full(self) -> bool:
        """Whether coordinators should send no more copies beyond W."""
        return self._has_refused or self.room <= 0

    def limit_memory(self, max_bytes: int) -> None:
        """Take no copies beyond W while `memory` exceeds `max_bytes`."""
        self._max_memory = max_bytes

    @property
    def is_idle(self) -> bool:
        return not (self._has_refused or any(self._for_owner.values()))

    def on_tick(self) -> None:
        # Each change of `is_full` makes all coordinators rebuild their routes.
        is_low = self.room < RESUME_SHARE * min(self._max_beyond_w, self._max_memory)
        self._has_refused = self.is_full and is_low

    def has_room(self, size: int) -> bool:
        """Return whether `size` bytes fit that a put needs for W."""
        return size <= self._bytes_max - self._bytes

    def admit_beyond_w(self, size: int) -> bool:
        """Return whether `size` bytes of copies beyond W fit, and remember if they do not."""
        self._has_refused |= size > self.room
        return size <= self.room

    def add(self, owner: bytes, key: bytes, partition: int, size: int) -> None:
        kept = self.of_key.get(key, b"")
        self._for_owner.setdefault(owner, {})[key] = partition
        if owner not in owners_in(kept):
            self.of_key[key] = kept + owner
        self._bytes += size - self._sizes.get(key, 0)
        self._sizes[key] = size

    def load(self, found: Mapping[bytes, bytes], maps: list[dict[bytes, bytes]]) -> None:
        for partition, of in enumerate(maps):
            for key in sorted(found.keys() & of.keys()):  # so that a simulation can be repeated
                for owner in owners_in(found[key]):
                    self.add(owner, key, partition, len(of[key]))

    def on_ring(self, ring: Ring, me: bytes, maps: list[dict[bytes, bytes]]) -> None:
        """Update the hints after a ring change, so that they name the keys' new owners.

        `me` is this node's id, and `maps` has its data, as one dict per partition.
        """
        for owner in self.owners():
            partitions = set(self._for_owner[owner].values())
            if all(owner in ring.owners(partition) for partition in partitions):
                continue
            for key, partition in list(self._for_owner[owner].items()):
                owners = ring.owners(partition)
                if owner not in owners:
                    size = len(maps[partition].get(key, b""))
                    for other in owners:
                        if other != me:
                            self.add(other, key, partition, size)
                    self.remove(owner, key)

    def remove(self, owner: bytes, key: bytes) -> None:
        keys = self._for_owner.get(owner, {})
        if keys.pop(key, None) is not None and not keys:
            del self._for_owner[owner]
        left = [other for other in owners_in(self.of(key)) if other != owner]
        if left:
            self.of_key[key] = b"".join(left)
        elif self.of_key.pop(key, None) is not None:
            self._bytes -= self._sizes.pop(key, 0)
            assert self._bytes >= 0
            if not self.of_key:  # frees the dicts' tables, which deletions do not shrink
                self.of_key.clear()
                self._sizes.clear()

    def postpone(self, owner: bytes, key: bytes) -> None:
        """Move a hint to the end of its owner's queue, so that busy keys do not block others."""
        keys = self._for_owner[owner]
        keys[key] = keys.pop(key)

    def restore(self, key: bytes, partition: int, owners: bytes, size: int) -> None:
        before = owners_in(owners)
        for owner in owners_in(self.of(key)):
            if owner not in before:
                self.remove(owner, key)
        for owner in before:
            self.add(owner, key, partition, size)

    def next_for(self, owner: bytes, most: int) -> list[tuple[bytes, int]]:
        """Return up to `most` (key, partition) pairs that have a hint for `owner`, oldest first."""
        if owner in self._in_flight:
            return []
        return list(islice(self._for_owner.get(owner, {}).items(), most))

    def delivery(
        self,
        owner: bytes,
        maps: list[dict[bytes, bytes]],
        logged: dict[bytes, bytes | None],
        max_bytes: int,
    ) -> Merge | None:
        """Return a Merge message with the oldest hinted keys for `owner`, read from `maps`.

        The states in `logged` are sent instead of newer ones (rule persist-first).
        Returns None if there is nothing to send, or if a delivery to `owner` is in progress.
        The states total at most `max_bytes`, except that the first one is always included.
        """
        most = BUSY_KEYS_PER_DELIVERY if self.is_busy else KEYS_PER_DELIVERY
        due = dict(self.next_for(owner, most))
        block = read_block(maps, [*due.values()], [*due], max_bytes, logged)
        if len(block.keys) < block.consumed:
            for key, partition in due.items():
                if key not in maps[partition]:  # the copy was rolled back
                    self.remove(owner, key)
        if not block.keys:
            return None
        return Merge(block.keys, block.partitions, block.states, durable=True)

    def sent(self, owner: bytes, states: dict[bytes, bytes]) -> None:
        assert owner not in self._in_flight, "a reply must confirm the states that were sent"
        self._in_flight[owner] = states

    def settled(self, owner: bytes) -> dict[bytes, bytes]:
        return self._in_flight.pop(owner, {})
