"""The steps by which `node snapshot` erases deleted and expired values from all disks at once.

A snapshot writes what is in memory, and a node's memory may still have a value that was deleted
elsewhere. So all nodes finish each step before any begins the next.
"""

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from enum import IntEnum
from functools import partial
from itertools import chain
from typing import Any

from dynamo_ray.core.exact.acceptor import Acceptor
from dynamo_ray.core.exact.ballots import content_in
from dynamo_ray.core.exact.content import has_no_margin, is_over, lifetime_of
from dynamo_ray.core.exact.metadata import META_KEY
from dynamo_ray.core.exact.registers import PAGE_KEYS, has_keys
from dynamo_ray.core.messages.effects import Effect, NodeEffect
from dynamo_ray.core.node.node import Node
from dynamo_ray.core.node.status import is_rebuilt, repair_status, strays
from dynamo_ray.core.tombstones.local_steps import rewrite
from dynamo_ray.core.tombstones.scanner import (
    BYTES_PER_COST,
    DECODE_COST,
    STEP_COST,
    may_have_clocks,
    slices,
)
from dynamo_ray.core.versions.duplicate_puts import has_hidden_values, without_hidden_values
from dynamo_ray.core.versions.garbage import FOR_EVER_MS, Due, Garbage, garbage_in
from dynamo_ray.core.versions.shared_rows import SHARED_MAGIC
from dynamo_ray.core.versions.version import (
    EMPTY_CLOCK,
    decode,
    hide_expired,
    values,
    with_payloads,
)

ABSENCE_MS = 5000  # for how long a step waits for a node that is unreachable
DECODED_BYTES_PER_COST = 8  # of a shared value, in the units of the scans
TRIES = 3  # after as many compactions, a shared value has no item that was removed before them
MOVING = "partitions keep moving between the nodes; wait until the ring has settled"
NOTHING_DUE = Due(0, 0, 0, b"")
Answers = Mapping[str, Mapping[str, Any]]  # by the name of the node


class Step(IntEnum):
    HANDOFF = 1  # hints may hold deleted values, or the only tombstones
    REPAIR = 2  # an owner may have missed a delete, or an edit of the step SHARED
    SHARED = 3  # a shared value's older siblings hold its removed items
    EXPIRY = 4  # an expired value stays in memory for some seconds, a hidden one for minutes
    FILES = 5  # new snapshots replace all older files


