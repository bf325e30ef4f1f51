"""Types for the results that the fast path in C (native/node/) returns for a batch of requests.

The fast path handles reads, writes and merges, unless they involve a retry or a limit. It gives
the same results as the Python code in replica/replica.py, which handles all other requests.
"""

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple, Protocol

from dynamo_ray.core.messages.effects import Persist


class Serving(IntEnum):
    """The kinds of request that a node's fast path in C may now answer without calling Python."""

    REFUSED = 0
    WRITES_ONLY = 1  # a read could show a change that is not in the log yet
    READS_AND_WRITES = 2


class FastChanges(Protocol):
    """The changes that C code made to keys, as parallel sequences with one item per change.

    `before` and `after` are a key's old and new state, and `owners` the nodes for which the key had
    handoff hints. `records` and `hints` hold what is written to the log.
    """

    @property
    def partitions(self) -> Sequence[int]: ...
    @property
    def keys(self) -> Sequence[bytes]: ...
    @property
    def before(self) -> Sequence[bytes | None]: ...
    @property
    def after(self) -> Sequence[bytes | None]: ...
    @property
    def owners(self) -> Sequence[bytes]: ...
    @property
    def records(self) -> Sequence[bytes | None]: ...
    @property
    def hints(self) -> Sequence[bytes]: ...

    @property
    def hinted(self) -> Sequence[tuple[bytes, bytes, int, int]]:
        """The new hints for hinted handoff, each as (owner, key, partition, size).

        The caller must register each one with `Hints.add`.
        """

    @property
    def growth(self) -> int: ...

    @property
    def size(self) -> int: ...


def fast_record(position: int, changes: FastChanges) -> Persist:
    """Return the log record for `changes` made by C code, without copying them out of C memory."""
    return Persist(position, changes.partitions, changes.keys, changes.records, changes.hints)


class FastResults(NamedTuple):
    """The replies and the changes that the fast path produced for a batch of requests.

    reads        the encoded replies to the requests that changed nothing, concatenated
    read_keys    for each of those replies: its call id, its end offset in `reads`, its keys
    writes       the other encoded replies, which may be sent only once `changes` is logged
    write_calls  the call ids of the replies in `writes`
    changes      the changes made to keys, or None if there were none
    """

    reads: bytes
    read_keys: Sequence[tuple[int, int, list[bytes]]]
    writes: bytes
    write_calls: Sequence[int]
    changes: FastChanges | None
