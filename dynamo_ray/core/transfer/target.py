"""Receives a slot (a partition replica), and cleans up partitions that the node does not own.

Once all data has arrived, the receiver fsyncs it and durably records that it must keep it. Without
this record (a *grant*), the cleanup could delete the data before the receiver learns that it is the
new owner. See the rule synced-transfer in docs/internals/invariants.md.

The cleanup deletes some keys per tick. This node may have their only copies, so it first sends
them to their owners as hints, unless the new owner has confirmed a transfer (release.py).
"""

# A grant holds, even across restarts, until the slot's generation changes. Until then the target
# accepts no other slot of that partition. A target that has restarted since the `Offer` may have
# lost data, so it refuses the `CommitTransfer`. A removed or replaced node deletes nothing.

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import compress, filterfalse

from dynamo_ray.core.membership.slots import Placement
from dynamo_ray.core.messages.effects import Effect, Grant, Reply, ReplyTo
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.repair import CommitTransfer, Offer, Offered, TransferCommitted
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.replica.unpersisted import Changes

KEYS_PER_TICK = 200  # that get hints
DELETED_PER_TICK = 3000
PARTITIONS_PER_TICK = 64
SESSION_MS = 60_000
ALREADY_OWNED = Refused(
    Code.BAD_REQUEST, "this node already owns the partition; choose another receiver"
)
ALREADY_RECEIVING = Refused(
    Code.NOT_READY, "this node is already receiving another slot of the partition; try again later"
)
UNKNOWN_TRANSFER = Refused(
    Code.NOT_READY, "this node has no record of the move; offer the slot again"
)
LOG_NOT_READY = Refused(
    Code.NOT_READY, "this node cannot write to its log yet; offer the slot later"
)
GRANT_FAILED = Refused(
    Code.READ_ONLY, "this node could not save the received slot to disk; retry later"
)


@dataclass(slots=True)
class TransferSession:
    slot: int
    generation: int
    token: bytes
    active_ms: int


