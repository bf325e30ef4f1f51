"""Deletes the keys that FLUSHDB or FLUSHALL has listed."""

import asyncio
from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple

from dynamo_ray.add_ons.redis.logic.batch_queues import WRITES, PlainWrite
from dynamo_ray.add_ons.redis.logic.budget import Budget
from dynamo_ray.add_ons.redis.logic.cell import Cell, CommandError
from dynamo_ray.add_ons.redis.logic.jobs import Job, QuickJob, Step, Words
from dynamo_ray.add_ons.redis.logic.own_keys import may_be_own
from dynamo_ray.add_ons.redis.replies import Reply
from dynamo_ray.add_ons.redis.store import Store
from dynamo_ray.core.client.exact import MAX_KEYS
from dynamo_ray.core.messages.exact import Kind
from dynamo_ray.process import runtime

# The scheduler sends this many without waiting, so other clients' writes find no queue of deletes.
KEYS_AT_ONCE = WRITES.max_fresh * MAX_KEYS
# With a condition, as DEL has for its count, each key with a TTL would need a full Paxos round.
DELETE = Kind.DELETE, None, None, 0


class Deletion:
    """Deletes keys in the background, in groups, and stops after a group with an error.

    done      gets the first error, or None, once no delete is in flight
    _unsent   the keys of the later groups
    _open     how many deletes of the current group are in flight
    _deadline the monotonic time after which those are not tried again
    """

    def __init__(self, store: Store, keys: Sequence[bytes]) -> None:
        self.done: asyncio.Future[CommandError | None] = asyncio.Future()
        self._store, self._unsent = store, iter(keys)
        self._error: CommandError | None = None
        self._send_group()

    def job_for(self, key: bytes) -> Job:
        steps = [Step(key, _delete, (), True)]
        return QuickJob(steps, Budget(self._store.budgets), self._on_replies, self._deadline)

    def on_ended(self) -> None:
        self._open -= 1
        if not self._open and not self.done.cancelled():
            self._send_group()

    def _on_replies(self, replies: list[Reply]) -> None:
        if isinstance(replies[0], CommandError):
            self._error = self._error or replies[0]
        self.on_ended()

    def _send_group(self) -> None:
        store, keys = self._store, [] if self._error else [*islice(self._unsent, KEYS_AT_ONCE)]
        self._open: int = len(keys)
        self._deadline: float = runtime.monotonic() + store.timeout_s
        for key in keys:
            if may_be_own(key):  # only its value can tell, which may have changed since the listing
                store.add_job(self.job_for(key))
            else:
                store.add_plain(PlainWrite(key, DELETE, self._deadline, _Sender(self, key)))
        if not keys:
            self.done.set_result(self._error)


class _Sender(NamedTuple):
    """The PlainSender of one key's delete."""

    deletion: Deletion
    key: bytes

    def as_job(self) -> Job:
        return self.deletion.job_for(self.key)

    def on_applied(self, total: bytes | None) -> None:
        self.deletion.on_ended()


def _delete(cell: Cell, words: Words) -> None:
    if not cell.is_own:
        cell.delete()
