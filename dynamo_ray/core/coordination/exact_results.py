"""Collects the results of a client's operations on exact (linearizable) keys at a coordinator.

The coordinator may send an operation to several owners in turn. It still takes effect at most once,
because the key stores the ids of applied operations.
"""

from collections.abc import Sequence

from dynamo_ray.core.coordination.row_results import RowResults
from dynamo_ray.core.messages.exact import (
    READS,
    ClientExact,
    ExactDone,
    FetchExact,
    Operate,
    Outcome,
)
from dynamo_ray.core.messages.read_replies import AgreedValue
from dynamo_ray.core.settings import Limits


class ExactResults(RowResults):
    """Collects the result of each operation in a client's request for linearizable keys.

    `copies[i]` counts the attempts to run operation i that may still take effect. No new attempt
    starts after the monotonic time `retry_until`.
    """

    def __init__(
        self, message: ClientExact, limits: Limits, partitions: Sequence[int], retry_until: float
    ) -> None:
        super().__init__(message, limits)
        count = len(message.keys)
        self.message = message
        self._max_bytes = limits.batch_bytes
        self.partitions = partitions
        self.retry_until = retry_until
        self.copies = [int(message.again)] * count
        self.clock = 0
        self._outcomes, self._versions, self._left_ms = [0] * count, [0] * count, [0] * count
        self._values: list[bytes | None] = [None] * count

    def end(self, row: int, done: ExactDone, at: int) -> None:
        assert row in self.left, "each operation has one result"
        self.left.discard(row)
        self._outcomes[row], self._versions[row] = done.outcomes[at], done.versions[at]
        self._values[row], self._left_ms[row] = done.values[at], done.left_ms[at]

    def end_read(self, row: int, agreed: AgreedValue) -> None:
        assert row in self.left
        self.left.discard(row)
        self._versions[row], self._values[row], self._left_ms[row] = agreed

    def is_read(self, row: int) -> bool:
        return self.message.kinds[row] in READS

    def maybe_applied(self, row: int) -> bool:
        return self.copies[row] > 0 and not self.is_read(row)

    def size(self, rows: Sequence[int]) -> int:
        return sum(len(self._values[row] or b"") for row in rows)

    def fetch(self, rows: Sequence[int]) -> FetchExact:
        keys, partitions = self.message.keys, self.partitions
        return FetchExact([keys[row] for row in rows], [partitions[row] for row in rows])

    def operate(self, rows: Sequence[int]) -> Operate:
        message = self.message
        return Operate(
            [message.keys[row] for row in rows],
            [self.partitions[row] for row in rows],
            [message.kinds[row] for row in rows],
            [message.values[row] for row in rows],
            [message.conditions[row] for row in rows],
            [message.ttls_ms[row] for row in rows],
            [message.ids[row] for row in rows],
            message.settled_ms,
            again=any(self.copies[row] for row in rows),
        )

    def reply(self, wall_ms: int = 0) -> ExactDone:
        assert not self.left
        refused = [row for row, outcome in enumerate(self._outcomes) if outcome != Outcome.DONE]
        if self.size(refused) > self._max_bytes:
            for row in refused:
                self._values[row] = None
        columns = self._outcomes, self._versions, self._values, self._left_ms
        return ExactDone(*columns, self.clock, tuple(sorted(self._failures)))
