"""Runs a scenario on a simulated cluster in every order that differs by a few steps from the usual.

Links have a constant delay, so without a fault there is one order. Each message about the
scenario's keys is a point at which the search may take a step, just as the message leaves:

    stall   its link passes nothing on, in that direction
    hang    a member is suspended
    kill    a member is killed, and what it had sent but not delivered is lost
    end     an earlier fault ends: the link resumes, the member wakes or starts again

A setup `with_stops` has further steps, which stop a whole machine:

    freeze  the receiver of a write stops with all its clocks, and that link stalls
    pause   the first caller stops after a mint, and loses its connections
    sleep   the same, but its monotonic clock stops too

Any of them may hit the first caller's messages. The other callers' requests to nodes only stall,
which decides what each node sees; their own resends are tried where their program comes first.

The *bound* is the number of such steps in one case. Two more choices are free: the message at which
the other callers begin, and the order in which the remaining faults end once the running callers
have returned. In a setup that `waits`, those faults first outlast every put id and tombstone.

Timers need no step. They fire while a fault delays a message, and an `end` at each later message
puts that message between any two of their effects.

The process forks at each choice, so a case repeats nothing, and the members' memory of latencies
is the same in all. The checkers in sim/black_box/ judge each case by what its callers saw.
"""

import asyncio
import gc
import os
import traceback
import warnings
from collections import Counter
from dataclasses import replace
from functools import partial
from math import inf
from tempfile import TemporaryFile
from typing import NamedTuple
from unittest.mock import patch

from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    ClientPut,
    Fetch,
    Fetched,
    GetDone,
    Merge,
    Merged,
    Mint,
    Minted,
    PutDone,
    Refused,
)
from dynamo_ray.sim.black_box.promises import judge
from dynamo_ray.sim.checkers.history import UNRECORDED
from dynamo_ray.sim.ladder import draw_ladder
from dynamo_ray.sim.plan import Plan, with_shipped_settings
from dynamo_ray.sim.run import Run
from dynamo_ray.sim.virtual import network
from dynamo_ray.sim.workloads.clients import Worker
from tests.sim.order_scenarios import AFTER_READ, ANY_TIME, AT_ONCE, Caller, Shared

LINKS = network.LinkQuality(delay_us=100, tail_us=0, kept_by_cut=1.0, split_share=0.0)
DRAIN_S = 0.003  # for the messages that a fault has held, and for what they cause
CALL_S_MAX = SETTLE_S_MAX = 60.0
# With these times, put ids and tombstones are gone after LIFETIMES_S.
SHORT_TIMES = dict(timeout_ms=1000, timeout_max_s=1.0, linger_s=0.5)
LIFETIMES_S = 22.0
FIRST_REMOVAL_S = 100.0  # a cluster that has just started removes no tombstone
TO_NODES = {one.KIND for one in (Mint, Merge, Fetch)}
REQUESTS = {ClientPut.KIND, ClientGet.KIND, ClientClocks.KIND, *TO_NODES}
REPLIES = {one.KIND for one in (PutDone, GetDone, Minted, Merged, Fetched, Refused)}
# Whom a message's fault may hit besides its link: 0 is its sender, and 1 its receiver.
HANGS = {Mint.KIND: (0, 1)}
KILLS = {Mint.KIND: (0, 1), Minted.KIND: (0, 1), Merge.KIND: (0,)}


class Setup(NamedTuple):
    """The cluster of a search.

    is_embedded  each caller coordinates its own requests
    forgets      the nodes remember no put whose version is gone, as if they were very busy
    with_stops   whole machines may stop
    waits        the last faults outlast every lifetime
    """

    nodes: int = 3
    is_native: bool = True
    is_embedded: bool = False
    forgets: bool = False
    with_stops: bool = False
    waits: bool = False

    def __str__(self):
        coordination = "client" if self.is_embedded else "pool"
        more = "-forgets" * self.forgets + "-stops" * self.with_stops + "-waits" * self.waits
        return f"{self.nodes}-nodes-{'c' if self.is_native else 'python'}-{coordination}{more}"

    def plan(self):
        plan = Plan(coordinators=3, keys=0, clients=0, link_quality=LINKS, append_us=0, sync_us=0)
        plan = replace(plan, native=self.is_native, inline_serving=self.is_native)
        plan = replace(with_shipped_settings(plan), nodes=self.nodes)
        return replace(plan, **SHORT_TIMES) if self.waits else plan


