"""Random histories of one key on three real replicas, with the real state machine of a put.

Messages are delivered in any order, or lost, so these histories are far deeper than those of
tests/sim/test_every_order.py. Time and connections are left out. Callers resend at any moment, and
their attempts may arrive after they have returned. The checkers in sim/black_box/ judge what the
callers saw.
"""

from dataclasses import replace
from functools import partial
from itertools import permutations
from random import Random

import pytest

from dynamo_ray.core.coordination.clock_read import ClockRead
from dynamo_ray.core.coordination.put import Put
from dynamo_ray.core.coordination.routing import Route
from dynamo_ray.core.messages.effects import Done
from dynamo_ray.core.messages.messages import Fetch, Mint
from dynamo_ray.core.versions.duplicate_puts import value_versions, visible_state
from dynamo_ray.core.versions.merge import merge_all
from dynamo_ray.core.versions.mint import CONCURRENT
from dynamo_ray.core.versions.version import EMPTY_CLOCK, clock_of
from dynamo_ray.sim.black_box import calls, values
from dynamo_ray.sim.black_box.limits import EVERY_MEMBER, Limits, Span
from tests.core.replica.replicas import OWNED, A, B, C, merge_of, mint, replica

KEY, STEP_US = b"k", 20_000


class History:
    """`steps` has what can happen next: deliveries, and the next moves of the callers."""

    def __init__(self, seed):
        self.rng = rng = Random(seed)
        self.nodes = {node: replica(node) for node in (A, B, C)}
        self.calls, self.steps, self.now = calls.Calls(), [], 0
        self.lost, self.overtaking = rng.choice((0, 0.1, 0.3)), rng.choice((0.1, 0.3, 1))
        self.repairs, self.plain = rng.choice((0, 0.02, 0.1)), rng.choice((0, 0.3))

    def play(self):
        rng = self.rng
        Write(self, rng.choice((None, CONCURRENT))).begin()
        self.run()
        self.steps.append(lambda: Write(self, None).begin())
        for _ in range(rng.randint(1, 3)):
            self.steps.append(partial(self.later, rng.randint(0, 12), self.begin_caller))
        self.run()
        for pair in [*permutations(self.nodes, 2)] * 3:
            self.repair(*pair)
        self.read([A, B, C], lambda _: None, is_final=True)
        self.run()
        limits = Limits(has_stand_ins=False, timeout_us=10**9, faults=[Span(EVERY_MEMBER, 1)])
        (key,) = values.keys_of(self.calls, limits)
        return [f"{rule.__name__}: {text}" for rule in values.RULES for text in rule(key)]

    def run(self):
        rng = self.rng
        while self.steps:
            self.now += STEP_US
            if rng.random() < self.repairs:
                self.repair(*rng.sample([A, B, C], 2))
            # The newest step often goes first, so that one caller overtakes another's message.
            at = rng.randrange(len(self.steps)) if rng.random() < self.overtaking else -1
            self.steps.insert(0, self.steps.pop()) if rng.random() < 0.15 else self.steps.pop(at)()

    def later(self, count, action):
        self.steps.insert(0, partial(self.later, count - 1, action) if count else action)

    def begin_caller(self):
        if self.rng.random() < self.plain:
            Write(self, None).begin()
        else:
            nodes = self.rng.sample([A, B, C], self.rng.choice((1, 2, 2, 2)))
            self.read(nodes, lambda context: Write(self, context).begin())

    def ask(self, node, message):
        at = self.nodes[node]
        if isinstance(message, Fetch):
            return at.on_fetch("coordinator", message)[-1].message
        handle = at.on_mint if isinstance(message, Mint) else at.on_merge
        reply = handle("coordinator", message, self.now // 1000)[-1].message
        at.on_persisted(at.queue.last)
        return reply

    def repair(self, source, target):
        if state := self.nodes[source].maps[OWNED].get(KEY):
            self.ask(target, merge_of(KEY, state))

    def read(self, nodes, then, is_final=False):
        get = calls.Get("reader", KEY, self.now, r=len(nodes), is_final=is_final)
        self.calls.gets.append(get)
        states = []

        def fetch(node):
            states.append(self.nodes[node].maps[OWNED].get(KEY))
            if len(states) < len(nodes):
                return
            state = merge_all([*filter(None, states)] or [EMPTY_CLOCK])
            get.values = frozenset(one.payload for one in value_versions(visible_state(state, 0)))
            get.ended, get.outcome, get.returned = self.now, calls.OK, b"%d" % id(get)
            self.steps.append(partial(then, (clock_of(state), get.returned)))

        self.steps += [partial(fetch, node) for node in nodes]


class Write:
    """A caller's put. `context` is None, CONCURRENT, or a clock with the name of its read."""

    def __init__(self, history, context):
        self.history, self.rng = history, history.rng
        self.clock, name = context if isinstance(context, tuple) else (context, context)
        value = b"%d" % len(history.calls.puts)
        self.record = calls.Put("writer", KEY, history.now, value=value, context=name, strict=False)
        history.calls.puts.append(self.record)
        self.attempts, self.put_id = 0, value.ljust(16)

    def begin(self):
        if self.clock is not None:
            return self.attempt()
        route = self.route()
        read = ClockRead(Fetch([KEY], [OWNED], 0, True), route, 2, False, route.owners[0])
        return self.perform(read, read.start())

    def route(self):
        return Route(
            (A, B, C) if self.rng.random() < 0.4 else (*self.rng.sample([A, B, C], 3),), ()
        )

    def attempt(self):
        if self.record.outcome == calls.OK:
            return
        message = mint(KEY, self.record.value, self.clock, self.put_id)
        put = Put(replace(message, again=self.attempts > 0), self.route(), 2)
        self.attempts += 1
        self.perform(put, put.start())
        if self.attempts < 3 and self.rng.random() < 0.6:
            self.history.later(self.rng.randint(0, 6), self.attempt)

    def perform(self, machine, effects):
        for effect in effects:
            if isinstance(effect, Done):
                on_done = self.on_done if isinstance(machine, Put) else self.on_read
                self.history.steps.append(partial(on_done, effect.outcome))
            else:
                step = partial(self.deliver, machine, effect.node, effect.message)
                self.history.steps.append(step)

    def deliver(self, machine, node, message):
        history = self.history
        reply = history.ask(node, message) if self.rng.random() >= history.lost else None
        if reply is None or self.rng.random() < history.lost:
            event = partial(machine.on_failure, node, True, message)
        else:
            event = partial(getattr(machine, f"on_{type(reply).__name__.lower()}"), node, reply)
        history.steps.append(lambda: self.perform(machine, event()))

    def on_read(self, outcome):
        self.clock, self.record.degraded = outcome.states[0] or CONCURRENT, outcome.degraded
        self.put_id += outcome.tickets[0] or b""
        self.attempt()

    def on_done(self, outcome):
        if self.record.outcome != calls.OK and not outcome.failures:
            self.record.ended, self.record.outcome = self.history.now, calls.OK


@pytest.mark.extended
def test_resent_puts_undo_no_write_and_leave_no_replaced_value():
    assert [(seed, wrong) for seed in range(1000) if (wrong := History(seed).play())] == []


@pytest.mark.slow
def test_many_more_histories():
    assert [(seed, wrong) for seed in range(100_000) if (wrong := History(seed).play())] == []
