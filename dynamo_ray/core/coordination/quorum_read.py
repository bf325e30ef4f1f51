"""A coordinator's attempt to read linearizable keys from a majority, without a Paxos round."""

from collections.abc import Sequence
from typing import NamedTuple

from dynamo_ray.core.coordination.combined_reply import CallResult
from dynamo_ray.core.messages.exact import FetchedExact
from dynamo_ray.core.messages.read_replies import AgreedValue, agreed_value, most_common


class QuorumRead:
    """Collects the owners' replies to a read of linearizable keys, until a majority agrees.

    Gives up if a request fails or agreement is impossible. Keys not in `agreed` need a Paxos round.
    """

    __slots__ = ("_max_replies", "_quorum", "agreed", "is_over", "replies", "rows")

    def __init__(self, rows: Sequence[int], quorum: int, max_replies: int) -> None:
        self.rows = rows
        self.replies: list[FetchedExact] = []
        self.agreed: dict[int, AgreedValue] = {}
        self.is_over = False
        self._quorum, self._max_replies = quorum, max_replies

    @property
    def has_majority(self) -> bool:
        return len(self.replies) >= self._quorum

    def on_end(self, result: CallResult | None) -> None:
        """Count an owner's reply to the quorum read. A failure or invalid reply ends the read."""
        if not isinstance(result, FetchedExact) or len(result.read_replies) != len(self.rows):
            self.is_over = True
            return
        self.replies.append(result)
        if self.has_majority:
            self._compare()

    def _compare(self) -> None:
        assert self.has_majority and not self.is_over
        by_row = zip(*[reply.read_replies for reply in self.replies], strict=True)
        ages_by_row = zip(*[reply.ages_ms for reply in self.replies], strict=True)
        self.agreed, is_hopeless = {}, False
        for row, read_replies, all_ages_ms in zip(self.rows, by_row, ages_by_row, strict=True):
            read_reply, ages_ms = most_common(read_replies, all_ages_ms)
            if len(ages_ms) < self._quorum:
                # An owner that missed a write is outvoted by the replies that are still due.
                is_hopeless |= len(ages_ms) + self._max_replies - len(read_replies) < self._quorum
            elif (value := agreed_value(read_reply, max(ages_ms))) is not None:
                self.agreed[row] = value
            else:
                is_hopeless = True
        self.is_over = is_hopeless or len(self.agreed) == len(self.rows)


class ReadCall(NamedTuple):
    node: bytes
    read: QuorumRead
