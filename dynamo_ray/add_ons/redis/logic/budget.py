"""Limits the CPU time and memory of a Redis command, script or transaction.

All code that builds replies must count their size toward these limits. A command's work on one key
cannot be interrupted, so that work must take time linear in the size of its input.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from dynamo_ray.add_ons.redis.logic.cell import Refusal
from dynamo_ray.core.settings import MIB

MAX_CPU_S = 1.0
MAX_SCRIPT_S = 0.5  # the part of it that may go to scripts
KEY_S = 20e-6  # what each key adds to it, if other clients get their turn between the keys
COMMAND_S = 15e-6  # what each command of a transaction adds to it; a simple one needs less
PLAN_S = 4e-6  # the part of that which is added in advance, because all are planned before any runs
# What each script adds to it for the way to its process and back, and the most that they add
# without a turn for other clients.
ROUND_TRIP_S, MAX_ROUND_TRIPS_S = 150e-6, 0.6
# Once others have worked for MAX_CPU_S in one turn of the event loop, only quick work is allowed in
# that turn, so that many connections cannot add up their limits. Work is quick if it has taken
# less than QUICK_S, on values of up to QUICK_BYTES, in commands of up to QUICK_WORDS.
QUICK_S, QUICK_BYTES, QUICK_WORDS = 0.002, 32 * 1024, 128
# Long input waits after this much work in a turn. That fails nothing, so it can begin much sooner.
DEFER_S = 0.1
# The loop takes the input of only some connections at a time. So a turn goes on while this many new
# ones are heard in each iteration, because others may still be waiting behind them.
BACKLOG_CONNECTIONS = 32
MAX_BYTES = 256 * MIB
ITEM_BYTES = 256  # more than an item's memory, because it also bounds the time to encode a reply
# While all budgets together hold more than the first number, each may hold only the second.
CROWDED = (512 * MIB, 16 * MIB), (768 * MIB, 64 * 1024)
Cost = tuple[int, float, float]
"""Bytes of memory, CPU seconds, and the part of those seconds spent in Lua scripts."""


class OverBudget(Refusal):
    """Raised if a command exceeds its CPU or memory limit. The command's key stays unchanged."""

    def __init__(self, code: str, cause: str) -> None:
        super().__init__(f"{code} {cause}, so it had no effect; send less at once")
        self.code, self.cause = code, cause


class MeasuredList(list[Any]):
    """A reply that never changes, so that its size is measured only once."""

    def __init__(self, items: list[Any]) -> None:
        super().__init__(items)
        self.size = size_of(items, MAX_BYTES)


class Budgets:
    """The CPU and memory accounting that all Redis commands of one coordinator share.

    `clock` returns the CPU time in seconds. `in_next_turn` schedules a call in the event loop.
    """

    def __init__(
        self, clock: Callable[[], float], in_next_turn: Callable[[Callable[[], None]], object]
    ) -> None:
        self.clock = clock
        self.held_bytes = 0
        self.turn = 0
        """A counter of the event-loop iterations that did any Redis work."""
        self._in_next_turn = in_next_turn
        self._began: float | None = None  # the clock at this turn's first work
        self._scripts_s = 0.0
        self._waiting: list[Callable[[], None]] = []
        self._heard: list[object] = []  # in this iteration of the loop
        self._heard_before: set[object] = set()  # in this turn

    def turn_s(self, now: float) -> float:
        """Return the CPU seconds used so far in this event-loop iteration, including scripts."""
        if self._began is None:
            self._began = now
            self._in_next_turn(self._end_turn)
        return now - self._began + self._scripts_s

    def on_input(self, connection: object) -> None:
        if self._began is not None:
            self._heard.append(connection)

    def add_script(self, cpu_s: float) -> None:
        self._scripts_s += cpu_s

    def defers(self, work: Callable[[], None]) -> bool:
        """Postpone `work` and return True if this event-loop iteration has run too long."""
        if self.turn_s(self.clock()) <= DEFER_S:
            return False
        self._waiting.append(work)
        return True

    def _end_turn(self) -> None:
        heard, self._heard = self._heard, []
        if len(heard) >= BACKLOG_CONNECTIONS and self._heard_before.isdisjoint(heard):
            self._heard_before.update(heard)
            self._in_next_turn(self._end_turn)
            return
        self._heard_before.clear()
        self.turn, self._began, self._scripts_s = self.turn + 1, None, 0.0
        waiting, self._waiting = self._waiting, []
        for work in waiting:
            work()


