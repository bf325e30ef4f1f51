"""Tracks a Paxos proposer's unfinished operations, and collects their results into replies."""

from dataclasses import dataclass

from dynamo_ray.core.exact.content import (
    TIME,
    Content,
    ExactOperation,
    Result,
    is_ahead_of_key,
    oldest_usable_ms,
    usable_ms,
)
from dynamo_ray.core.messages.effects import Reply, ReplyTo
from dynamo_ray.core.messages.exact import ExactDone, Operate
from dynamo_ray.core.messages.messages import Code, Failure

TOO_OLD = "the operation is too old: the owners no longer remember whether it was already applied"
CLOCK_AHEAD = (
    "the client's system clock is more than a day ahead of the cluster's; correct the time"
)


class PendingRequest:
    def __init__(self, to: ReplyTo, message: Operate, expires_ms: int) -> None:
        self.to = to
        self.expires_ms = expires_ms
        count = len(message.keys)
        self._left = count
        self._outcomes, self._versions = [0] * count, [0] * count
        self._values: list[bytes | None] = [None] * count
        self._left_ms = [0] * count
        self._clock = 0
        self._failures: list[Failure] = []

    def on_result(self, row: int, answer: Result, left_ms: int, clock: int) -> list[Reply]:
        assert answer.outcome is not None
        self._outcomes[row], self._versions[row] = int(answer.outcome), answer.version
        self._values[row], self._left_ms[row] = answer.value, left_ms
        return self._on_finished(clock)

    def on_failure(self, failure: Failure, clock: int) -> list[Reply]:
        self._failures.append(failure)
        return self._on_finished(clock)

    def _on_finished(self, clock: int) -> list[Reply]:
        """Count one finished operation. After the last one, return the reply to the coordinator."""
        self._clock = max(self._clock, clock)
        self._left -= 1
        assert self._left >= 0, "each operation has one result"
        if self._left:
            return []
        columns = self._outcomes, self._versions, self._values, self._left_ms
        return [Reply(self.to, ExactDone(*columns, self._clock, tuple(sorted(self._failures))))]


@dataclass(slots=True, eq=False, repr=False)
class PendingOperation:
    """A client's operation on a linearizable key that the Paxos proposer has not finished yet."""

    request: PendingRequest
    row: int
    operation: ExactOperation
    is_proposed: bool = False  # it was sent in a Paxos accept, so it may take effect
    is_finished: bool = False

    def fail(self, code: Code, required: int, received: int, text: str = "") -> list[Reply]:
        """Report the operation as failed with `code`, or as UNKNOWN if it may still take effect.

        `required` is the quorum size, and `received` is the number of owners that could vote.
        """
        if self.is_finished:
            return []
        self.is_finished = True
        if self.is_proposed:
            code = Code.UNKNOWN
        return self.request.on_failure(Failure(self.row, code, required, received, text), 0)

    def end(self, result: Result, left_ms: int, content: Content, wall_ms: int) -> list[Reply]:
        """Record the operation's result. Return the request's reply if it is now complete.

        `left_ms` is the value's remaining TTL, and `content` is what the key now holds.
        """
        if self.is_finished:
            return []
        self.is_finished = True
        # The reply includes this time, so that the client uses later ids from now on.
        (clock,) = TIME.unpack_from(max(content.forgotten, self.operation.id))
        if result.outcome is not None:
            return self.request.on_result(self.row, result, left_ms, clock)
        id_ = self.operation.id
        again_ms, text = usable_ms(content, id_, wall_ms), TOO_OLD
        clock = max(clock, oldest_usable_ms(content, id_))
        if is_ahead_of_key(content, id_, wall_ms):
            clock, text = again_ms, CLOCK_AHEAD
        if self.is_proposed:
            return self.request.on_failure(Failure(self.row, Code.UNKNOWN, 0, 0, text), clock)
        return self.request.on_failure(Failure(self.row, Code.EXPIRED, again_ms, 0, text), clock)


def operation_at(message: Operate, row: int) -> ExactOperation:
    write = message.kinds[row], message.values[row], message.conditions[row], message.ttls_ms[row]
    return ExactOperation(*write, message.ids[row], message.settled_ms, message.again)
