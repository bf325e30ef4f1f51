"""The section that checks the model against real processes on loopback sockets.

The processes share this machine's cores, so their throughput says nothing. But with a core each,
the busiest member would limit it, by its processor time per operation of the whole cluster.

Sharing cores also makes each operation cost more, the more processes there are. The control
measures by how much: as many processes in independent clusters of three, which scale perfectly.
"""

import asyncio
import gc
import logging
import multiprocessing
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from math import nan
from multiprocessing.connection import Connection
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.questions.throughput_by_machines.cluster import VALUE_BYTES, keys_for
from benchmarks.questions.throughput_by_machines.load import Callers, Latencies
from benchmarks.questions.throughput_by_machines.meters import COORDINATOR, NODE
from benchmarks.questions.throughput_by_machines.shape import (
    ZONES,
    config_of,
    open_client,
    seeds_of,
)
from benchmarks.questions.throughput_by_machines.throughput import of_new_cluster
from benchmarks.questions.throughput_by_machines.trial import Trial, print_head, print_row, shown
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import MemberRecord, View
from dynamo_ray.core.membership.pool import coordinator_of
from dynamo_ray.process import runtime
from dynamo_ray.server.coordinator.server import open_coordinator
from dynamo_ray.server.node.server import open_node
from dynamo_ray.storage.codec import warm_up
from dynamo_ray.wire.event_loop import new_event_loop

SETTLE_S, IDLE_S, LOAD_S = 4.0, 3.0, 10.0
MAX_IDLE_TURNS = 10
FILL_KEYS = 500  # at a time, because all processes share few cores
REPLY_S = 180.0


class Costs(NamedTuple):
    """Microseconds of processor time per operation of the cluster."""

    busiest: float
    members: float
    failed: int  # operations
    system_calls: float = nan  # of all coordinators; a count, and no time

    @classmethod
    def of(cls, busy_s: list[float], operations: int, failed: int = 0) -> Costs:
        return cls(1e6 * max(busy_s) / operations, 1e6 * sum(busy_s) / operations, failed)


def real(trial: Trial) -> None:
    """Real processes on real sockets, beside the model: processor time per operation"""
    if sys.platform != "linux":
        print("skipped: each machine needs a loopback address of its own, as on Linux")
        return
    columns = "busiest member, µs", "all members, µs"
    heads = [f"{one}: real, control, model" for one in columns]
    heads += ["gain: real, corrected by the control, model"]
    print_head("machines", *heads, "coordinators' system calls: real, control", "failed")
    before: list[float] = []
    for machines in trial.sizes(3, 6, 12):
        whole = _run_processes(trial, machines, machines)
        control = _run_processes(trial, machines, ZONES) if machines > ZONES else whole
        model = of_new_cluster(trial, machines)
        modelled = Costs.of(model.busy_s[NODE] + model.busy_s[COORDINATOR], model.latencies.count)
        busiest, members, failed, calls = zip(whole, control, modelled, strict=True)
        costs = [whole.busiest, whole.busiest / control.members, modelled.busiest]
        gains = [old / new for old, new in zip(before, costs, strict=False)]
        cells = (", ".join(map(shown, each)) for each in (busiest, members, gains, calls[:2]))
        print_row(machines, *cells, sum(failed))
        before = costs


def _run_processes(trial: Trial, machines: int, size: int) -> Costs:
    """Measure independent clusters of `size` machines each, all at the same time."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        clusters = [_start(stack, folder, number, size) for number in range(machines // size)]
        members = [child for one in clusters for child in one.nodes]
        members += [child for one in clusters for child in one.coordinators]
        time.sleep(SETTLE_S)
        for _ in range(MAX_IDLE_TURNS):  # until the nodes' first anti-entropy is over
            idle, *_ = _watch(members, [], IDLE_S)
            if max(idle[:machines]) < 2 * fmean(idle[machines:]):
                break
        for one in clusters:
            _call(one.clients[:1], "fill", one.view)
        for one in clusters:
            _call(one.clients, "connect", one.view, trial.clients)
        clients = [child for one in clusters for child in one.clients]
        _call(clients, "start_load", trial.callers)
        time.sleep(SETTLE_S)
        calls = stack.enter_context(ThreadPoolExecutor()).submit(_system_calls, members[machines:])
        loaded, seconds, operations, failed = _watch(members, clients, LOAD_S)
    # On shared cores the load takes far longer, so heartbeats would weigh far too much.
    busy_s = [(a - b) * seconds for a, b in zip(loaded, idle, strict=True)]
    per_operation = calls.result() / LOAD_S * seconds / operations
    return Costs.of(busy_s, operations, failed)._replace(system_calls=per_operation)


def _system_calls(children: list[Child]) -> float:
    """Count the system calls of these processes for LOAD_S. Return nan if perf cannot."""
    if shutil.which("perf") is None:
        return nan
    pids = ",".join(str(child.pid) for child in children)
    command = f"perf stat -x, -e raw_syscalls:sys_enter -p {pids} -- sleep {LOAD_S}"
    count = subprocess.run(command.split(), capture_output=True, text=True).stderr.split(",")[0]
    return float(count) if count.isdigit() else nan


class Processes(NamedTuple):
    """The processes of one cluster."""

    nodes: list[Child]
    coordinators: list[Child]
    clients: list[Child]
    view: View


def _start(stack: ExitStack, folder: str, number: int, machines: int) -> Processes:
    config, secret = config_of(machines), os.urandom(32)
    programs = [Program(config, secret, index) for index in range(machines)]
    nodes, coordinators, clients = (
        [stack.enter_context(closing(Child(one))) for one in programs] for _ in range(3)
    )
    view = View().with_records(_call(nodes, "start_node", f"{folder}/{number}"))
    view = view.with_records(_call(coordinators, "start_coordinator", view))
    _call(nodes + coordinators, "learn", view)
    return Processes(nodes, coordinators, clients, view)


def _watch(
    members: list[Child], clients: list[Child], for_s: float
) -> tuple[list[float], float, int, int]:
    """Return the members' shares of a core, the seconds, the operations and the failures."""
    _call(members + clients, "take_usage")
    began = time.monotonic()
    time.sleep(for_s)
    busy_s, operations, failed = zip(*_call(members + clients, "take_usage"), strict=True)
    seconds = time.monotonic() - began
    return [one / seconds for one in busy_s[: len(members)]], seconds, sum(operations), sum(failed)


