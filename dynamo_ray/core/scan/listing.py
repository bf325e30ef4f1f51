"""Lists a partition's linearizable keys, without values, by merging its owners' listings.

A majority of owners has accepted each acknowledged write, so any majority has every such key. An
owner that may have lost data does not count towards the majority.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from dynamo_ray.core.scan.partition_scan import EpochMismatch, FetchView, Page, RequestPage
from dynamo_ray.core.scan.retries import StaleRingRetries
from dynamo_ray.core.values import value


class ExactRow(NamedTuple):
    key: bytes
    value: bytes
    version: int
    left_ms: int


@value
class Unsupported:
    """Indicates that a node runs a release that is too old to list its keys."""


@value
class Listed:
    """Effect: pass the next page of a partition's linearizable keys, sorted, to the caller.

    `incomplete` lists the owners that were left out, because they failed or may have lost data.
    """

    keys: Sequence[bytes]
    summaries: Sequence[Mapping[bytes, bytes]]  # per key: owner -> encoded ballot, version and size
    incomplete: Sequence[bytes]


@value
class TooFewOwners:
    """Effect: report that no majority of owners could list a partition's linearizable keys.

    `incomplete` lists the owners that failed or may have lost data. `is_lost` is True if a majority
    may have lost data. Only an operator can then recover the partition.
    """

    incomplete: Sequence[bytes]
    is_lost: bool = False


ListingEffect = RequestPage | FetchView | Listed | TooFewOwners
Answer = Page | EpochMismatch | Unsupported | None


class ExactListing:
    """The state machine that lists the linearizable keys of one partition, page by page."""

    def __init__(self, owners: Sequence[bytes], epoch: bytes, may_wait: bool = True) -> None:
        self._owners, self._epoch, self._may_wait = owners, epoch, may_wait
        self._retries = StaleRingRetries()
        self._after = b""

    def start(self) -> list[ListingEffect]:
        return [RequestPage(node, self._after, self._epoch) for node in self._owners]

    def on_ring(
        self, _: Sequence[bytes], owners: Sequence[bytes], epoch: bytes
    ) -> list[ListingEffect]:
        self._owners, self._epoch = owners, epoch
        return self.start()

    def on_pages(self, pages: Mapping[bytes, Answer]) -> list[ListingEffect]:
        most_without = len(self._owners) // 2
        if sum(isinstance(page, Unsupported) for page in pages.values()) > most_without:
            return []
        whole = {node: p for node, p in pages.items() if isinstance(p, Page) and p.complete}
        refusing = [node for node, page in pages.items() if isinstance(page, EpochMismatch)]
        may_come = [node for node, page in pages.items() if isinstance(page, Page | EpochMismatch)]
        is_short = len(whole) <= most_without
        waits = is_short and self._may_wait and len(may_come) > most_without
        pause_s = self._retries.pause_s(self._epoch) if refusing or waits else None
        if pause_s is not None:
            return [FetchView(refusing, pause_s)]
        incomplete = [node for node in self._owners if node not in whole]
        if is_short:
            recovering = sum(
                isinstance(page, Page) and not page.complete for page in pages.values()
            )
            return [TooFewOwners(incomplete, recovering > most_without)]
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
        for key, summary in islice(zip(page.keys, page.states, strict=True), count):
            held.setdefault(key, {})[node] = summary
    keys = sorted(held)
    return Listed(keys, [held[key] for key in keys], incomplete)
