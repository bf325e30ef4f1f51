"""Retries failed log appends on every tick, if the durability level is `memory`.

At this level, writes are acknowledged before they are logged, so they cannot be rolled back.
"""

# Until the retried append is fsynced, the node confirms no write as durable. A stand-in deletes its
# copy when it gets such a confirmation, so a false one could lose data (rule durable-release).

from collections import deque

from dynamo_ray.core.messages.effects import Persist
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.replica.unpersisted import Changes

NEVER = 1 << 62
# Limit on the log's backlog. A graceful stop must write it out, which takes about a second.
MAX_BYTES = 16 << 20


class LogBacklog:
    def __init__(self) -> None:
        self._pending: deque[Persist] = deque()
        self._bytes = 0
        self._failed_keys: dict[bytes, int] = {}
        self._retry_position = 0

    @property
    def needs_retry(self) -> bool:
        return bool(self._failed_keys)

    @property
    def is_over_limit(self) -> bool:
        return self._bytes > MAX_BYTES

    @property
    def due(self) -> int:
        """The log position that must be fsynced before the node may confirm any write as durable.

        When an append fails, the node logs its keys again later. This is the position of the last
        such retry. It is NEVER while a retry is still to come, and 0 if no append has failed.
        """
        # This is where the last failed append was retried, or 0 if none failed. Until the retry,
        # its keys have no position in the log.
        return NEVER if self._failed_keys else self._retry_position

    def on_persist(self, record: Persist) -> None:
        assert not self._pending or self._pending[-1].position < record.position
        self._pending.append(record)
        self._bytes += _size_of(record)

    def on_appended(self, position: int) -> None:
        while self._pending and self._pending[0].position <= position:
            self._bytes -= _size_of(self._pending.popleft())
        assert self._bytes >= 0

    def on_append_failed(self) -> None:
        for record in self._pending:
            self._failed_keys.update(zip(record.keys, record.partitions, strict=True))
        self._pending.clear()
        self._bytes = 0

    def retry(self, replica: Replica) -> list[Persist]:
        if not self._failed_keys:
            return []
        keys, partitions = list(self._failed_keys), list(self._failed_keys.values())
        self._failed_keys = {}
        self._retry_position = replica.queue.add(Changes())
        states = [replica.maps[p].get(key) for key, p in zip(keys, partitions, strict=True)]
        hints = [replica.hints.of(key) for key in keys]
        return [Persist(self._retry_position, partitions, keys, states, hints)]


def _size_of(record: Persist) -> int:
    return sum(map(len, filter(None, record.states)))
