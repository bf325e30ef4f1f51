"""A node's Paxos acceptor state (one "register" per key), never revealed before it is fsynced.

Paxos is safe only if a node never forgets a vote that it has sent, so replies wait for the fsync at
every durability level. If the log fails, unsynced changes can be rolled back: no peer saw them.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from heapq import nsmallest
from operator import add

from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.messages.effects import PersistVotes, Reply, ReplyTo
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.unions import NodeReply

ROLLED_BACK = Refused(Code.READ_ONLY, "the node cannot write to its disk; try another node")
PAGE_KEYS = 1000  # a few milliseconds of work
KeyRef = tuple[int, bytes]  # partition and key
Row = tuple[int, bytes, bytes | None]  # partition, key, register
Keys = dict[bytes, int]  # an ordered set of keys, each with its partition
# The partitions and keys of some registers, their new states, and the states that those replace.
Updates = tuple[list[int], list[bytes], list[bytes | None], list[bytes | None]]


def has_keys(registers: dict[bytes, bytes]) -> bool:
    """Return whether a partition's map has more than its metadata."""
    return len(registers) > (META_KEY in registers)


def store_registers(
    maps: list[dict[bytes, bytes]],
    updates: Updates,
    pending: dict[bytes | int, int],
    changed: Keys,
    position: int,
) -> int:
    """Apply `updates` to the Paxos states in `maps`, and return the new states' size in bytes.

    Each key is also added to `changed`, and to `pending` with the log `position` of this write.
    """
    size = 0
    for partition, key, register, _ in zip(*updates, strict=True):
        pending[key or partition], changed[key] = position, partition
        if register is None:
            maps[partition].pop(key, None)
        else:
            maps[partition][key] = register
            size += len(register)
    return size