class TransferTarget:
    def __init__(self, replica: Replica, granted: Mapping[int, tuple[int, int]]) -> None:
        self._replica = replica
        self._granted = dict(granted)  # partition -> (slot, generation) promised to a source
        self._sessions: dict[int, TransferSession] = {}
        self._committed: dict[int, bytes] = {}  # partition -> token of the last commit in this run
        self._offered: set[int] = set()  # partitions offered since this node last owned them
        self._placement: Placement | None = None
        self._tokens = 0
        self._now_ms = 0
        self._keys = self._walk()
        self._is_clean = self._was_clean_so_far = False

    def on_placement(self, placement: Placement) -> None:
        self._placement, view = placement, placement.view
        self._is_clean = self._was_clean_so_far = False
        self._offered -= self._replica.owned
        if self._granted:
            slots, copies = placement.inherited(self._replica.node), placement.ring.copies
            inherited = {slot // copies for slot in slots}
            for partition, (slot, generation) in list(self._granted.items()):
                # If this node inherited the partition instead, the source may have accepted more
                # writes since the promise. The partition is then rebuilt from the other owners.
                if view.generation(slot) >= generation or partition in inherited:
                    del self._granted[partition]
        for partition, session in list(self._sessions.items()):
            if view.generation(session.slot) >= session.generation:
                del self._sessions[partition]

    @property
    def promised(self) -> frozenset[int]:
        return frozenset(self._granted)

    def is_current(self, grant: Grant) -> bool:
        return self._granted.get(grant.partition) == (grant.slot, grant.generation)

    def must_keep(self, partition: int) -> bool:
        """Return whether this node must keep its data of `partition` rather than clean it up."""
        return not self._may_remove(partition)

    def on_activity(self, partition: int, now_ms: int) -> None:
        session = self._sessions.get(partition)
        if session is not None:
            session.active_ms = now_ms

    def on_append_failed(self) -> None:
        """End the incoming transfers, so that their sources must compare the data again."""
        # A comparison may have seen undone writes, which the source would then not send.
        self._sessions.clear()

    def offered(self, partition: int, token: bytes) -> tuple[int, int] | None:
        """Look up the incoming transfer of `partition` whose session id is `token`.

        Returns (the replica's index in `Ring.slots`, the version number of its assignment to a
        node), or None if no such transfer is in progress.
        """
        session = self._sessions.get(partition)
        if session is None or session.token != token or partition in self._replica.owned:
            return None
        return session.slot, session.generation

    def on_offer(self, to: ReplyTo, message: Offer, now_ms: int) -> list[Effect]:
        refused = self._refused(message) if self._replica.dots.begun else LOG_NOT_READY
        if refused is not None:
            return [Reply(to, refused)]
        self._offered.add(message.partition)
        # The source would not send keys that a tree includes, even if they were undone or deleted.
        self._replica.forest.restart(message.partition)
        self._tokens += 1
        token = self._replica.dots.prefix + self._tokens.to_bytes(4, "big")
        self._sessions[message.partition] = TransferSession(
            message.slot, message.generation, token, now_ms
        )
        return [Reply(to, Offered(token))]

    def on_commit(self, to: ReplyTo, message: CommitTransfer) -> list[Effect]:
        if self._is_complete(message):  # the source asks whether it may delete its copy
            return [Reply(to, TransferCommitted())]
        session = self._sessions.get(message.partition)
        if session is None or session.token != message.token:
            return [Reply(to, UNKNOWN_TRANSFER)]
        refused = self._refused(message)
        if refused is not None:
            return [Reply(to, refused)]
        assert message.partition not in self._replica.owned
        self._granted[message.partition] = message.slot, message.generation
        self._committed[message.partition] = message.token
        return [Grant(to, message.partition, message.slot, message.generation)]

    def _is_complete(self, commit: CommitTransfer) -> bool:
        if self._placement is None or self._committed.get(commit.partition) != commit.token:
            return False
        return self._placement.view.generation(commit.slot) >= commit.generation

    def on_granted(self, grant: Grant, is_durable: bool) -> list[Effect]:
        if not self.is_current(grant):
            return [Reply(grant.to, UNKNOWN_TRANSFER)]
        if not is_durable:
            return [Reply(grant.to, GRANT_FAILED)]
        self._replica.doubted -= {grant.partition}
        return [Reply(grant.to, TransferCommitted(), self._replica.queue.last, durable=True)]

    @property
    def is_idle(self) -> bool:
        """Whether the last walk over the partitions of other nodes has found no key."""
        return self._is_clean

    def on_tick(self, now_ms: int, retried_ms: int = 0) -> list[Effect]:
        """Clean up some keys. Their puts are remembered from the wall time `retried_ms` on."""
        self._now_ms = now_ms
        changes, seen = Changes(), 0
        while seen < KEYS_PER_TICK and (found := next(self._keys)) is not None:
            self._remove_copies(*found, retried_ms, changes)
            seen += len(found[1])
        return [self._replica.record(changes)] if changes else []

    @property
    def strays(self) -> set[int]:
        """The partitions that this node does not own, but whose data it has yet to hand off."""
        maps, owned = self._replica.maps, self._replica.owned
        held = (partition for partition, keys in enumerate(maps) if keys)
        return {one for one in held if one not in owned and not self._was_given_away(one)}

    def _refused(self, message: Offer | CommitTransfer) -> Refused | None:
        if message.partition in self._replica.owned:
            return ALREADY_OWNED
        promised = self._granted.get(message.partition)
        if promised is not None and promised != (message.slot, message.generation):
            return ALREADY_RECEIVING
        return None

    def _may_remove(self, partition: int) -> bool:
        if partition in self._replica.owned or partition in self._granted:
            return False
        if partition in self._replica.unconfirmed:
            return False
        session = self._sessions.get(partition)
        if session is not None:
            if self._now_ms - session.active_ms < SESSION_MS:
                return False
            del self._sessions[partition]
        placement, me = self._placement, self._replica.node
        if placement is None or me in placement.view.removals:
            return False
        return not placement.is_requested(partition, me)

    def _walk(self) -> Iterator[tuple[int, list[bytes]] | None]:
        maps, owned, others = self._replica.maps, None, list[int]()
        while True:
            if owned is not self._replica.owned:
                owned = self._replica.owned
                others = sorted(frozenset(range(len(maps))) - owned)
            self._is_clean, self._was_clean_so_far = self._was_clean_so_far, True
            for at in range(0, len(others) or 1, PARTITIONS_PER_TICK):
                some = others[at : at + PARTITIONS_PER_TICK]
                for partition in compress(some, map(maps.__getitem__, some)):
                    self._is_clean = self._was_clean_so_far = False
                    yield from self._unneeded_copies(partition)
                yield None

    def _unneeded_copies(self, partition: int) -> Iterator[tuple[int, list[bytes]]]:
        if self._may_remove(partition):
            of, hinted = self._replica.maps[partition], self._replica.hints.of_key
            keys = list(filterfalse(hinted.__contains__, of))
            while keys and self._may_remove(partition):
                count = DELETED_PER_TICK if self._was_given_away(partition) else KEYS_PER_TICK
                yield partition, keys[:count]
                del keys[:count]

    def _remove_copies(
        self, partition: int, keys: list[bytes], retried_ms: int, changes: Changes
    ) -> None:
        assert partition not in self._replica.unconfirmed, "this may be the only copy"
        assert partition not in self._replica.owned and partition not in self._granted
        replica, states = self._replica, self._replica.maps[partition]
        keys = [key for key in keys if key in states and key not in replica.hints.of_key]
        if self._was_given_away(partition):
            replica.remove_block(partition, keys, retried_ms, changes)
        else:
            for key in keys:
                self._keep_for_owners(partition, key, states[key], changes)

    def _was_given_away(self, partition: int) -> bool:
        if partition in self._offered:  # the confirmation does not cover data received since
            return False
        # If the target has been replaced since, its copies may be lost.
        to, placement = self._replica.transferred_to.get(partition), self._placement
        return to is not None and placement is not None and not placement.view.removals.get(to)

    def _keep_for_owners(self, partition: int, key: bytes, state: bytes, changes: Changes) -> None:
        replica, placement = self._replica, self._placement
        assert placement is not None  # else `_may_remove` would be False
        changes.add(partition, key, state, state, b"")
        for owner in placement.ring.owners(partition):
            replica.hints.add(owner, key, partition, len(state))
