"""A model of a shared value at three nodes. A test decides when each request and copy arrives.

The calls are the real client's. The nodes use the store's own functions to allocate dots, mint,
merge, hide duplicates and prune clocks.
"""

import types
from collections import ChainMap
from itertools import count
from typing import NamedTuple

from dynamo_ray.add_ons.crdt import encoding
from dynamo_ray.add_ons.crdt.async_types import AsyncSharedDict, AsyncSharedFlag, AsyncSharedSet
from dynamo_ray.add_ons.crdt.degraded import DegradedFlag
from dynamo_ray.add_ons.crdt.erasing import without_removed_items
from dynamo_ray.add_ons.crdt.key import CrdtKey
from dynamo_ray.add_ons.crdt.logic.header import compaction_notice
from dynamo_ray.add_ons.crdt.logic.value import Kind
from dynamo_ray.add_ons.crdt.payloads import shared_contents
from dynamo_ray.client.results import Found, Written
from dynamo_ray.client.time_budget import TimeBudget
from dynamo_ray.core.replica.dot_allocator import DotAllocator
from dynamo_ray.core.settings import Settings
from dynamo_ray.core.versions import version
from dynamo_ray.core.versions.clock import INCARNATION_BYTES, NODE_BYTES
from dynamo_ray.core.versions.context import CLOCK_AT
from dynamo_ray.core.versions.duplicate_puts import mark_in, mark_of, visible_state, with_mark
from dynamo_ray.core.versions.garbage import Due, pruning_of
from dynamo_ray.core.versions.merge import merge, merge_all
from dynamo_ray.core.versions.mint import VersionBody, mint, retry_context
from dynamo_ray.core.versions.pruning import (
    digest_of_writers,
    idle_writers,
    with_dates,
    without_writers,
)

KEY, MAC = b"key", bytes(CLOCK_AT)
NODES = range(3)
GET = "get"
GRACE_S = 100


class Put(NamedTuple):
    put_id: bytes
    payload: bytes
    context: bytes
    is_compaction: bool

    @property
    def is_reservation(self):
        return len(self.payload) == encoding.BODY_AT

    @property
    def is_notice(self):
        return self.payload in map(compaction_notice, Kind)


@types.coroutine
def _send(request):
    return (yield request)


class SteppedClient:
    """A client that suspends its caller at each request, until the test answers."""

    def __init__(self):
        self._ids, self._opened = count(1), set()
        # Each call stands for a different client, so none waits for another.
        self._changes = types.SimpleNamespace(
            apply=lambda target, edit, _: target.write(edit, TimeBudget(None)),
            on_progress=lambda for_s: None,
        )
        self._put_options = types.SimpleNamespace(request=types.SimpleNamespace(quorum=0))
        self._get_options = self._put_options
        self.session = types.SimpleNamespace(settings=Settings())

    async def get(self, key, **_):
        return await _send(GET)

    async def put(self, key, payload, context, is_compaction=False, **_):
        clock = context[CLOCK_AT:] or version.EMPTY_CLOCK
        return await _send(Put(next(self._ids).to_bytes(16), payload, clock, is_compaction))

    async def _write_back(self, key, payload, found, *_):
        return await self.put(key, payload, found.context, is_compaction=True)

    async def _lock(self, key, budget):
        return None


class Call:
    """A call in progress. `request` is its next request, or None once it has returned."""

    def __init__(self, coroutine):
        self._coroutine = coroutine
        self.answer(None)

    def answer(self, reply):
        resume = self._coroutine.throw if isinstance(reply, Exception) else self._coroutine.send
        try:
            self.request = resume(reply)
        except StopIteration:
            self.request = None


