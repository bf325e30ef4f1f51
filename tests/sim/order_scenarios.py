"""The programs whose orders order_search.py tries.

Up to three callers use one key, or a batch of two. The first program begins alone. The others
begin together: when it sends a put whose clock it has read, when a node answers one of its mints,
or when it has ended.
"""

import asyncio
from collections.abc import Callable
from itertools import count
from typing import NamedTuple

from dynamo_ray.client.results import CONCURRENT
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.messages import Mint, Minted
from dynamo_ray.sim.checkers.history import UNRECORDED
from dynamo_ray.sim.workloads.recorded_calls import RecordedCalls

SHORT_S, HOUR_S = 0.05, 3600.0
ANY_TIME, NEVER = "at any of these times", "afterwards"
AFTER_READ, AT_ONCE = "after the read of the clock", "at the first mint"


class Shared:
    """The keys that all callers use, which have the same owners, and the record of the calls."""

    def __init__(self, cluster, key_count):
        self.cluster = cluster
        self.recorded = RecordedCalls(lambda: cluster.now_us)
        names = (b"%b%d" % (UNRECORDED, number) for number in count())
        owners = cluster.owners(first := next(names))
        others = (key for key in names if cluster.owners(key) == owners)
        self.keys = [first, *(next(others) for _ in range(key_count - 1))]

    def table(self, node, key):
        return self.cluster.node(node).replica.maps[partition_of(key, self.cluster.plan.partitions)]

    def copies(self, key):
        return {node: self.table(node, key).get(key) for node in self.cluster.owners(key)}


class Caller:
    """A client. `context` is what its last call of the first key has returned."""

    def __init__(self, worker, shared):
        self.name, self.process, self.client = worker.name, worker.process, worker.client
        self.shared, self.context = shared, CONCURRENT

    async def get(self, **options):
        keys = self.shared.keys if options.get("is_final") else self.shared.keys[:1]
        await self._keep_context(self.shared.recorded.read(self.client, self.name, keys, **options))

    async def put(self, context=None, timeout_s=None, **options):
        keys = self.shared.keys if context in (None, CONCURRENT) else self.shared.keys[:1]
        client = self.client.with_options(timeout_s=timeout_s) if timeout_s else self.client
        write = self.shared.recorded.write(client, self.name, keys, context=context, **options)
        await self._keep_context(write)

    async def update(self):
        await self.shared.recorded.rewrite(self.client, self.name, self.shared.keys[0], False)

    async def _keep_context(self, call):
        await call
        calls = self.shared.recorded.calls
        own = (x for x in calls.puts + calls.gets if x.client == self.name and x.returned)
        own = [one for one in own if one.key == self.shared.keys[0]]
        self.context = max(own, key=lambda one: one.ended).returned if own else self.context


# ---- what the key holds at first


def nothing(callers, call):
    pass


def a_value(callers, call, context=None):
    call(callers[0], callers[0].put(context))
    for caller in callers:
        call(caller, caller.get(r=3))


def an_update(callers, call):
    a_value(callers, call, CONCURRENT)


def stall_once(cluster, kind):
    """Hold the next message of this kind, and all behind it, until the put has been hedged."""

    def stall(sender, receiver, frame):
        if frame.kind == kind:
            cluster.on_message = None
            cluster.network.cut(sender, receiver)
            cluster.world.after(0.2, None, cluster.network.heal, sender, receiver)

    cluster.on_message = stall


def a_value_that_the_first_owner_lacks(callers, call):
    """Let another owner mint the value. Return the last step, which anti-entropy would undo."""
    shared = callers[0].shared
    stall_once(shared.cluster, Mint.KIND)
    a_value(callers, call)

    def drop():
        for key in shared.keys:
            node = shared.cluster.node(shared.cluster.owners(key)[0])
            assert node.id not in node.call_inside(shared.table(node.name, key).pop, key)

    return drop


