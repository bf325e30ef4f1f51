"""Scans a node's keys for garbage, drops the expired ones, and passes the rest to collector.py.

Two scans run side by side. One looks for dead keys every few seconds, and works as fast as it finds
any, so that it keeps up with any rate of writes. The other looks for clocks to prune, and now and
then for hidden values, at a fixed low pace. While the node has clients, a tick's share of either is
cut into slices.
"""

from collections.abc import Callable, Iterator, Sequence
from math import ceil, inf
from typing import Any

from dynamo_ray.core.messages.effects import Effect, Wake
from dynamo_ray.core.pace import NEXT_TICK
from dynamo_ray.core.replica.replica import Replica
from dynamo_ray.core.settings import Times
from dynamo_ray.core.tombstones.collector import Reaper
from dynamo_ray.core.tombstones.local_steps import drop, purge
from dynamo_ray.core.versions.duplicate_puts import has_hidden_values
from dynamo_ray.core.versions.garbage import FOR_EVER_MS, Due, Garbage, garbage_in

SCAN_S, CLOCK_SCAN_S, FULL_SCAN_S = 5.0, 30.0, 1.0  # between scans; the last if memory is full
HIDDEN_SCAN_S = 600.0  # rarely, because it looks at every tombstone
SCANS_PER_PERIOD = 10  # at least, per `purge_s` and per `grace_s`
# A unit of cost takes about a microsecond.
STEP_COST = 2000
CLOCK_STEP_COST = 1000
SLICE_COST, DEAD_KEY_COST, DECODE_COST, BYTES_PER_COST = 5, 2, 20, 512
TABLE_KEYS_PER_COST, DICT_KEY_COST = 16, 2
TABLE_SLICE, DICT_SLICE = 1000, 100
SEARCH_COST, SEARCH_PAUSE_MS = 300, 10  # of a slice that finds nothing, and the pause after it
MAX_HASTE = 16  # the factor by which the steps of a late scan grow