class Registers:
    def __init__(self, maps: list[dict[bytes, bytes]]) -> None:
        self.maps = maps
        self.store: Callable[..., int] = store_registers  # or its equivalent in C
        self.observers: list[Callable[[Sequence[int], Sequence[bytes]], None]] = []
        """Callbacks that get the partitions and keys of each change."""
        self.keys_after: Callable[[int, bytes, int], list[bytes]] = self._scan_keys_after
        """Return a partition's next keys in order. A node replaces this with its sorted index."""
        self.changed: Keys = {}
        """The keys that the garbage collector must look at again."""
        self.awaited: dict[int, dict[bytes, int]] = {}
        """By partition, the keys for whose next change a client waits, and their versions."""
        self.touched: dict[KeyRef, None] = {}
        """The awaited keys whose registers have changed, as an ordered set."""
        self._watched: dict[int, dict[bytes, None]] = {}
        self._position = 0
        self.is_torn = False
        """Whether a failed append may still be in the log."""
        self.pending: dict[bytes | int, int] = {}
        """The log position of each unsynced change: by key, or for metadata by partition."""
        self._queue: deque[tuple[int, list[int], list[bytes], list[bytes | None]]] = deque()
        self._waiting: list[tuple[int, Reply]] = []

    def count(self, partition: int) -> int:
        """Return the number of keys in a partition."""
        return len(self.maps[partition]) - (META_KEY in self.maps[partition])

    def _scan_keys_after(self, partition: int, after: bytes, most: int) -> list[bytes]:
        return nsmallest(most, (key for key in self.maps[partition] if key > after))

    def is_synced(self, position: int) -> bool:
        """Return whether the record at `position` has been fsynced or rolled back."""
        return not self._queue or self._queue[0][0] > position

    @property
    def positions(self) -> tuple[int, int]:
        """The positions of the last record that is fsynced or rolled back, and of the newest."""
        return self._queue[0][0] - 1 if self._queue else self._position, self._position

    def put(self, rows: list[Row]) -> PersistVotes:
        """Atomically store (partition, key, Paxos state) tuples, and return the record to log."""
        return self.apply(self.updates_of(rows))

    def updates_of(self, rows: list[Row]) -> Updates:
        """Convert `rows` to columns, and add each key's current state for a possible rollback."""
        updates: Updates = [], [], [], []
        partitions, keys, states, before = updates
        for partition, key, register in rows:
            partitions.append(partition)
            keys.append(key)
            states.append(register)
            before.append(self.maps[partition].get(key))
        return updates

    def apply(self, updates: Updates) -> PersistVotes:
        """Atomically store the keys' new Paxos states, and return the record to log."""
        self._position += 1
        partitions, keys, states, before = updates
        size = self.store(self.maps, updates, self.pending, self.changed, self._position)
        for partition, key in (
            zip(partitions, keys, strict=True) if self._watched or self.awaited else ()
        ):
            if partition in self._watched:
                self._watched[partition][key] = None
            if partition in self.awaited and key in self.awaited[partition]:
                self.touched[partition, key] = None
        for observer in self.observers:
            observer(partitions, keys)
        self._queue.append((self._position, partitions, keys, before))
        return PersistVotes(self._position, partitions, keys, states, size)

    def remove(self, deletions: Updates, watermarks: list[Row]) -> PersistVotes:
        """Delete keys, and store their partitions' new GC watermarks. Return the record to log."""
        synced = {partition for partition, _, _ in watermarks if partition not in self.pending}
        partitions, keys, states, before = map(
            add, deletions, self.updates_of(watermarks), strict=False
        )
        record = self.apply((partitions, keys, states, before))
        # Requests for other keys need not wait for the watermark's fsync, because a watermark that
        # is too high is safe.
        for partition in synced:
            del self.pending[partition]
        return record

    def promise(self, ref: KeyRef, register: bytes) -> bool:
        """Store a key's new Paxos promise in memory only, to avoid a write to the log.

        `ref` is (partition, key). Returns False, and stores nothing, if skipping the log is unsafe.
        """
        partition, key = ref
        # The promise must be logged if the key has an unsynced record, or if a failed append is
        # still in the log: a restart could then revive an accept with a lower ballot.
        if key in self.pending or self.is_torn:
            return False
        self.maps[partition][key], self.changed[key] = register, partition
        self._on_changed(partition, key)
        return True

    def take_changed(self) -> Keys:
        changed, self.changed = self.changed, {}
        return changed

    def watch(self, partition: int) -> dict[bytes, None]:
        """Start to track which linearizable keys remain to be sent to a partition's new owner.

        Returns a dict, used as an ordered set, that initially holds all keys. The caller removes
        each key that it has sent, and a key is added again whenever it changes.
        """
        self._watched[partition] = watched = dict.fromkeys(self.maps[partition])
        return watched

    def unwatch(self, partition: int) -> None:
        self._watched.pop(partition, None)

    def reply(self, to: ReplyTo, message: NodeReply, refs: Iterable[KeyRef]) -> list[Reply]:
        """Send `message` to `to` once the Paxos state of the keys `refs` is fsynced.

        Returns the reply in a list if it can be sent now. Otherwise queues it and returns [].
        """
        pending = self.pending
        after = max([pending.get(key or p, 0) for p, key in refs], default=0) if pending else 0
        reply = Reply(to, message)
        if not after:
            return [reply]
        assert self._queue and after <= self._position, "the awaited record is in the queue"
        self._waiting.append((after, reply))
        return []

    def reply_after_all(self, to: ReplyTo, message: NodeReply) -> list[Reply]:
        """Send `message` to `to` once all changes to this node's Paxos state so far are fsynced.

        Returns the reply in a list if it can be sent now. Otherwise queues it and returns [].
        """
        if not self._queue:
            return [Reply(to, message)]
        self._waiting.append((self._position, Reply(to, message)))
        return []

    def on_synced(self, position: int) -> list[Reply]:
        assert position <= self._position
        self.is_torn = False
        if position == self._position:  # the usual case with few clients
            due = [reply for _, reply in self._waiting]
            for unsynced in self._queue, self.pending, self._waiting:
                unsynced.clear()
            return due
        pending = self.pending
        while self._queue and self._queue[0][0] <= position:
            at, partitions, keys, _ = self._queue.popleft()
            names: Sequence[bytes | int] = keys if all(keys) else [*keys, *set(partitions)]
            for name in names:
                if (last := pending.pop(name, at)) != at:
                    pending[name] = last
        due = [reply for after, reply in self._waiting if after <= position]
        self._waiting = [one for one in self._waiting if one[0] > position]
        assert self._queue or not (self.pending or self._waiting), "nothing waits in vain"
        return due

    def on_failed(self, cut_back: bool) -> tuple[list[Reply], list[int]]:
        """Roll back all changes since the last fsync, because the log failed to store them.

        `cut_back` is True if the failed records were truncated from the log.
        Return (the queued replies, the affected partitions). Those replies are no longer valid.
        """
        touched: dict[int, None] = {}
        self.is_torn = not cut_back
        while self._queue:
            _, partitions, keys, replaced = self._queue.pop()
            for partition, key, before in reversed([*zip(partitions, keys, replaced, strict=True)]):
                touched[partition], self.changed[key] = None, partition
                if partition in self._watched:
                    self._watched[partition][key] = None
                if before is None:
                    self.maps[partition].pop(key, None)
                else:
                    self.maps[partition][key] = before
                self._on_changed(partition, key)
        self.pending.clear()
        waiting, self._waiting = self._waiting, []
        return [reply for _, reply in waiting], list(touched)

    def _on_changed(self, partition: int, key: bytes) -> None:
        for observer in self.observers:
            observer((partition,), (key,))