def a_hidden_duplicate(callers, call):
    """Make a put that is minted twice, and let two callers replace it by its returned context."""
    first, cluster = callers[0], callers[0].shared.cluster
    stall_once(cluster, Minted.KIND)
    call(first, first.put())
    old = first.context
    for caller in callers[:2]:
        call(caller, caller.put(old))
    cluster.world.run(1)
    for _ in range(2):  # reads bring the duplicate to all owners
        call(callers[2], callers[2].get(r=3))
        cluster.world.run(1)


# ---- programs


def put(**options):
    return lambda caller: caller.put(**options)


def put_with_context(**options):
    return lambda caller: caller.put(caller.context, **options)


def get_then_put(r=None, **options):
    async def program(caller):
        await caller.get(r=r)
        await caller.put(caller.context, **options)

    return program


def in_turn(*programs):
    async def program(caller):
        for one in programs:
            await one(caller)

    return program


async def get_soon(caller):
    await asyncio.sleep(0.0005)  # until the others' puts are minted
    await caller.get()


class Scenario(NamedTuple):
    """A key's first state, and the programs that then run.

    overlap         when the later programs begin
    has_early_ends  whether a step may end a fault before all calls have returned
    excused         the checkers whose promises need default options
    """

    prepare: Callable
    programs: tuple[Callable, ...]
    keys: int = 1
    overlap: str = ANY_TIME
    has_early_ends: bool = True
    excused: tuple[str, ...] = ()


stale = a_value_that_the_first_owner_lacks
SCENARIOS = {
    "create, replace": Scenario(nothing, (put(), get_then_put())),
    "put, replace": Scenario(a_value, (put(), get_then_put())),
    "put, read one owner": Scenario(a_value, (put(), get_then_put(r=1))),
    "put, update": Scenario(a_value, (put(), Caller.update)),
    "put, delete": Scenario(a_value, (put(), get_then_put(is_delete=True))),
    "delete, replace": Scenario(a_value, (put(is_delete=True), get_then_put())),
    "batch, replace": Scenario(a_value, (put(), get_then_put()), keys=2),
    "lifetime, replace": Scenario(a_value, (put(ttl_s=HOUR_S), get_then_put(ttl_s=HOUR_S))),
    "update, put, replace": Scenario(an_update, (put(), get_then_put())),
    "update, delete, replace": Scenario(an_update, (put(is_delete=True), get_then_put())),
    "update, batch with lifetimes": Scenario(an_update, (put(ttl_s=HOUR_S),), keys=2),
    "context, replace": Scenario(a_value, (put_with_context(), get_then_put())),
    "delete with context, put": Scenario(a_value, (put_with_context(is_delete=True), put())),
    "update, update": Scenario(a_value, (Caller.update, Caller.update)),
    "put, put": Scenario(a_value, (put(), put())),
    "stale owner, replace": Scenario(stale, (put(), get_then_put())),
    "stale owner, read one owner": Scenario(stale, (put(), get_then_put(r=1))),
    "stale owner, delete, put": Scenario(stale, (put(is_delete=True), put())),
    "put, put, add": Scenario(a_value, (put(), put(), put(context=CONCURRENT))),
    "put, replace twice": Scenario(a_value, (put(), get_then_put(), get_then_put())),
    "race of three": Scenario(a_value, (put(), put(), put()), overlap=AFTER_READ),
    "race, delete": Scenario(
        a_value, (put(), in_turn(put(), get_then_put(is_delete=True))), overlap=AFTER_READ
    ),
    "stale owner, race": Scenario(stale, (put(), put(), put(is_delete=True)), overlap=AFTER_READ),
    "put, add": Scenario(a_value, (put(), put(context=CONCURRENT))),
    "long time-out, delete": Scenario(
        a_value, (put_with_context(timeout_s=600), get_then_put(is_delete=True)), overlap=NEVER
    ),
    "update, delete": Scenario(a_value, (Caller.update, get_then_put(is_delete=True))),
    "short time-out, add": Scenario(
        nothing,
        (put(timeout_s=SHORT_S), put(context=CONCURRENT)),
        overlap=NEVER,
        excused=("writes_accepted",),
    ),
    "hidden duplicate, two chains": Scenario(
        a_hidden_duplicate, (put_with_context(), put_with_context(), get_soon), overlap=AT_ONCE
    ),
}
