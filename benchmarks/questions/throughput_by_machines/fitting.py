"""Fits the model's CPU costs per unit of work (its prices) to the processor times of this machine.

Counting calls slows them down. So small clusters run the same load twice, with the same schedule:
once to count the work of each step, and once to time it. The prices are those that explain the
times best, by least squares.
"""

import selectors
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from math import prod
from operator import truediv
from statistics import fmean, median
from typing import NamedTuple

from benchmarks.questions.throughput_by_machines.cluster import Cluster
from benchmarks.questions.throughput_by_machines.cores import new_model
from benchmarks.questions.throughput_by_machines.load import Load, warm_up
from benchmarks.questions.throughput_by_machines.meters import (
    ROLES,
    Measured,
    Meter,
    Priced,
    Prices,
)

MACHINES = 3  # few processes disturb each other's caches least
LOADS = (1, 64), (2, 8), (4, 1)  # (clients on each machine, callers in each), for all batch sizes
SOCKETS, ROUNDS = 50, 40


class Group(NamedTuple):
    """A group of event loop steps of similar size: their count, and their mean work and time."""

    role: str
    steps: int
    calls: float
    size: float
    took_s: float


class Recorder(Meter):
    """Records the readings of another meter, but charges amounts that do not depend on them."""

    def __init__(self, meter: Meter) -> None:
        super().__init__(meter.prices)
        self.running, self.reading = meter.running, meter.reading
        self.steps: dict[tuple[str, int], list[tuple[float, int]]] = defaultdict(list)

    def cost_s(self, role: str, work: float, size: int) -> float:
        self.steps[role, size.bit_length()].append((work, size))
        return 10e-6 + size * 10e-9


def fit_prices(operations: int = 6000) -> Prices:
    prices = system_call_prices()
    groups = [group for load in LOADS for group in _groups(prices, operations, *load)]
    call_s, byte_s = {}, {}
    for role in ROLES:
        call_s[role], byte_s[role] = least_squares([one for one in groups if one.role == role])
    return replace(prices, call_s=call_s, byte_s=byte_s)


def system_call_prices() -> Prices:
    """Time system calls on real loopback sockets. All other prices of the result are zero."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        selector = stack.enter_context(selectors.DefaultSelector())
        near, far = [], []
        for _ in range(SOCKETS):
            near.append(stack.enter_context(socket.create_connection(listener.getsockname())))
            far.append(stack.enter_context(listener.accept()[0]))
        for end in near + far:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            selector.register(end, selectors.EVENT_READ)
        message, rounds = bytes(200), []
        for _ in range(ROUNDS):
            near, far = far, near  # so that acknowledgements travel with the answers
            send_s = _mean_s(lambda end: end.send(message), near)
            receive_s = _mean_s(lambda end: end.recv(4096), far)
            rounds.append((send_s, receive_s, _mean_s(lambda _: selector.select(0), far)))
    free = dict.fromkeys(ROLES, 0.0)
    return Prices(*map(median, zip(*rounds, strict=True)), free, free)


def least_squares(groups: list[Group]) -> tuple[float, float]:
    """Return the prices of a call and of a byte that fit best, by coordinate descent."""
    _, steps, calls, sizes, times_s = zip(*groups, strict=True)
    weights = list(
        map(truediv, steps, calls, strict=False)
    )  # the variance of a step grows with its length

    def dot(left: Sequence[float], right: Sequence[float]) -> float:
        return sum(map(prod, zip(weights, left, right, strict=True)))

    call_s = byte_s = 0.0
    for _ in range(100):
        call_s = max(0.0, dot(calls, times_s) - byte_s * dot(calls, sizes)) / dot(calls, calls)
        byte_s = max(0.0, dot(sizes, times_s) - call_s * dot(calls, sizes)) / dot(sizes, sizes)
    return call_s, byte_s


def _groups(prices: Prices, operations: int, clients: int, callers: int) -> Iterator[Group]:
    counted, timed = Recorder(Priced(prices)), Recorder(Measured(prices))
    for recorder in (counted, timed):
        with new_model() as model:
            cluster = Cluster(model, MACHINES)
            cluster.fill()
            cluster.connect(cluster.machines * clients)
            warm_up(cluster)
            model.meter = recorder
            load = Load(cluster, callers=callers)
            load.run(operations // 6)
            recorder.steps.clear()
            load.run(operations)
    for kind in sorted(counted.steps.keys() & timed.steps.keys()):
        calls, size = map(fmean, zip(*counted.steps[kind], strict=True))
        times_s = [took_s for took_s, _ in timed.steps[kind]]
        yield Group(kind[0], len(times_s), calls, size, fmean(times_s))


def _mean_s(act: Callable[[socket.socket], object], ends: list[socket.socket]) -> float:
    began = time.thread_time()
    for end in ends:
        act(end)
    return (time.thread_time() - began) / len(ends)