@dataclass(slots=True, eq=False)
class Budget:
    """The CPU time and memory used by one command, transaction or batch of pipelined commands.

    CPU time is measured inside `with budget:`. Once a limit is exceeded, all later checks fail.
    """

    _all: Budgets
    held_bytes: int = 0
    script_s: float = 0.0
    _cpu_s: float = 0.0
    _unearned_s: float = 0.0  # what a transaction's remaining commands will add
    _commands_s: float = 0.0  # this and the next are allowed on top of MAX_CPU_S
    _round_trips_s: float = 0.0
    _depth: int = 0  # of nested `with` blocks
    _since: float = 0.0  # the clock when the outermost one began
    _turn: int = 0
    _turn_s: float = 0.0  # the time used in that turn
    _excess: tuple[str, str] | None = None

    def __enter__(self) -> None:
        if not self._depth:
            self._since = self._all.clock()
            self._all.turn_s(self._since)
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            self._add_time(self._all.clock() - self._since)

    @property
    def cost(self) -> Cost:
        return self.held_bytes, self._cpu_s, self.script_s

    @property
    def excess(self) -> OverBudget | None:
        """An OverBudget error if the CPU or memory limit has been exceeded, otherwise None."""
        return None if self._excess is None else OverBudget(*self._excess)

    def check(self) -> None:
        """Raise OverBudget if the command has exceeded its CPU or memory limit."""
        now = self._all.clock() if self._depth else self._since
        running_s = now - self._since
        max_s = MAX_CPU_S + self._commands_s + self._round_trips_s
        if self._excess or self._cpu_s + running_s > max_s:
            cause = f"the command or transaction needs more than {MAX_CPU_S:g} s of CPU time"
            raise self._exceed("ERR", cause)
        if running_s > QUICK_S:
            self._check_turn(now)

    def check_slow(self) -> None:
        """Raise OverBudget if this event-loop iteration is out of time. Call before slow work."""
        self._check_turn(self._all.clock())

    def _check_turn(self, now: float) -> None:
        own_s = self._turn_s if self._turn == self._all.turn else 0.0
        if self._all.turn_s(now) - own_s - (now - self._since if self._depth else 0.0) > MAX_CPU_S:
            cause = "the command or transaction met too many slow ones of other clients"
            raise self._exceed("OVERLOADED", cause)

    def hold(self, reply: Any) -> None:
        """Charge a reply's memory to this command until `release`. May raise OverBudget."""
        if self._unearned_s > 0:
            self._unearned_s -= COMMAND_S
            self._commands_s += COMMAND_S
        self.add_bytes(size_of(reply, MAX_BYTES))
        if self.held_bytes > MAX_BYTES:
            cause = f"the command or transaction needs a reply of more than {MAX_BYTES >> 20} MiB"
            raise self._exceed("ERR", cause)
        self.check_crowding()

    def check_crowding(self) -> None:
        """Raise OverBudget if this command holds too much of the memory that all commands share."""
        for total, each in CROWDED:
            if self.held_bytes > each and self._all.held_bytes > total:
                cause = "the command or transaction found the memory full of other clients' data"
                raise self._exceed("OVERLOADED", cause)

    def add_bytes(self, count: int) -> None:
        self.held_bytes += count
        self._all.held_bytes += count

    def add_script(self, cpu_s: float) -> None:
        """Charge a Lua script's CPU time, which was spent in a worker process, to this command."""
        self.script_s += cpu_s
        self._round_trips_s = min(self._round_trips_s + ROUND_TRIP_S, MAX_ROUND_TRIPS_S)
        self._add_time(cpu_s)
        self._all.add_script(cpu_s)

    def refund(self, cost: Cost) -> None:
        held_bytes, cpu_s, script_s = cost
        self.add_bytes(-held_bytes)
        self._cpu_s = max(0.0, self._cpu_s - cpu_s)
        self.script_s -= script_s

    def grant(self, keys: int) -> None:
        """Give a multi-key command extra CPU time, in proportion to the key count `keys`."""
        self._cpu_s = max(0.0, self._cpu_s - keys * KEY_S - self._round_trips_s)
        self._round_trips_s = 0.0

    def extend(self, commands: int) -> None:
        """Raise a transaction's CPU limit for its `commands`, mostly as their replies come.

        If all the time were given in advance, the first few slow commands could use it up.
        """
        self._commands_s += commands * PLAN_S
        self._unearned_s += commands * (COMMAND_S - PLAN_S)

    def release(self) -> None:
        self.add_bytes(-self.held_bytes)

    def _add_time(self, cpu_s: float) -> None:
        self._cpu_s += cpu_s
        if self._turn != self._all.turn:
            self._turn, self._turn_s = self._all.turn, 0.0
        self._turn_s += cpu_s

    def _exceed(self, code: str, cause: str) -> OverBudget:
        self._excess = self._excess or (code, cause)
        return OverBudget(*self._excess)


def size_of(reply: Any, most: int) -> int:
    """Estimate a reply's memory in bytes. Counting stops soon after it exceeds `most`."""
    if isinstance(reply, (bytes, str)):
        return ITEM_BYTES + len(reply)
    if type(reply) is MeasuredList:
        return reply.size
    size = ITEM_BYTES
    if isinstance(reply, (list, tuple, dict)):
        for item in reply.items() if isinstance(reply, dict) else reply:
            if size > most:
                break
            size += size_of(item, most - size)
    elif isinstance(reply, Exception):
        size += len(str(reply))
    return size
