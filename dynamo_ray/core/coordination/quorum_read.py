"""A coordinator's attempt to read exact keys from their owners, without a proposer."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from dynamo_ray.core.messages.exact import FetchedExact
from dynamo_ray.core.messages.readings import AgreedValue, agreed_value


class QuorumRead:
    """Collects the first majority of replies to a FetchExact. Any failure ends the attempt."""

    __slots__ = ("_quorum", "_replies", "is_over", "rows")

    def __init__(self, rows: Sequence[int], quorum: int) -> None:
        self.rows = rows
        self.is_over = False
        self._quorum = quorum
        self._replies: list[FetchedExact] = []

    @property
    def has_majority(self) -> bool:
        return len(self._replies) == self._quorum

    def on_end(self, end: Any) -> None:
        """Count an owner's reply, or end the attempt if `end` is anything else."""
        is_reply = isinstance(end, FetchedExact) and len(end.readings) == len(self.rows)
        if is_reply:
            self._replies.append(end)
        self.is_over = not is_reply or self.has_majority

    def agreed(self) -> Iterator[tuple[int, AgreedValue]]:
        """Yield each row on which a majority agrees, with its value."""
        if not self.has_majority:
            return
        readings = zip(*[reply.readings for reply in self._replies], strict=True)
        ages_ms = zip(*[reply.ages_ms for reply in self._replies], strict=True)
        for row, value in zip(self.rows, map(agreed_value, readings, ages_ms), strict=True):
            if value is not None:
                yield row, value


class ReadCall(NamedTuple):
    node: bytes
    read: QuorumRead
