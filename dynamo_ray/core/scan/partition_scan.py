"""Reads a whole partition from its owners and stand-ins (fallback replicas), and merges the states.

A stand-in deletes a key once it has delivered it to the owner. To avoid missing a key that is
delivered during the read, each range of keys is read from the stand-ins first, then the owners. If
the owners change, the current range is read again from the new owners.

The result is not a consistent snapshot across keys. Nodes that could not be read are reported,
because a write that only they hold is missing from the result.
"""

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field
from enum import Enum, auto
from itertools import compress
from operator import ne

from dynamo_ray.core.scan.retries import StaleRingRetries
from dynamo_ray.core.values import value
from dynamo_ray.core.versions.merge import merge


@value
class Page:
    """A page of a node's sorted keys of a partition, with their states.

    `last` is True on the final page. `complete` is False if the node may lack acknowledged writes.
    """

    keys: Sequence[bytes]
    states: Sequence[bytes]
    last: bool
    complete: bool = True


@value
class EpochMismatch:
    """The result of a scan request to a node that disagrees on who owns the partition."""


@value
class RequestPage:
    node: bytes
    after: bytes
    epoch: bytes | None = None  # None for a scan's requests to stand-ins


@value
class FetchView:
    """Effect: after `after_s` seconds, fetch the ring from `nodes` for `PartitionScan.on_ring`."""

    nodes: Sequence[bytes]
    after_s: float


@value
class Rows:
    keys: Sequence[bytes]
    states: Sequence[bytes]


class Coverage(Enum):
    """Which of the earlier writes with W copies a scan has certainly read."""

    ALL = auto()
    STRICT = auto()  # those that W owners acknowledged
    TOO_LITTLE = auto()


@value
class ScanDone:
    """Effect: report that the whole partition has been read.

    `missing` holds the nodes that could not be read or may have lost writes. `missing_owners` is
    the most owners that were among them for any range of keys.
    """

    # An earlier write was read if more nodes acknowledged it than are missing. For this count, an
    # owner, its stand-in and its successor are one node.
    missing: frozenset[bytes]
    missing_owners: int = field(default=0, compare=False)

    def coverage(self, w: int) -> Coverage:
        if len(self.missing) < w:
            return Coverage.ALL
        return Coverage.STRICT if self.missing_owners < w else Coverage.TOO_LITTLE


def lacking_writes(missing: Iterable[str]) -> str:
    """Say what a scan with `Coverage.STRICT` may lack, given the names of the `missing` nodes."""
    return (
        f"may lack writes and deletes that only {', '.join(missing)} had, but none that were strict"
    )


ScanEffect = RequestPage | FetchView | Rows | ScanDone


class PartitionScan:
    def __init__(
        self, stand_ins: Sequence[bytes], owners: Sequence[bytes], epoch: bytes = b""
    ) -> None:
        self._retries = StaleRingRetries()
        self._after = b""
        self._missing: set[bytes] = set()
        self._missing_owners = 0
        self._place(stand_ins, owners, epoch)

    @property
    def nodes(self) -> list[bytes]:
        """The nodes that the scan reads at present."""
        return self._stand_ins + self._owners

    def start(self) -> list[ScanEffect]:
        self._at_owners = False
        return self._request(self._stand_ins) or self._request_from_owners()

    def on_pages(self, pages: Mapping[bytes, Page | EpochMismatch | None]) -> list[ScanEffect]:
        refusing = [node for node, page in pages.items() if isinstance(page, EpochMismatch)]
        for node, page in pages.items():
            if page is None:
                self._silent.add(node)
            elif isinstance(page, Page):
                self._pages[node] = page
                if not page.complete:
                    self._doubted.add(node)
        if refusing:
            pause_s = self._retries.pause_s(self._epoch)
            if pause_s is not None:
                return [FetchView(refusing, pause_s)]
            self._silent.update(refusing)
        return self._end_window() if self._at_owners else self._request_from_owners()

    def on_ring(
        self, stand_ins: Sequence[bytes], owners: Sequence[bytes], epoch: bytes
    ) -> list[ScanEffect]:
        """Resume reading a partition, using the nodes and epoch from a newly fetched view."""
        if (list(stand_ins), list(owners)) == (self._stand_ins, self._owners):
            return self._request_from_owners() if self._at_owners else self.start()
        self._place(stand_ins, owners, epoch)
        return self.start()

    def _place(self, stand_ins: Sequence[bytes], owners: Sequence[bytes], epoch: bytes) -> None:
        self._stand_ins, self._owners, self._epoch = list(stand_ins), list(owners), epoch
        self._at_owners = False
        self._pages: dict[bytes, Page] = {}
        self._silent: set[bytes] = set()
        self._doubted: set[bytes] = set()

    def _request(self, nodes: Sequence[bytes], epoch: bytes | None = None) -> list[ScanEffect]:
        answered = self._silent.union(self._pages)
        return [RequestPage(node, self._after, epoch) for node in nodes if node not in answered]

    def _request_from_owners(self) -> list[ScanEffect]:
        self._at_owners = True
        return self._request(self._owners, self._epoch) or self._end_window()

    def _end_window(self) -> list[ScanEffect]:
        missing = self._silent | self._doubted
        self._missing |= missing
        self._missing_owners = max(self._missing_owners, len(missing.intersection(self._owners)))
        end = min((page.keys[-1] for page in self._pages.values() if not page.last), default=None)
        rows = merged(self._pages.values(), end)
        effects: list[ScanEffect] = [rows] if rows.keys else []
        if end is None:
            return [*effects, ScanDone(frozenset(self._missing), self._missing_owners)]
        self._after = end
        # Only pages of stand-ins are reused, because owners must be read after the stand-ins.
        left = {n: rest_of(self._pages[n], end) for n in self._stand_ins if n in self._pages}
        self._pages = {node: page for node, page in left.items() if page.keys or page.last}
        return effects + self.start()


def merged(pages: Iterable[Page], end: bytes | None) -> Rows:
    """Merge the rows of `pages` up to the key `end`."""
    distinct: list[Rows] = []
    for page in pages:
        count = len(page.keys) if end is None else bisect_right(page.keys, end)
        rows = Rows(list(page.keys[:count]), list(page.states[:count]))
        if count and rows not in distinct:
            distinct.append(rows)
    if len(distinct) == 1:
        return distinct[0]
    held: dict[bytes, bytes] = {}
    for rows in distinct:
        merge_rows(held, rows)
    keys = sorted(held)
    return Rows(keys, list(map(held.__getitem__, keys)))


def merge_rows(held: dict[bytes, bytes], rows: Rows) -> None:
    """Merge `rows` into the states in `held`."""
    differs = map(
        ne, map(held.setdefault, rows.keys, rows.states, strict=False), rows.states, strict=False
    )
    for key, state in compress(zip(rows.keys, rows.states, strict=True), differs):
        held[key] = merge(held[key], state)


def rest_of(page: Page, end: bytes) -> Page:
    count = bisect_right(page.keys, end)
    return Page(page.keys[count:], page.states[count:], page.last, page.complete)
