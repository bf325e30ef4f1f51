"""Types for the results that the fast path in C (native/node.c) returns for a batch of requests.

The fast path handles mints, merges and fetches of states with one writer and one version. Its
replies and side effects are identical to those of the state machine, which handles all the rest.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol


class Changed(Protocol):
    """The changes that the fast path made to keys, as parallel sequences with one row each."""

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
    def growth(self) -> int: ...

    @property
    def size(self) -> int: ...


class FastResults(NamedTuple):
    """The encoded replies and the changes that the fast path produced for a batch of requests.

    `reads` holds the reply frames of requests that changed nothing. For each of those frames,
    `read_keys` has (call id, end offset in `reads`, keys read). `writes` holds the other reply
    frames, which must wait until `changes` is logged, and `write_calls` has their call ids.
    """

    reads: bytes
    read_keys: Sequence[tuple[int, int, list[bytes]]]
    writes: bytes
    write_calls: Sequence[int]
    changes: Changed | None
