"""Lists a partition's linearizable keys, without values, by merging its owners' listings.

A majority of owners has accepted each acknowledged write, so any majority has every such key. An
owner that may have lost data does not count towards the majority.
"""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import compress, repeat
from typing import NamedTuple

from dynamo_ray.core.messages.summaries import HEAD, KeySummary, summary_from
from dynamo_ray.core.scan.partition_scan import EpochMismatch, FetchView, Page, RequestPage
from dynamo_ray.core.scan.retries import StaleRingRetries
from dynamo_ray.core.values import value


class ExactRow(NamedTuple):
    key: bytes
    value: bytes
    version: int
    left_ms: int


class ExactColumns(NamedTuple):
    """The fields of many ExactRows, which take much longer to create one by one."""

    keys: Sequence[bytes]
    values: Sequence[bytes]
    versions: Sequence[int]
    left_ms: Sequence[int]

    def rows(self) -> list[ExactRow]:
        return list(map(ExactRow, *self, strict=False))

    def where(self, flags: Sequence[object]) -> ExactColumns:
        """Return the rows whose flags are true."""
        return self if all(flags) else ExactColumns._make([*compress(one, flags)] for one in self)


@value
class Listed:
    """Effect: pass the next page of a partition's linearizable keys, sorted, to the caller.

    `incomplete` lists the owners that were left out, because they failed or may have lost data.
    """

    keys: Sequence[bytes]
    columns: Sequence[Sequence[bytes]]  # per owner, each key's encoded summary or b""
    incomplete: Sequence[bytes]

    def summaries_at(self, row: int) -> list[KeySummary]:
        """Return what the owners that hold the key `keys[row]` have accepted."""
        return [summary_from(column[row]) for column in self.columns if column[row]]

    def sizes(self, majority: int) -> dict[bytes, int]:
        """Return the keys that may have a value, each with the greatest size of that value."""
        first, *others = self.columns
        if all(column == first for column in others):
            heads = zip(self.keys, map(HEAD.unpack_from, first), strict=True)
            return {key: size for key, (version, size) in heads if version}
        sizes = {}
        for row, key in enumerate(self.keys):
            known = self.summaries_at(row)
            # A tombstone at a minority may never be committed, so a get must decide about its key.
            is_unsure = (latest := max(known)).ballot and known.count(latest) < majority
            if is_unsure or any(one.version for one in known):
                sizes[key] = max(one.size for one in known)
        return sizes


@value
class TooFewOwners:
    """Effect: report that no majority of owners could list a partition's linearizable keys.

    `incomplete` lists the owners that failed or may have lost data. `is_lost` is True if a majority
    may have lost data. Only an operator can then recover the partition.
    """

    incomplete: Sequence[bytes]
    is_lost: bool = False


ListingEffect = RequestPage | FetchView | Listed | TooFewOwners
Answer = Page | EpochMismatch | None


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
    keys, *others = (page.keys for page in pages.values())
    columns = [page.states for page in pages.values()]
    if any(other != keys for other in others):
        keys = sorted(set(keys).union(*others))
        held = (dict(zip(page.keys, page.states, strict=True)) for page in pages.values())
        columns = [[*map(one.get, keys, repeat(b""))] for one in held]
    count = len(keys) if end is None else bisect_right(keys, end)
    return Listed(list(keys[:count]), [column[:count] for column in columns], incomplete)