def _call(children: list[Child], method: str, *arguments: object) -> list[Any]:
    """Call a method of each child's program, all at once, and return the results."""
    for child in children:
        child.pipe.send((method, arguments))
    return [child.pipe.recv() for child in children]


class Child:
    """A process that runs a program."""

    def __init__(self, program: Program) -> None:
        context = multiprocessing.get_context("spawn")
        self.pipe, other = context.Pipe()
        self._process = context.Process(target=program.serve, args=(other,), daemon=True)
        self._process.start()
        self.pid = self._process.pid
        other.close()

    def close(self) -> None:
        self._process.kill()
        self._process.join()
        self.pipe.close()


class _NoPandas:
    """Keeps Arrow from importing pandas, which takes longer than the rest of a node's start."""

    def find_spec(self, name: str, *_: object) -> None:
        if name == "pandas":
            raise ModuleNotFoundError(name)


class Program:
    """Runs the node, the coordinator or the clients of one machine."""

    def __init__(self, config: ClusterConfig, secret: bytes, index: int) -> None:
        self._config, self._secret = config, secret
        self._node, self._host = config.members[index], f"127.0.1.{index + 1}"
        self._keys = keys_for(len(config.members))
        self._callers = Callers(self._keys, bytes(VALUE_BYTES))
        self._used_s = 0.0

    def serve(self, pipe: Connection) -> None:
        logging.disable(logging.WARNING)
        runtime.connect = self._connect
        loop = new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
        with suppress(EOFError):  # the parent has ended
            while True:
                method, arguments = pipe.recv()
                work = getattr(self, method)(*arguments)
                pipe.send(asyncio.run_coroutine_threadsafe(work, loop).result(REPLY_S))

    async def start_node(self, folder: str) -> MemberRecord:
        sys.meta_path.insert(0, _NoPandas())
        warm_up()  # or the node does it in the background, while it is measured
        node, secrets = self._node, [self._secret]
        self._server = await open_node(
            self._config, secrets, node, f"{folder}/{node.name}", self._host, View()
        )
        return self._server.record

    async def start_coordinator(self, view: View) -> MemberRecord:
        node, name = self._node, coordinator_of(self._node.name)
        self._server = await open_coordinator(
            self._config, [self._secret], name, self._host, view, 0, node.zone, node.machine
        )
        return self._server.record

    async def learn(self, view: View) -> None:
        self._server.learn(view)
        gc.freeze()  # as in actors/hosting/server_thread.py
        gc.set_threshold(50_000, 20, 50)

    async def fill(self, view: View) -> None:
        client = await open_client(seeds_of(view), self._secret)
        for first in range(0, len(self._keys), FILL_KEYS):
            keys = self._keys[first : first + FILL_KEYS]
            await client.put_many(dict.fromkeys(keys, bytes(VALUE_BYTES)), timeout_s=10.0)
        await client.close()

    async def connect(self, view: View, count: int) -> None:
        self._clients = [await open_client(seeds_of(view), self._secret) for _ in range(count)]

    async def start_load(self, callers: int) -> None:
        loops = (self._callers.closed_loop(one, callers) for one in self._clients)
        self._load = asyncio.gather(*loops)

    async def take_usage(self) -> tuple[float, int, int]:
        """Return the processor time, the operations and the failures since the last call."""
        before_s, self._used_s = self._used_s, time.process_time()
        ended, self._callers.latencies = self._callers.latencies, Latencies()
        return self._used_s - before_s, ended.count, ended.failed

    async def _connect(self, host: str, port: int) -> socket.socket:
        """Connect from this machine's address, by which a client finds its zone."""
        with ExitStack() as on_failure:
            end = on_failure.enter_context(socket.socket())
            end.setblocking(False)
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            end.bind((self._host, 0))
            await asyncio.get_running_loop().sock_connect(end, (host, port))
            on_failure.pop_all()
        return end
