"""Runs a Lua script in a worker process on a copy of one key, then copies the changes back.

A single Lua call such as `string.find` cannot be interrupted, and can run for hours or overflow the
C stack. A separate process (workers.py) can be killed when it exceeds a limit. The script's Redis
commands also run in that process, because a round trip would cost as much as ten commands.
"""

import logging
import signal
from typing import Any, NamedTuple

from dynamo_ray.add_ons.redis.logic.budget import MAX_SCRIPT_S, Budget, OverBudget
from dynamo_ray.add_ons.redis.logic.cell import Cell, CommandError, NeedsRead, Refusal
from dynamo_ray.add_ons.redis.logic.jobs import Words
from dynamo_ray.add_ons.redis.lua import workers
from dynamo_ray.add_ons.redis.lua.messages import MAX_MEMORY_BYTES, NO_MEMORY_EXIT, Exit, Inputs
from dynamo_ray.add_ons.redis.lua.workers import WorkerEndedError
from dynamo_ray.add_ons.redis.replies import Reply, Status, text_of
from dynamo_ray.core.settings import Limits

STOPPED = (
    f"ERR the script, or those of its transaction, used more than {MAX_SCRIPT_S} s or"
    f" {MAX_MEMORY_BYTES >> 20} MiB; move the work to the client"
)
NO_EFFECT = " (the script had no effect)"
# How a worker ends if it runs out of time, of memory, or of its C stack.
AT_A_LIMIT = -signal.SIGPROF, NO_MEMORY_EXIT, -signal.SIGSEGV, -signal.SIGBUS

_log = logging.getLogger("dynamo_ray.redis")


class Script(NamedTuple):
    body: bytes
    may_write: bool
    database: int = 0
    """The database in which the script begins."""


def check_syntax(source: bytes, budget: Budget) -> None:
    """Raise CommandError if a script does not compile."""
    if isinstance(problem := _outcome(source, None, budget)[0], CommandError):
        raise problem


def run(
    script: Script,
    keys: Words,
    arguments: Words,
    cell: Cell | None,
    limits: Limits,
    budget: Budget,
    wall_s: float,
) -> Reply:
    """Run a Lua script against `cell`, the local copy of its Redis key, and return the reply.

    Raises NeedsRead if the key must first be fetched from the replicas. Raises OverBudget if the
    client's commands have used up their CPU or memory `budget`.

    As in Redis, an error in the script does not undo earlier writes. But exceeding a limit or using
    an unsupported feature aborts the script, even inside `pcall`, and discards its writes.
    """
    key = cell and cell.fields(), limits.key_bytes, limits.value_bytes
    inputs = Inputs(keys, arguments, script.may_write, *key, wall_s, script.database)
    try:
        reply, changed = _outcome(script.body, inputs, budget)
    except OverBudget:
        raise
    except Refusal as stop:
        return CommandError(f"{stop}{NO_EFFECT}")
    if cell is not None and changed is not None:
        cell.restore(changed)
    return reply


def _outcome(source: bytes, inputs: Inputs | None, budget: Budget) -> tuple[Reply, Any]:
    """Run a Lua script in a worker process, and return (reply, the key's new state).

    If `inputs` is None, the script is compiled but not run. Raises Refusal or NeedsRead.
    """
    left_s = MAX_SCRIPT_S - budget.script_s
    if left_s <= 0:
        raise Refusal(STOPPED)
    budget.check_slow()
    with budget:
        outcome, result, changed, cpu_s = _ask(left_s, source, inputs)
        budget.add_script(cpu_s)
        if outcome == Exit.DONE:
            return _from_message(result), changed
    if outcome == Exit.NEEDS_READ:
        raise NeedsRead
    raise Refusal(STOPPED if outcome == Exit.EXCEEDED else text_of(result, len(result)))


def _ask(left_s: float, source: bytes, inputs: Inputs | None) -> list[Any]:
    cause = ""
    for _ in range(2):  # the process may have been killed while it was idle
        try:
            return workers.ask(left_s, source, inputs)
        except (WorkerEndedError, OSError) as error:
            if isinstance(error, WorkerEndedError) and error.code in AT_A_LIMIT:
                return [Exit.EXCEEDED, None, None, left_s]
            cause = str(error)
            _log.warning("the process for Redis scripts has failed: %s", cause)
            if not isinstance(error, (WorkerEndedError, ConnectionError)):
                break
    text = f"ERR the process for scripts has failed ({cause}); retry, and see the coordinator's log"
    return [Exit.REFUSED, text.encode(), None, left_s]


def _from_message(reply: Any) -> Reply:
    if isinstance(reply, list):
        return [*map(_from_message, reply)]
    if not isinstance(reply, dict):
        return reply
    if b"ok" in reply:
        return Status(reply[b"ok"])
    return CommandError(text_of(reply[b"err"], len(reply[b"err"])))
