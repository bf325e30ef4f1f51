"""Combines a sequence of CRDT updates into a single equivalent update."""

from bisect import bisect_right
from collections.abc import Hashable, Iterable, Sequence

from dynamo_ray.add_ons.crdt.logic.entries import Edit, subjects_of
from dynamo_ray.add_ons.crdt.logic.value import Entry


class Combination:
    """A sequence of CRDT updates, combined into one update (`edit`) with the same effect."""

    def __init__(self, edits: Sequence[Edit]) -> None:
        self._edits = edits
        # Without this index, each entry of the value would be tested against every edit.
        self._removers: dict[Hashable, list[int]] = {}
        for at, edit in enumerate(edits):
            for subject in edit.scope if edit.removes else ():
                self._removers.setdefault(subject, []).append(at)
        self._superseded: list[tuple[int, Entry]] = []
        adds: dict[Entry, None] = {}
        for at, edit in enumerate(edits):
            for entry in edit.adds:
                if (remover := self._remover_of(entry, after=at)) is None:
                    adds[entry] = None
                else:
                    self._superseded.append((remover, entry))
        removes = self._removes if any(edit.removes for edit in edits) else None
        self.edit = Edit(tuple(adds), removes, self._removers.keys())

    def removed_by_each(self, removed: Iterable[Entry]) -> list[list[Entry]]:
        """Return, for each of the edits that were combined, the CRDT entries that it removed."""
        shares: list[list[Entry]] = [[] for _ in self._edits]
        for at, entry in (*((self._remover_of(one), one) for one in removed), *self._superseded):
            assert at is not None
            shares[at].append(entry)
        return shares

    def _removes(self, entry: Entry) -> bool:
        return self._remover_of(entry) is not None

    def _remover_of(self, entry: Entry, after: int = -1) -> int | None:
        """Return the index of the first edit that removes `entry`, among indexes above `after`."""
        first = None
        for subject in subjects_of(entry) if self._removers else ():
            if (candidates := self._removers.get(subject)) is None:
                continue
            for place in range(bisect_right(candidates, after), len(candidates)):
                at = candidates[place]
                if first is not None and at >= first:
                    break
                if (removes := self._edits[at].removes) and removes(entry):
                    first = at
        return first