class Findings(NamedTuple):
    """The number of cases, and a description of each that has broken a promise."""

    cases: int
    failures: list[str]


def search(scenario, setup, bound, most_failures=3, only=None):
    """Try all cases up to `bound`, or the one whose steps are `only`, and return the findings."""
    with (
        TemporaryFile("a+") as results,
        TemporaryFile("a+") as failures,
        patch.multiple(network, RESUME_S=0.0, BYTES_PER_S=inf),
        warnings.catch_warnings(action="ignore", category=DeprecationWarning),  # of fork
        Run(1, setup.plan(), ()) as run,
    ):
        case = Case(run, scenario, setup, Choices(bound, failures, most_failures, only))
        case.prepare()
        gc.collect()
        if not (child := os.fork()):
            case.run_and_exit(results)
        os.waitpid(child, 0)
        results.seek(0)
        outcomes = Counter(results.read())
        failures.seek(0)
        found = failures.read().split("\0")[:-1]
        assert outcomes["("] == outcomes[")"] > 0, "the process of a case has died"
        return Findings(outcomes[")"], found)


class Choices:
    """The steps of this process's case. `take` forks a process for each other possibility."""

    def __init__(self, bound, failures, most_failures, only):
        self.left, self.steps, self.points = bound, [], 0
        self._failures, self._most_failures, self._only = failures, most_failures, only
        self.on_fork = lambda: None

    def take(self, options, costs=1):
        """Take one of `options`, which maps names to actions, or none. Return whether one was."""
        self.points += 1
        for name, action in options.items() if costs <= self.left else ():
            step = f"{self.points}: {name}"
            if step in self._only if self._only is not None else self._is_child():
                self.left -= costs
                self.steps.append(step)
                action()
                return True
        return False

    def _is_child(self):
        written = os.pread(self._failures.fileno(), 1 << 24, 0) if self._has_failures() else b""
        if written.count(b"\0") >= self._most_failures:
            return False
        loop = asyncio._get_running_loop()
        task = loop and asyncio.current_task(loop)
        if child := os.fork():
            os.waitpid(child, 0)
        else:
            asyncio._set_running_loop(loop)  # which a fork makes asyncio forget
            if task and not asyncio.current_task(loop):  # and that too
                asyncio._enter_task(loop, task)
            self.on_fork()
        return not child

    def _has_failures(self):
        return os.fstat(self._failures.fileno()).st_size > 0

    def fail(self, text):
        os.write(self._failures.fileno(), f"steps {self.steps}\n{text}\0".encode())


