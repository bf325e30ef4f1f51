"""Lists the exact keys of a partition by merging pages from a majority of its owners.

A write to an exact key is acknowledged only after a majority has accepted it. Any two majorities
overlap, so at least one of the owners that are read has each acknowledged key. An owner counts only
if it has all votes of its slot and agrees on the epoch (rules one-vote-history and same-ring).

The listing returns no values. Each value must be read with a separate linearizable get.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from dynamo_ray.core.reading.following import StaleRingRetries
from dynamo_ray.core.reading.sweep import FetchView, OtherOwners, Page, RequestPage
from dynamo_ray.core.values import value


class ExactRow(NamedTuple):
    key: bytes
    value: bytes
    version: int
    left_ms: int


@value
class Unsupported:
    """Returned in place of a page if the node's release does not support the request."""


@value
class Listed:
    """Effect: deliver the next sorted exact keys of a listing.

    `marks[i]` maps each owner that has key i to its encoded summary of that key (ballot, version
    and size). `incomplete` lists the owners that did not reply, refused, or lack votes.
    """

    keys: Sequence[bytes]
    marks: Sequence[Mapping[bytes, bytes]]
    incomplete: Sequence[bytes]


@value
class TooFewOwners:
    """Effect: the listing has failed, because fewer than a majority of owners could be read.

    `incomplete` lists the owners that did not reply, refused, or lack votes. `is_lost` is True if a
    majority lacks votes, in which case the partition cannot recover without an operator.
    """

    incomplete: Sequence[bytes]
    is_lost: bool = False


Effect = RequestPage | FetchView | Listed | TooFewOwners
Answer = Page | OtherOwners | Unsupported | None


class Listing:
    """The state machine that lists the exact keys of one partition, page by page."""

    def __init__(self, owners: Sequence[bytes], epoch: bytes, is_patient: bool = True) -> None:
        self._owners, self._epoch, self._is_patient = owners, epoch, is_patient
        self._retries = StaleRingRetries()
        self._after = b""

    def start(self) -> list[Effect]:
        return [RequestPage(node, self._after, self._epoch) for node in self._owners]

    def on_ring(self, _: Sequence[bytes], owners: Sequence[bytes], epoch: bytes) -> list[Effect]:
        self._owners, self._epoch = owners, epoch
        return self.start()

    def on_pages(self, pages: Mapping[bytes, Answer]) -> list[Effect]:
        most_without = len(self._owners) // 2
        if sum(isinstance(page, Unsupported) for page in pages.values()) > most_without:
            return []
        whole = {node: p for node, p in pages.items() if isinstance(p, Page) and p.complete}
        refusing = [node for node, page in pages.items() if isinstance(page, OtherOwners)]
        may_come = [node for node, page in pages.items() if isinstance(page, Page | OtherOwners)]
        is_short = len(whole) <= most_without
        waits = is_short and self._is_patient and len(may_come) > most_without
        pause_s = self._retries.pause_s(self._epoch) if refusing or waits else None
        if pause_s is not None:
            return [FetchView(refusing, pause_s)]
        incomplete = [node for node in self._owners if node not in whole]
        if is_short:
            heirs = sum(isinstance(page, Page) and not page.complete for page in pages.values())
            return [TooFewOwners(incomplete, heirs > most_without)]
        end = min((page.keys[-1] for page in whole.values() if not page.last), default=None)
        listed = _listed(whole, end, incomplete)
        if end is None:
            return [listed]
        self._after = end
        return [listed, *self.start()]


def _listed(pages: Mapping[bytes, Page], end: bytes | None, incomplete: Sequence[bytes]) -> Listed:
    held: dict[bytes, dict[bytes, bytes]] = {}
    for node, page in pages.items():
        count = len(page.keys) if end is None else bisect_right(page.keys, end)
        for key, mark in islice(zip(page.keys, page.states, strict=True), count):
            held.setdefault(key, {})[node] = mark
    keys = sorted(held)
    return Listed(keys, [held[key] for key in keys], incomplete)