class Preparation:
    """One node's part of a step before FILES. It is over when `advance` returns None.

    `without_removed` edits the siblings of a shared value (add_ons/crdt/erasing.py).
    """

    def __init__(
        self,
        node: Node,
        step: Step,
        now_ms: int,
        wall_ms: int,
        without_removed: Callable[[Sequence[bytes]], Iterator[dict[bytes, bytes]]],
    ) -> None:
        self._node = node
        self._without_removed = without_removed
        self._effects: list[Effect] = []
        self._began_ms = self._now_ms = self._all_seen_ms = now_ms
        self._began_wall_ms = wall_ms
        work = {
            Step.HANDOFF: self._hand_off,
            Step.REPAIR: self._repair,
            Step.SHARED: self._erase_items,
            Step.EXPIRY: self._expire,
        }
        self._work = work[step]()
        self.absent = frozenset[bytes]()
        """The nodes for whose absence the step was given up."""
        self.unsearched = set(range(len(node.replica.maps))) if step is Step.SHARED else set()
        """The partitions that SHARED has left to other nodes."""

    def advance(self, now_ms: int, unreachable: frozenset[bytes]) -> str | None:
        """Do a slice of the work. Return what it waits for, or "" if it can go on at once."""
        self._now_ms = now_ms
        if not unreachable:
            self._all_seen_ms = now_ms
            return next(self._work, None)
        if now_ms - self._all_seen_ms < ABSENCE_MS:
            return "it cannot reach all other nodes"
        self.absent = unreachable
        return None

    def take_effects(self) -> list[NodeEffect]:
        """Return the effects of the last slice, which the caller must perform at once."""
        effects, self._effects = self._effects, []
        return self._node.finish(effects) if effects else []

    def _hand_off(self) -> Iterator[str]:
        while len(self._node.replica.hints) or strays(self._node) or has_others_keys(self._node):
            yield "it still holds copies for other nodes"

    def _repair(self) -> Iterator[str]:
        node, failed = self._node, -1
        repairer, every = node.exact_keys.repairer, range(len(node.replica.maps))
        assert repairer is not None, "a node votes before it serves"
        while failed != repair_status(node)["failed"]:
            while not is_rebuilt(node):  # a comparison leaves out partitions without votes
                yield "it has not rebuilt its data yet"
            failed = repair_status(node)["failed"]
            repairer.on_demand(every)
            node.background.rounds.on_demand(every, frozenset())
            while repair_status(node)["demanded"] or repairer.status()["unhealed"]:
                yield "it has not compared its data with the other owners yet"

    def _erase_items(self) -> Iterator[str]:
        replica, incarnation, spent = self._node.replica, None, 0
        # A failed append undoes the changes, and ends the incarnation.
        while incarnation != replica.dots.prefix:
            while not replica.dots.begun:
                yield "it cannot write its log"
            incarnation = replica.dots.prefix
            # Of two different edits, a merge keeps only one. So one owner makes them all.
            for partition in filter(self._node.background.reaper.leads, range(len(replica.maps))):
                for cost in self._erase_items_in(partition):
                    if (spent := spent + cost) >= STEP_COST:
                        spent = 0
                        yield ""
                if self._node.background.reaper.leads(partition):
                    self.unsearched.discard(partition)
            position = replica.queue.last
            while not replica.queue.is_persisted(position):
                yield "it has not logged the erasure of removed items yet"

    def _erase_items_in(self, partition: int) -> Iterator[int]:
        """Yield the cost of each step."""
        states = self._node.replica.maps[partition]
        for found, cost in slices(states, lambda: NOTHING_DUE) if may_have_clocks(states) else ():
            yield cost
            for key in found.long_clocks:
                state = states.get(key, b"")
                for _ in range(TRIES if state.count(SHARED_MAGIC) > 1 else 0):
                    if (yield from self._erase_items_of(partition, key)):
                        break
                yield 1 + len(state) // BYTES_PER_COST

    def _erase_items_of(self, partition: int, key: bytes) -> Generator[int, None, bool]:
        """Return False if a sibling that needs an edit has changed meanwhile."""
        replica, edited = self._node.replica, dict[bytes, bytes]()
        state = replica.maps[partition].get(key) or EMPTY_CLOCK
        payloads = values(decode(without_hidden_values(state)))
        cost = DECODE_COST + len(state) // DECODED_BYTES_PER_COST // max(1, len(payloads))
        for edit in self._without_removed(payloads):
            edited |= edit
            yield cost
        if not edited or not (held := replica.maps[partition].get(key)):
            return True
        if effects := rewrite(replica, partition, [key], partial(with_payloads, edited=edited)):
            self._effects += effects
            replica.correct_others(key, partition)
        return edited.keys() <= set(values(decode(held)))

    def _expire(self) -> Iterator[str]:
        hidden: dict[int, list[bytes]] = {}
        wall_ms = self._began_wall_ms
        for partition, states in enumerate(self._node.replica.maps):
            while _has_expired_values(states, found := _garbage(states, wall_ms), wall_ms):
                yield "it has not removed all expired values yet"
            keys = *found.droppable, *found.expired, *found.dead, *found.long_clocks
            hidden[partition] = [key for key in keys if has_hidden_values(states[key])]
            yield ""
        yield from self._erase_hidden(hidden)
        assert self._node.exact is not None
        acceptor = self._node.exact.acceptor
        for partition, registers in enumerate(acceptor.registers.maps):
            for number, key in enumerate(list(registers), 1):
                while key != META_KEY and self._has_expired(acceptor, partition, key):
                    yield "it has not removed all expired exact values yet"
                if number % PAGE_KEYS == 0:
                    yield ""

    def _erase_hidden(self, hidden: dict[int, list[bytes]]) -> Iterator[str]:
        while True:
            for partition, keys in hidden.items():
                states = self._node.replica.maps[partition]
                keys[:] = [key for key in keys if has_hidden_values(states.get(key, b""))]
                self._node.background.reaper.add_hidden(partition, keys)
            if (key := next(chain.from_iterable(hidden.values()), None)) is None:
                return
            shown = key.decode(errors="backslashreplace")
            yield f"it has not erased the old value that a resent put left in the key {shown!r} yet"

    def _has_expired(self, acceptor: Acceptor, partition: int, key: bytes) -> bool:
        register = acceptor.registers.maps[partition].get(key)
        content = content_in(register) if register else b""
        if not (ttl_ms := lifetime_of(content)[0]):
            return False
        age_ms = acceptor.age_ms(partition, key, content, self._now_ms)
        return is_over(ttl_ms, has_no_margin(content), age_ms - (self._now_ms - self._began_ms))


