"""Holds a node's replies until its log has what they show (rule persist-first).

A write changes the memory first, and its record then gets the next position in the log. A reply
names, in `after`, the position of the last change of its keys that may still be lost. So a get
waits too if it has seen such a change, and otherwise leaves at once. At `memory`, no get waits.

    changed in memory ──append──► appended ──fsync──► synced
           │                          │                  │
        `memory`                  `written`           `synced`    the level whose replies leave here

There are two exceptions:

- A `durable` reply waits for the fsync at every level, because its receiver may then delete its own
  copy (rule durable-release).
- At `memory`, writes wait for their append while the log is over 16 MiB behind (unlogged.py).

A reply has no time-out here. If an append fails, the node rolls back all unlogged changes and
refuses the replies that show them, also those of gets. At `memory` it appends them again later, and
refuses only `durable` replies. If an fsync fails, the process exits.

Votes on exact keys always wait for the fsync of their own log (core/exact/registers.py).
"""

from collections.abc import Iterator

from dynamo_ray.core.messages.effects import (
    Fsync,
    NodeEffect,
    Persist,
    Reply,
)
from dynamo_ray.core.node.unlogged import LogBacklog
from dynamo_ray.core.node.write_admission import READ_ONLY
from dynamo_ray.core.replica.fast_path import FastChanges
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Durability


class HeldReplies:
    """The replies that wait for the log of ordinary keys, and how far that log has come.

    waiting       the replies that are not due yet; each waits for a record that exists
    appended      the last position that has reached the operating system
    synced        the last position that is fsynced. Both positions only grow
    backlog       at `memory`, the acknowledged records that are not yet appended. After a failed
                  append, no reply counts as fsynced before `backlog.due`, their new position
    copy_refusal  why the node may not acknowledge copies yet, or None
    """

    def __init__(self, replica: Replica, durability: Durability) -> None:
        self._replica = replica
        self.answers_at_once = durability.answers_after == "change"
        self.answers_after_fsync = durability.answers_after == "fsync"
        self.waiting: list[Reply] = []
        self.appended = 0
        self.synced = 0
        self.backlog = LogBacklog()
        # Until the first incarnation, the log may end with a clean stop, which would hide the loss
        # of copies that were acknowledged but not logged (rule proven-copies).
        self.copy_refusal = READ_ONLY if self.answers_at_once else None

    def is_due(self, reply: Reply) -> bool:
        """Return whether a reply may leave now."""
        if reply.durable or self.answers_after_fsync:
            return max(reply.after, self.backlog.due) <= self.synced
        if self.answers_at_once and not self.backlog.is_over_limit:
            return True
        return reply.after <= self.appended

    @property
    def answerable(self) -> int:
        """The last position for which a client's write need not wait."""
        if self.answers_at_once and not self.backlog.is_over_limit:
            return self._replica.queue.last
        return self.synced if self.answers_after_fsync else self.appended

    def hold(self, reply: Reply) -> list[NodeEffect]:
        """Keep a reply that is not due. Return an Fsync if it lacks only that."""
        assert reply.after < self._replica.queue.next, "the awaited record exists"
        self.waiting.append(reply)
        return [Fsync()] if self._lacks_only_fsync(reply) else []

    def take_due(self) -> Iterator[Reply]:
        """Remove and yield the replies that are due. The caller may hold others meanwhile."""
        waiting = self.waiting
        self.waiting = []
        for reply in waiting:
            if self.is_due(reply):
                yield reply
            else:
                self.waiting.append(reply)

    def wanted_fsync(self) -> list[NodeEffect]:
        return [Fsync()] if any(map(self._lacks_only_fsync, self.waiting)) else []

    def _lacks_only_fsync(self, reply: Reply) -> bool:
        needs_fsync = reply.durable or self.answers_after_fsync
        return needs_fsync and max(reply.after, self.backlog.due) <= self.appended

    # ---- the way of a record. Once it is `persisted`, the replica can no longer roll it back.

    def on_persist(self, record: Persist) -> None:
        """Note that a record goes to the server, to be appended."""
        if self.answers_at_once:
            self._replica.on_persisted(record.position)
            self.backlog.on_persist(record)

    def on_appended(self, position: int) -> None:
        assert position < self._replica.queue.next
        self.appended = max(self.appended, position)
        if self.answers_at_once:
            self.backlog.on_appended(position)
        elif not self.answers_after_fsync:
            self._replica.on_persisted(position)

    def on_synced(self, position: int) -> None:
        self.synced = max(self.synced, position)
        self._replica.on_persisted(position)

    def on_logged_at_once(self, changes: FastChanges, position: int) -> None:
        """Note changes of the C code that were appended without a wait (fast_path.py)."""
        self._replica.on_logged(changes, position)
        self.appended = position

    # ---- failed appends

    def on_append_failed(self) -> None:
        self.backlog.on_append_failed()

    def take_unlogged(self) -> list[Reply]:
        """Remove and return the replies whose records have not been appended."""
        unlogged = [reply for reply in self.waiting if reply.after > self.appended]
        self.waiting = [reply for reply in self.waiting if reply.after <= self.appended]
        return unlogged

    def retry_appends(self) -> list[Persist]:
        return self.backlog.retry(self._replica)

    def on_incarnation(self) -> None:
        self.copy_refusal = None
