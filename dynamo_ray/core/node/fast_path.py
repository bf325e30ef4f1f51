"""Decides what a node's C code may do, and tells the node what that code has done.

The C code applies a batch of requests to the replica's tables. The batch then ends in one of these
ways, which all keep the rules of held_replies.py:

    the C code appends and replies by itself    `may_log_at_once`, then `on_inline_logged`
    it has only reads, and all is logged        `ready_replies`
    the server appends and replies at once      `log_record`, then `on_logged`
    otherwise, its replies wait like any other  `on_batch`
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from dynamo_ray.core.exact.registers import KeyRef
from dynamo_ray.core.messages.effects import (
    Effect,
    NodeEffect,
    Persist,
    ReplyTo,
)
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.replica.fast_path import FastChanges, FastResults, fast_record
from dynamo_ray.core.replica.fingerprints import Fingerprints
from dynamo_ray.core.replica.forest import Hasher
from dynamo_ray.core.replica.importer import Importer

Handler = Callable[..., Sequence[Effect]]


class PaxosHandlers(NamedTuple):
    """The functions and state that the C code uses for a batched write of exact keys."""

    on_operate: Handler
    on_accept: Handler
    on_accepted: Handler
    on_synced: Handler
    touched: dict[KeyRef, None]


class FastPathHooks:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._replica = node.replica
        self._replies = node.replies
        self._background = node.background

    @property
    def is_allowed(self) -> bool:
        """Whether the C code may serve, which knows nothing of removed, closed or full nodes."""
        is_open = not self._node.is_removed and not self._background.emptying.is_closed
        admission = self._node.admission
        return is_open and admission.has_capacity and not admission.is_log_stuck

    @property
    def may_reply_at_once(self) -> bool:
        """Whether every change in memory is logged, so that reads need not wait for the log."""
        return self._replica.queue.is_empty

    @property
    def may_log_at_once(self) -> bool:
        """Whether writes may be appended and acknowledged now, because nothing is ahead of them."""
        replies = self._replies
        if replies.waiting or replies.answers_after_fsync:
            return False
        return replies.appended >= self._replica.queue.last

    @property
    def room_for_puts(self) -> int:
        """The number of further put ids that the C code may record before it reports."""
        return self._replica.puts.room

    def on_inline_served(self) -> None:
        self._background.is_quiet = False

    def on_inline_logged(self, changes: FastChanges) -> int:
        """Register writes that the C code has logged and acknowledged. Return their position."""
        self._replies.on_logged_at_once(changes, self._replica.queue.next)
        return self._replies.appended

    def ready_replies(self, done: FastResults) -> bytes:
        """Return the encoded replies to a batch of reads, or b"" if they must wait for the log."""
        self._background.is_quiet = False
        # A read may have seen an unlogged write, from this batch or an earlier one.
        return done.reads if done.changes is None and self.may_reply_at_once else b""

    def log_record(self, done: FastResults) -> Persist | None:
        """Return the record of a batch if it may be appended at once, or else None.

        If that append fails, the caller must call `on_batch`, and then `Node.on_append_failed`.
        """
        if done.changes is None or not self.may_log_at_once:
            return None
        return fast_record(self._replica.queue.next, done.changes)

    def on_logged(self, done: FastResults, record: Persist) -> bytes:
        """Note that a batch's `log_record` is appended, and return its encoded replies."""
        assert not self._replies.answers_after_fsync and record.position > self._replies.appended
        assert done.changes is not None
        self._background.is_quiet = False
        self._replies.on_logged_at_once(done.changes, record.position)
        return done.reads + done.writes

    def on_batch(self, to: ReplyTo, done: FastResults) -> list[NodeEffect]:
        """Queue a batch's record and replies."""
        self._background.is_quiet = False
        return self._node.finish(self._replica.on_fast_path(to, done))

    def use_for_repair(
        self, hasher: Hasher, fingerprints: Fingerprints, importer: Importer
    ) -> None:
        """Replace the replica's ways to hash, compare and merge blocks by those of the C code."""
        self._replica.forest.hasher = hasher
        self._replica.fingerprints = fingerprints
        self._replica.importer = importer

    # ---- exact keys

    def paxos_handlers(self) -> PaxosHandlers | None:
        """Return the handlers, or None if the C code may not write exact keys now."""
        owner = self._node.exact
        if owner is None or self._node.exact_keys.pending:
            return None
        votes = owner.registers
        on_accept = owner.proposer.on_accept
        return PaxosHandlers(
            owner.on_operate, on_accept, owner.on_accepted, votes.on_synced, votes.touched
        )

    def on_exact_effects(self, effects: Sequence[Effect]) -> list[NodeEffect]:
        """Process the Paxos messages and records that the C code has left to Python."""
        assert self._node.exact is not None
        return self._node.finish(self._node.exact.route_local(effects))
