"""The program that forks the worker processes for a coordinator's Lua scripts (see workers.py).

The coordinator passes one socket per worker over this program's standard input. The program forks a
worker to serve that socket, and reports the worker's pid and later its exit code. A kernel timer
kills a worker whose script exceeds the CPU time limit.
"""

import gc
import os
import resource
import signal
import socket
import sys
import traceback
from contextlib import suppress
from functools import cache
from pathlib import Path
from time import monotonic, thread_time
from typing import Any, NoReturn

from dynamo_ray.add_ons.redis.logic.cell import Cell, CommandError
from dynamo_ray.add_ons.redis.lua.interpreter import Interpreter
from dynamo_ray.add_ons.redis.lua.messages import LOADED_CODE, NO_MEMORY_EXIT, Channel, Exit, Inputs
from dynamo_ray.add_ons.redis.lua.script_commands import ScriptCommands
from dynamo_ray.add_ons.redis.lua.values import MAX_JSON_DEPTH, MAX_PROCESS_BYTES
from dynamo_ray.add_ons.redis.replies import bytes_of
from dynamo_ray.core.settings import Limits

_limits = cache(Limits)


def main() -> None:
    if sys.argv[1:] != [LOADED_CODE]:
        sys.exit("the coordinator runs another release of dynamo-ray; run `dynamo-ray upgrade`")
    control, interpreter = Channel(socket.socket(fileno=0)), Interpreter()
    _set_limits()
    gc.freeze()  # so that the workers share these objects' pages
    gc.set_threshold(100_000)  # large JSON makes many objects, and no cycles
    with suppress(ConnectionError):
        while descriptors := socket.recv_fds(control.socket, 1, 1)[1]:
            with socket.socket(fileno=descriptors[0]) as connected:
                if not (worker := os.fork()):
                    control.socket.close()
                    _work(Channel(connected), interpreter)
            control.send(worker)
            control.send(os.waitstatus_to_exitcode(os.waitpid(worker, 0)[1]))


def _set_limits() -> None:
    for number in (signal.SIGPROF, signal.SIGCHLD):
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGPROF])
    sys.setrecursionlimit(4 * MAX_JSON_DEPTH)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    # This only backs up the interpreter's own counts, because macOS does not enforce it.
    with suppress(OSError, ValueError):  # not Linux, or the limit is lower already
        mapped = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (mapped + MAX_PROCESS_BYTES,) * 2)


def _work(channel: Channel, interpreter: Interpreter) -> NoReturn:
    try:
        while True:
            channel.send(*_answer(interpreter, *channel.receive()))
    except ConnectionError:
        os._exit(0)
    except MemoryError:
        os._exit(NO_MEMORY_EXIT)
    except BaseException:  # it must not continue as a second fork server
        traceback.print_exc()
        os._exit(1)


def _answer(
    interpreter: Interpreter, left_s: float, source: bytes, fields: list[Any] | None
) -> tuple[Exit, Any, Any, float]:
    inputs = Inputs(*fields) if fields else None
    commands = _commands(inputs) if inputs else None
    cell = commands.cell if commands else None
    before = cell and cell.save()
    signal.setitimer(signal.ITIMER_PROF, max(left_s, 0.001))
    began = thread_time()
    try:
        script, outcome, result = interpreter.compile(source), Exit.DONE, None
        if inputs and commands:
            outcome, result = interpreter.run(script, inputs.keys, inputs.arguments, commands.run)
    except CommandError as error:
        outcome, result = Exit.DONE, {b"err": bytes_of(str(error))}
    cpu_s = thread_time() - began
    signal.setitimer(signal.ITIMER_PROF, 0)
    after = cell and cell.save()
    return (outcome, result, after if outcome == Exit.DONE and after != before else None, cpu_s)


def _commands(inputs: Inputs) -> ScriptCommands:
    limits = _limits(key_bytes=inputs.key_bytes, value_bytes=inputs.value_bytes)
    offset_s = inputs.wall_s - monotonic()
    cell = None if inputs.cell is None else Cell.from_fields(inputs.cell, limits)
    return ScriptCommands(
        cell, inputs.may_write, limits, lambda: offset_s + monotonic(), inputs.database
    )


if __name__ == "__main__":
    main()
