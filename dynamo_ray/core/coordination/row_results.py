"""Collects the per-key results of a client's request. A row is one key and its arguments."""

from abc import ABC, abstractmethod
from collections.abc import Iterable

from dynamo_ray.core.messages.messages import Code, Failure
from dynamo_ray.core.messages.unions import ClientReply, ClientRequest
from dynamo_ray.core.settings import Limits

QUEUE_TIMEOUT = (
    "the request timed out in the coordinator's queue, because the cluster is overloaded"
)


class RowResults(ABC):
    """Collects one result per key of a request. `left` holds the indexes of unfinished keys."""

    def __init__(self, message: ClientRequest, limits: Limits) -> None:
        self.left = set(range(len(message.keys)))
        self._failures: list[Failure] = []
        keys, most = message.keys, limits.key_bytes
        if b"" in keys or max(map(len, keys), default=0) > most:
            for row, key in enumerate(keys):
                if not 0 < len(key) <= most:
                    self.fail(row, Failure(row, Code.KEY_SIZE, most, len(key)))
        values, most = getattr(message, "values", ()), limits.value_bytes
        if max(map(len, filter(None, values)), default=0) > most:
            for row in sorted(self.left):
                if len(values[row] or b"") > most:
                    self.fail(row, Failure(row, Code.VALUE_SIZE, most, len(values[row])))

    def fail(self, row: int, why: Failure) -> None:
        assert row in self.left, "each key has one result"
        self.left.discard(row)
        self._failures.append(why._replace(index=row))

    def on_not_started(self, rows: Iterable[int], copies: int) -> None:
        for row in rows:
            code = Code.UNKNOWN if self.maybe_applied(row) else Code.OVERLOADED
            self.fail(row, Failure(row, code, copies, 0, QUEUE_TIMEOUT))

    def maybe_applied(self, row: int) -> bool:
        """True if the write at index `row` may take effect although no node has confirmed it."""
        return False

    @abstractmethod
    def reply(self, wall_ms: int) -> ClientReply:
        """Return the reply to the client. Called once every key has a result."""