class Copies:
    def __init__(self):
        client = SteppedClient()
        self.set = AsyncSharedSet(CrdtKey(client, KEY, Kind.SET, None, DegradedFlag()))
        self.dict = AsyncSharedDict(CrdtKey(client, KEY, Kind.DICT, None, DegradedFlag()))
        self.flag = AsyncSharedFlag(CrdtKey(client, KEY, Kind.FLAG, None, DegradedFlag()))
        self.now_ms = 1
        self.states = [None for _ in NODES]
        self._dots = [DotAllocator(bytes([node + 1]) * NODE_BYTES) for node in NODES]
        self._incarnations = count(1)
        for node in NODES:
            self.restart(node)

    def restart(self, node):
        self._dots[node].begin(next(self._incarnations).to_bytes(INCARNATION_BYTES))

    def get(self, *nodes):
        held = [self.states[node] for node in nodes if self.states[node]]
        return Found(visible_state(merge_all(held), 0) if held else None, MAC, False)

    def shows(self, *nodes):
        return shared_contents(self.get(*nodes).value)

    def versions(self, node):
        return version.decode(self.get(node)._state).versions

    def value(self, node):
        return encoding.decode(self.get(node).value)

    def mint(self, put, node, again=False):
        """Mint `put` at `node`, as Replica does. Return the put's result, and its delta if new."""
        held, dots = self.states[node], self._dots[node]
        if held and (earlier := version.dot_of(held, put.put_id) or mark_in(held, put.put_id)):
            return Written(MAC + retry_context(earlier, put.context)), None
        dot = dots.next_dot(KEY, held)
        body = VersionBody(version.Kind.VALUE, self.now_ms, 0, put.put_id, put.payload)
        state, delta, *_ = mint(held, dot, put.context, body)
        if again:
            mark = mark_of(put.put_id, put.put_id)
            state, delta = with_mark(state, mark), with_mark(delta, mark)
        self.states[node] = state
        dots.on_minted(KEY, dot, state)
        return Written(MAC + version.clock_of(delta)), delta

    def receive(self, node, state):
        if state is not None:
            held = self.states[node]
            self.states[node] = state if held is None else merge(held, state)
            self._dots[node].watch(KEY, held, self.states[node])

    def copy(self, source, target):
        self.receive(target, self.states[source])

    def erase(self, node):
        """Erase the removed items at `node`, and return whether there were any."""
        if held := self.states[node]:
            edits = without_removed_items([one.payload for one in self.versions(node)])
            self.states[node] = version.with_payloads(held, ChainMap(*edits))
        return self.states[node] != held

    def converge(self):
        while len(set(self.states)) > 1:
            for node in NODES:
                self.copy(node, (node + 1) % len(NODES))

    def prune(self):
        """Prune the clock, as the nodes do once all copies are equal and the key has been idle."""
        self.converge()
        if held := self.states[0]:
            pruned = without_writers(held, idle_writers(version.decode(held)))
            for node in NODES:
                self.states[node] = pruned
                self._dots[node].watch(KEY, held, pruned)

    def sweep(self):
        """Take the step of pruning that node 0 finds due, if all nodes confirm it. Return it."""
        due = Due(0, 0, self.now_ms - GRACE_S * 1000, b"")
        if None in self.states or not (step := pruning_of(version.decode(self.states[0]), due)):
            return None
        if (
            len({digest_of_writers(x, step.writers) if step.is_busy else x for x in self.states})
            > 1
        ):
            return None
        for node, held in enumerate(self.states):
            if step.only_dates:
                self.states[node] = with_dates(held, step.writers, self.now_ms // 1000 + 1)
            else:
                self.states[node] = without_writers(held, step.writers)
            self._dots[node].watch(KEY, held, self.states[node])
        return step

    def step(self, call, node):
        """Answer the call's next request from `node` alone, and return the request."""
        request = call.request
        call.answer(self.get(node) if request is GET else self.mint(request, node)[0])
        return request

    def finish(self, call, node):
        while call.request is not None:
            self.step(call, node)

    def run(self, coroutine, node=0):
        """Make a whole call at `node`. No other node learns of it."""
        self.finish(Call(coroutine), node)