def _garbage(states: Any, wall_ms: int) -> Garbage:
    """Return the keys of a partition that are dead, have long clocks, or expired by `wall_ms`."""
    due = Due(wall_ms, FOR_EVER_MS, FOR_EVER_MS, b"")
    if isinstance(states, dict):
        return garbage_in(states, states, due)
    return Garbage(*states.garbage(-1, len(states) + 1, *due)[1:])


def _has_expired_values(states: Any, found: Garbage, wall_ms: int) -> bool:
    held = (states[key] for key in (*found.droppable, *found.expired))
    return any(hide_expired(state, wall_ms, keeps_deletes=True) != state for state in held)


def has_others_keys(node: Node) -> bool:
    """Return whether a node has keys of either kind in a partition that it does not own."""
    registers = node.exact.registers.maps if node.exact is not None else ()
    held = {at for at, states in enumerate(node.replica.maps) if states}
    held.update(at for at, of in enumerate(registers) if has_keys(of))
    return not held <= node.replica.owned


def erase(ask: Callable[[Step], Answers]) -> dict[str, dict[str, Any]]:
    """Lead all nodes through the steps. Return each one's statistics, with any `problem`.

    `ask` returns the answers of all nodes to a step. If a step fails, the nodes still write their
    snapshots, which erase most values and shorten their logs.
    """
    unprepared: dict[str, Mapping[str, Any]] = {}
    for step in Step.HANDOFF, Step.REPAIR, Step.SHARED, Step.REPAIR, Step.EXPIRY:
        if not any("absent" in one for one in unprepared.values()):
            answers = _search_all(ask) if step is Step.SHARED else ask(step)
            unprepared = {name: one for name, one in answers.items() if one} | unprepared
    results = {name: dict(one) for name, one in ask(Step.FILES).items()}
    for name, answer in unprepared.items():
        if "problem" in answer:
            results[name].setdefault("problem", answer["problem"])
    failed = {name for name, one in results.items() if "problem" in one}
    for name, answer in unprepared.items():
        # The absence of a node that has failed itself is reported once.
        if absent := sorted(set(answer.get("absent", ())) - failed):
            results[name].setdefault("problem", f"it cannot reach {', '.join(absent)}")
    return results


def _search_all(ask: Callable[[Step], Answers]) -> Answers:
    """Take the step SHARED, and repeat it if a partition has changed its first owner meanwhile."""
    answers: Answers = {}
    for _ in range(TRIES):
        answers = ask(Step.SHARED)
        if failed := {name: one for name, one in answers.items() if one.keys() - {"unsearched"}}:
            return failed
        if not set.intersection(*(set(one.get("unsearched", ())) for one in answers.values())):
            return {}
    return {name: {"problem": MOVING} for name in answers}