class Case:
    """Runs a scenario with one choice of steps, and judges what its callers saw.

    faults    the faults in progress, each with the function that ends it
    waiting   the callers that have not begun, each with its program
    asked     the requests about the keys, by connection and call, so that their replies count too
    first_callers  the first caller, and the coordinators that it has asked
    moment    the time and the sender of the last message
    due       what faults will do once the sender of the present message has ended its callback
    """

    def __init__(self, run, scenario, setup, choices):
        self.scenario, self.setup, self.choices = scenario, setup, choices
        self.run, self.world, self.cluster = run, run.world, run.cluster
        self.faults, self.waiting, self.asked, self.due = {}, [], set(), []
        self.tasks, self.notes = {}, []

    def prepare(self):
        self.run.begin()
        self.cluster.limits.remembers_puts = not self.setup.forgets
        self.world.run(FIRST_REMOVAL_S * self.setup.waits)
        self.shared = Shared(self.cluster, self.scenario.keys)
        self.callers = [self._connect(number) for number in range(3)]
        for caller in self.callers * 8:  # the members learn how long answers usually take
            self._call(caller, caller.client.put(UNRECORDED + b"other", b"v"))
            self.world.run(0.07)
        self.first_callers, self.moment = {self.callers[0].name}, None
        last_step = self.scenario.prepare(self.callers, self._call)
        self._settle()
        self.world.run(1)
        if last_step:
            last_step()

    def _connect(self, number):
        worker = Worker(self.cluster, f"app{number + 1}")
        worker.is_embedded = self.setup.is_embedded
        self.world.call(worker.process, worker.connect())
        self.world.run(0.1)
        if not worker.is_embedded:
            names = [self.cluster.coordinators[number - turn].name for turn in range(3)]
            _prefer(worker.client.session.channels, names)
        return Caller(worker, self.shared)

    def _call(self, caller, work):
        return self.world.call(caller.process, work, CALL_S_MAX)

    def run_and_exit(self, results):
        try:
            gc.disable()  # a collection would copy all the memory that the processes share
            self.choices.on_fork = partial(os.write, results.fileno(), b"(")
            self.choices.on_fork()
            try:
                wrong = self._work_and_judge()
            except BaseException:
                wrong = [traceback.format_exc()]
            if wrong:
                self.choices.fail("\n".join([*wrong, self._diagram()]))
            os.write(results.fileno(), b")")
        finally:
            os._exit(0)

    def _work_and_judge(self):
        self.cluster.trace, self.cluster.on_message = [], self._on_message
        first, *self.waiting = zip(self.callers, self.scenario.programs, strict=False)
        self._begin([first])
        self._await_calls()
        self._begin(self.waiting)
        self._await_calls()
        if self.setup.waits and self.faults:
            self.world.run(LIFETIMES_S)
        self._end_faults()
        self._await_calls()
        self.cluster.on_message = None
        self._read_finally()
        self.cluster.periods.look()
        verdicts = judge(self.shared.recorded.calls, self.cluster.limits)
        for rule in self.scenario.excused:
            del verdicts[rule]
        wrong = [f"{rule}: {text}" for rule, texts in verdicts.items() for text in texts]
        return wrong + self.world.problems

    def _begin(self, programs):
        for caller, program in programs:
            self.tasks[caller] = self.world.start(caller.process, program(caller))
        self.waiting = [one for one in self.waiting if one not in programs]

    def _await_calls(self):
        def have_returned():
            return all(task.done() or x.process.is_paused for x, task in self.tasks.items())

        assert self.world.run(CALL_S_MAX, have_returned)
        for task in filter(asyncio.Task.done, self.tasks.values()):
            task.result()

    # ---- choices

    def _on_message(self, sender, receiver, frame):
        if not self._is_about_keys(sender, receiver, frame):
            return
        if self.setup.forgets:
            self._after_callback(self._forget_puts)
        moment = AT_ONCE if frame.kind == Minted.KIND else None
        if frame.kind in (ClientPut.KIND, Mint.KIND) and self._note_read(sender):
            moment = AFTER_READ
        if moment and self.waiting and self.scenario.overlap in (moment, ANY_TIME):
            if self.scenario.overlap == moment or self.choices.take(
                {"begin": lambda: None}, costs=0
            ):
                self.world.next(self._begin, self.waiting)
                self.waiting = []
        what, ends = type(frame.message).__name__, (sender, receiver)
        if frame.kind in (ClientPut.KIND, ClientClocks.KIND) and sender in self.first_callers:
            self.first_callers.add(receiver)
        is_first = not self.first_callers.isdisjoint(ends)
        options = {}
        if ends not in self.cluster.network.cut_links and (is_first or frame.kind in TO_NODES):
            options[f"stall {what} from {sender} to {receiver}"] = partial(self._stall, *ends)
        # All other steps happen after the sender's callback, whichever of its messages they follow.
        if self.moment != (self.world.now, sender):
            self.moment = self.world.now, sender
            if self.scenario.has_early_ends:
                options |= {f"end {name}": partial(self._end, name) for name in self.faults}
            for kind, table in ((self._hang, HANGS), (self._kill, KILLS)) if is_first else ():
                for name in self._running([ends[at] for at in table.get(frame.kind, ())]):
                    options[f"{kind.__name__[1:]} {name} at {what}"] = partial(kind, name)
            options |= self._kills() if frame.kind == ClientPut.KIND else {}
            options |= self._stops(*ends, frame) if is_first and self.setup.with_stops else {}
        self.choices.take(options)

    def _note_read(self, sender):
        """Tell the checkers that the sender's puts have read. Return whether one just has."""
        now, puts = self.cluster.now_us, self.shared.recorded.calls.puts
        own = (one for one in puts if one.client == sender and one.context is None)
        sent = [one for one in own if now < min(one.read_by, one.ended)]
        for put in sent:
            put.read_by = now
        return bool(sent)

    def _stops(self, sender, receiver, frame):
        """Return the steps that stop a machine."""
        caller = self.callers[0]
        if frame.kind in (ClientPut.KIND, Mint.KIND) and self._running([receiver]):
            return {f"freeze {receiver}": partial(self._freeze, sender, receiver)}
        if frame.kind != Minted.KIND or caller.process.is_paused or self.tasks[caller].done():
            return {}
        return {f"{how} {caller.name}": partial(self._stop, how) for how in ("pause", "sleep")}

    def _is_about_keys(self, sender, receiver, frame):
        if frame.kind in REPLIES:
            return (receiver, sender, frame.call) in self.asked
        if frame.kind not in REQUESTS or self.shared.keys[0] not in frame.message.keys:
            return False
        self.asked.add((sender, receiver, frame.call))
        return True

    def _running(self, names):
        members = self.cluster.members
        return [name for name in names if name in members and members[name].is_serving]

    def _kills(self):
        """Return the steps that kill the first owner, or a member that a fault concerns."""
        members, first = self.cluster.members, self.cluster.owners(self.shared.keys[0])[0]
        names = {name for fault in self.faults for name in (first, *fault.split())} & members.keys()
        return {f"kill {one}": partial(self._kill, one) for one in sorted(names) if members[one].up}

    def _end_faults(self):
        self.world.run(DRAIN_S)
        while self.faults:
            if self.choices.take(self._kills()):
                self.world.run(DRAIN_S)
            oldest, *others = self.faults or [None]
            ends = {f"end {name}": partial(self._end, name) for name in others}
            if oldest and not self.choices.take(ends, costs=0):
                self._end(oldest)
            self.world.run(DRAIN_S)

    # ---- faults

    def _stall(self, sender, receiver):
        cut, heal = self.cluster.network.cut, self.cluster.network.heal
        self._inject(f"stall {sender} {receiver}", partial(heal, sender, receiver))
        cut(sender, receiver)  # at once, to hold this very message
        self.cluster.periods.look()

    def _hang(self, name):
        process = self.cluster.members[name].process
        self._inject(f"hang {name}", process.resume, process.pause)

    def _kill(self, name):
        host = self.cluster.members[name]

        def kill():
            self.cluster.network.reset(name)
            host.stop()

        self.faults.pop(f"hang {name}", None)
        self.faults.pop(f"freeze {name}", None)
        self._inject(f"kill {name}", host.start_again, kill)

    def _freeze(self, sender, receiver):
        host = self.cluster.members[receiver]
        self._inject(f"freeze {receiver}", host.wake, partial(host.suspend, is_frozen=True))
        if (sender, receiver) not in self.cluster.network.cut_links:
            self._stall(sender, receiver)  # so that the write may be read before or after others

    def _stop(self, how):
        caller, wake = self.callers[0], []

        def stop():
            self.cluster.network.reset(caller.name)
            if how == "sleep":
                wake.append(self.world.sleep(caller.name))
            else:
                caller.process.pause()
                wake.append(caller.process.resume)

        self._inject(f"{how} {caller.name}", lambda: wake.pop()(), stop)

    def _forget_puts(self):
        for node in self.cluster.nodes:
            if node.server is not None and (ids := node.replica.puts.all()):
                node.call_inside(node.replica.puts.forget, [*ids.items()])

    def _inject(self, name, end, *actions):
        self.cluster.periods.look()
        self.faults[name] = end
        self.notes.append((self.cluster.now_us, name))
        self._after_callback(*actions)

    def _end(self, name):
        self.notes.append((self.cluster.now_us, f"end {name}"))
        self._after_callback(self.faults.pop(name))

    def _after_callback(self, *actions):
        self.due += [*actions, self.cluster.periods.look]
        self.world.next(self._run_due)

    def _run_due(self):
        while self.due:
            self.due.pop(0)()

    # ---- the end

    def _settle(self):
        cluster = self.cluster
        assert cluster.run(SETTLE_S_MAX, lambda: cluster.is_quiet() and cluster.is_connected())

    def _read_finally(self):
        reader = self.callers[-1]
        self._settle()
        if not self._are_copies_equal():
            for _ in range(2):  # a read repairs the copies, within three ticks
                self._call(reader, reader.get(r=3))
                self.cluster.run(3 * self.cluster.plan.tick_s, self._are_copies_equal)
                self._settle()
        self._call(reader, reader.get(r=3, is_final=True))

    def _are_copies_equal(self):
        return all(len({*self.shared.copies(key).values()}) == 1 for key in self.shared.keys)

    def _diagram(self):
        names = [*(one.name for one in self.callers), *sorted(self.cluster.members)]
        return draw_ladder(self.cluster.trace, names, self.shared.keys[0], self.notes)


def _prefer(channels, names):
    """Fix a client's choice among equal coordinators, so that no two callers begin at the same."""
    order = [channels._open[name] for name in names]
    channels.coordinators._by_load = lambda some, _: sorted(some, key=order.index)
