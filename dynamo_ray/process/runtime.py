"""Access to system clocks, random numbers, threads and sockets, replaceable by the simulator.

Servers, connections and the asynchronous client use this module instead of `time`, `random` and
`threading`. The simulator replaces these functions to run that code in virtual time.
"""

import _socket  # unlike `socket`, not patched by gevent
import asyncio
import os
import socket
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from functools import partial
from random import Random
from typing import Any, NoReturn

from dynamo_ray.process import forks, green
from dynamo_ray.process.worker_thread import WorkerThread

# Lifetimes and deadlines must go on while the machine sleeps. The clock of `time.monotonic` and of
# asyncio's timers does not, so never compare the two. The C code reads the same clock.
# macOS has no CLOCK_BOOTTIME, but there CLOCK_MONOTONIC goes on, and `time.monotonic` is another.
_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
monotonic: Callable[[], float] = partial(time.clock_gettime, _CLOCK)
uptime_s = monotonic  # the clock of a lock's holder, which tests let drift
sleep = asyncio.tasks.sleep  # applications' tests often replace `asyncio.sleep`
thread_s = time.thread_time  # processor time of the calling thread
random_bytes = os.urandom
process_id = os.getpid
Lock = threading.Lock
Event = threading.Event
Answer = Future
Executor = WorkerThread

_random = Random()
forks.on_fork(_random.seed)  # or all workers of a server would choose and back off alike


def wall_s() -> float:
    return time.time()


def wall_ms() -> int:
    return time.time_ns() // 1_000_000


def thread_times_s() -> tuple[float, float]:
    """Return this thread's CPU time and its time spent waiting for a CPU, both in seconds."""
    try:
        with open("/proc/thread-self/schedstat", "rb", buffering=0) as file:
            ran_ns, waited_ns, _ = map(int, file.read(128).split())
    except OSError, ValueError:  # not every kernel provides this
        return time.thread_time(), 0.0
    return ran_ns / 1e9, waited_ns / 1e9


def rng() -> Random:
    """Return the process-wide random number generator. It is not suitable for secrets."""
    return _random


def call_in_loop[T](work: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop) -> T:
    future, ended = asyncio.run_coroutine_threadsafe(work, loop), green.Completion()
    future.add_done_callback(lambda _: ended.set())
    ended.wait()
    return future.result()


async def shielded[T](work: asyncio.Future[T]) -> T:
    """Await the task `work` and return its result. If the caller is cancelled, the task continues.

    Unlike `asyncio.shield`, this logs nothing if the task fails after the caller was cancelled.
    """
    if not work.done():
        work.add_done_callback(lambda _: work.cancelled() or work.exception())
        await asyncio.wait([work])
    return work.result()


def end_process(why: str) -> NoReturn:
    os.write(2, f"{why}\n".encode())
    os._exit(1)


async def _addresses(host: str, port: int) -> list[Any]:
    # Parse numeric addresses directly: a DNS lookup needs a thread, which can be slow to start.
    try:
        return _socket.getaddrinfo(host, port, 0, socket.SOCK_STREAM, 0, socket.AI_NUMERICHOST)
    except socket.gaierror:
        loop = asyncio.get_running_loop()
        return await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)


async def connect(host: str, port: int) -> socket.socket:
    loop = asyncio.get_running_loop()
    problem = OSError(f"the host name {host!r} resolves to no IP address; check its spelling")
    for *kind, _, address in await _addresses(host, port):
        try:
            one: socket.socket = green.original(socket, "socket")(*kind)
        except OSError as error:  # for instance, this system has no IPv6
            problem = error
            continue
        try:
            one.setblocking(False)
            await loop.sock_connect(one, address)
            # Asyncio sets this option only on sockets that it has created itself.
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return one
        except OSError as error:
            one.close()
            problem = error
        except BaseException:
            one.close()
            raise
    raise problem