class Sweeper:
    def __init__(self, replica: Replica, reaper: Reaper, times: Times) -> None:
        self._replica, self._reaper = replica, reaper
        self._longest_pause_s = min(times.purge_s, times.grace_s) / SCANS_PER_PERIOD
        self._dead: Iterator[int] | None = None  # the running scans, which yield their costs
        self._clocks: Iterator[int] | None = None
        self._began_ms = self._clocks_began_ms = self._hidden_began_ms = -(1 << 62)
        self._wake_ms: int | None = None
        self._effects: list[Effect] = []
        self._useful = 0  # the part of a slice's cost that went into garbage
        self._dead_left = self._clocks_left = 0  # what the scans may still cost in this tick
        self._is_quiet = True
        self.kept_for_backups = 0
        """The dead keys that waited for `grace_s` in the last scan."""

    def wake_ms(self, is_full: bool) -> int:
        if self._dead is not None or self._clocks is not None:
            return NEXT_TICK
        return min(self._dead_due_ms(is_full), self._clocks_due_ms)

    def _dead_due_ms(self, is_full: bool) -> int:
        pause_s = min(FULL_SCAN_S if is_full else SCAN_S, self._longest_pause_s)
        return self._began_ms + ceil(pause_s * 1000)

    @property
    def _clocks_due_ms(self) -> int:
        return self._clocks_began_ms + ceil(min(CLOCK_SCAN_S, self._longest_pause_s) * 1000)

    def on_tick(self, now_ms: int, is_full: bool, is_quiet: bool = True) -> list[Effect]:
        if self._dead is None and now_ms >= self._dead_due_ms(is_full):
            self._dead, self._began_ms = self._scan_for_dead(), now_ms
        if self._clocks is None and now_ms >= self._clocks_due_ms:
            self._clocks, self._clocks_began_ms = self._scan_clocks(), now_ms
        self._dead_left, self._clocks_left = STEP_COST * self._haste(now_ms), CLOCK_STEP_COST
        self._is_quiet = is_quiet
        return self._step(now_ms)

    def on_wake(self, now_ms: int) -> list[Effect]:
        # Other parts of the node wake it too, and each step would start another chain of timers.
        if self._wake_ms is None or now_ms < self._wake_ms:
            return []
        self._wake_ms = None
        return self._step(now_ms) if self._replica.dots.begun else []

    def _haste(self, now_ms: int) -> int:
        # A loop that is busy with large batches of writes gives the scan for dead keys few turns.
        return min(MAX_HASTE, 1 + int((now_ms - self._began_ms) / 2000 / SCAN_S))

    def _step(self, now_ms: int) -> list[Effect]:
        haste = self._haste(now_ms)
        self._dead, spent = self._advance(self._dead, self._dead_left, haste)
        has_found = self._dead is not None and 3 * self._useful > spent
        self._dead_left = STEP_COST * haste if has_found else self._dead_left - spent
        self._clocks, spent = self._advance(self._clocks, self._clocks_left, 1)
        self._clocks_left -= spent
        has_more = (self._dead and self._dead_left > 0) or (self._clocks and self._clocks_left > 0)
        if has_more and (self._wake_ms is None or now_ms > self._wake_ms):
            pause_ms = 2 if has_found else SEARCH_PAUSE_MS
            self._wake_ms = now_ms + pause_ms - 1  # a timer may fire a millisecond early
            self._effects.append(Wake(pause_ms))
        effects, self._effects = self._effects, []
        return effects

    def _advance(
        self, scan: Iterator[int] | None, budget: int, haste: int
    ) -> tuple[Iterator[int] | None, int]:
        """Run a slice of a scan. Return the scan, or None once it has ended, and the cost."""
        self._useful, spent, most = 0, 0, inf if self._is_quiet else SEARCH_COST * haste
        if scan is None or budget <= 0:
            return scan, 0
        for cost in scan:
            spent += cost
            if spent >= budget or spent - self._useful >= most:
                return scan, spent
        return None, spent

    def _scan_for_dead(self) -> Iterator[int]:
        kept, reaper = 0, self._reaper
        for partition, states in enumerate(self._replica.maps):
            if not _may_have_dead(states):
                continue
            leads = reaper.takes_dead(partition)
            for found, cost in slices(states, lambda: self._reaper.due):
                kept += found.kept
                useful = DEAD_KEY_COST * (len(found.droppable) + leads * len(found.dead))
                if leads:
                    reaper.add_dead(partition, found.dead)
                if found.droppable:
                    retried_ms = reaper.retried_ms
                    self._effects += drop(self._replica, partition, found.droppable, retried_ms)
                self._useful += useful
                yield cost + useful
                yield from self._purge(partition, found.expired)
        self.kept_for_backups = kept

    def _scan_clocks(self) -> Iterator[int]:
        for partition, states in enumerate(self._replica.maps):
            leads = bool(states) and self._reaper.takes_clocks(partition)
            for found, cost in (
                slices(states, lambda: self._reaper.due) if may_have_clocks(states) else ()
            ):
                yield cost
                if not _may_have_dead(states):  # but a live key may have an expired sibling
                    yield from self._purge(partition, found.expired)
                for key in found.long_clocks if leads else ():
                    self._reaper.add_clock(partition, key)
                    yield DECODE_COST + len(states.get(key, b"")) // BYTES_PER_COST
        if self._clocks_began_ms - self._hidden_began_ms >= HIDDEN_SCAN_S * 1000:
            self._hidden_began_ms = self._clocks_began_ms
            yield from self._scan_for_hidden()

    def _scan_for_hidden(self) -> Iterator[int]:
        # This reports even the dead keys that are kept for a backup.
        every = self._reaper.due._replace(grace_ms=FOR_EVER_MS)
        for partition, states in enumerate(self._replica.maps):
            hidden = []
            for found, cost in slices(states, lambda: every) if may_have_clocks(states) else ():
                yield cost
                for key in (*found.dead, *found.long_clocks):
                    if has_hidden_values(state := states.get(key, b"")):
                        hidden.append(key)
                    yield DEAD_KEY_COST + len(state) // BYTES_PER_COST
            self._reaper.add_hidden(partition, hidden)

    def _purge(self, partition: int, keys: Sequence[bytes]) -> Iterator[int]:
        states, batch, cost = self._replica.maps[partition], [], 0
        for number, key in enumerate(keys, 1):
            batch.append(key)
            cost += DECODE_COST + len(states.get(key, b"")) // BYTES_PER_COST
            if cost >= STEP_COST or number == len(keys):
                expired_ms = self._reaper.due.expired_ms
                self._effects += purge(self._replica, partition, batch, expired_ms)
                self._useful += cost
                yield cost
                batch, cost = [], 0


def slices(states: Any, due: Callable[[], Due]) -> Iterator[tuple[Garbage, int]]:
    """Yield the garbage in each slice of a partition, with the cost of finding it."""
    if isinstance(states, dict):
        keys = list(states)
        for at in range(0, len(keys), DICT_SLICE):
            some = keys[at : at + DICT_SLICE]
            yield garbage_in(states, some, due()), SLICE_COST + DICT_KEY_COST * len(some)
        return
    end = -1
    while end:
        end, *columns = states.garbage(end, TABLE_SLICE, *due())
        seen = min(TABLE_SLICE, len(states))
        yield Garbage(*columns), SLICE_COST + seen // TABLE_KEYS_PER_COST


def _may_have_dead(states: Any) -> bool:
    return bool(states if isinstance(states, dict) else states.tombstones or states.expiring)


def may_have_clocks(states: Any) -> bool:
    """Return whether a partition may have a key with several writers or versions."""
    return bool(states if isinstance(states, dict) else states.unpacked)
