"""Tests of virtual time, simulated processes, and the connections between them."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from dynamo_ray.sim.virtual.computers import Computer, FolderHandle
from dynamo_ray.sim.virtual.network import RESUME_S, LinkQuality, Network
from dynamo_ray.sim.virtual.world import Process, World

STEADY = LinkQuality(delay_us=1000, tail_us=0, kept_by_cut=1.0, split_share=0.0)


class Receiver(asyncio.Protocol):
    """A protocol that records the data it receives and how its connection ended."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.received: list[tuple[int, bytes]] = []
        self.ends: list[Exception | None] = []

    def data_received(self, data: bytes) -> None:
        self.received.append((round(self.world.now * 1000), data))

    def connection_lost(self, exc: Exception | None) -> None:
        self.ends.append(exc)


class Pair:
    """Two simulated processes on different hosts, with a connection between them."""

    def __init__(self, seed: int = 1) -> None:
        self.world = World(seed)
        self.network = Network(self.world, STEADY)
        self.one, self.other = self.process("one"), self.process("other")
        self.receiver, self.sender = Receiver(self.world), Receiver(self.world)
        self.world.call(self.other, self.other.create_server(lambda: self.receiver, "other", 7))
        self.stream: Any = self.world.call(self.one, self.network.connect(self.one, "other", 7))
        self.stream.attach(self.sender)
        self.began_ms = round(self.world.now * 1000)

    def process(self, name: str) -> Process:
        return self.network.join(self.world.process(name, name))


@pytest.fixture
def pair() -> Pair:
    return Pair()


def test_simultaneous_events_run_in_the_order_they_were_scheduled() -> None:
    world, events = World(1), list[int]()
    for number in range(5):
        world.after(1.0, None, events.append, number)
    world.run(1.0)
    assert events == [0, 1, 2, 3, 4]


def test_a_killed_process_does_nothing_more() -> None:
    """No timer fires, and no `finally` block runs, as after SIGKILL."""
    world, events = World(1), list[str]()
    process = world.process("n1", "n1")

    async def work() -> None:
        try:
            await asyncio.sleep(1)
        finally:
            events.append("cleaned up")

    world.start(process, work())
    world.after(0.5, process, events.append, "a timer")
    world.run(0.1)
    process.kill()
    world.run(2)
    assert events == []


def test_a_paused_process_handles_everything_late_and_in_order() -> None:
    world, events = World(1), list[int]()
    process = world.process("n1", "n1")
    for number in range(3):
        world.after(0.1 * number, process, events.append, number)
    process.pause()
    world.run(1)
    assert events == []
    process.resume()
    world.run(1)
    assert events == [0, 1, 2]


def test_event_loop_keeps_running_while_a_simulated_thread_works() -> None:
    world = World(1)
    process, events = world.process("n1", "n1"), list[str]()

    def in_thread() -> str:
        events.append("begun")
        world.threads.sleep(0.5)
        events.append("ended")
        return "result"

    async def work() -> str:
        asyncio.get_running_loop().call_later(0.2, events.append, "meanwhile")
        return await asyncio.to_thread(in_thread)

    assert world.call(process, work()) == "result"
    assert events == ["begun", "meanwhile", "ended"]


def test_data_sent_during_a_network_cut_arrives_after_it_heals(pair: Pair) -> None:
    pair.network.cut("one", "other")
    pair.stream.write(b"late")
    pair.world.run(1.0)
    assert pair.receiver.received == []
    pair.network.heal("one", "other")
    pair.world.run(1.0)
    ((at_ms, data),) = pair.receiver.received
    assert data == b"late" and 1001 <= at_ms - pair.began_ms <= 1001 + 1000 * RESUME_S


def cut(pair: Pair) -> Callable[[], None]:
    pair.network.cut("one", "other")
    return lambda: pair.network.heal("one", "other")


def pause(pair: Pair) -> Callable[[], None]:
    pair.other.pause()
    return pair.other.resume


def sleep(pair: Pair) -> Callable[[], None]:
    return pair.world.sleep("other")


def read_after(fault: Callable[[Pair], Callable[[], None]], seed: int) -> list[tuple[float, bytes]]:
    """Write to two connections during a fault and at its end. Return what is read, and when."""
    pair, read = Pair(seed), list[tuple[float, bytes]]()
    pair.receiver.data_received = lambda data: read.append((pair.world.now, data))  # type: ignore[method-assign]
    second = pair.world.call(pair.one, pair.network.connect(pair.one, "other", 7))
    end = fault(pair)
    for stream, data in (pair.stream, b"a1"), (second, b"b1"), (pair.stream, b"a2"):
        stream.write(data)
        pair.world.run(0.01)
    pair.stream.write(b"a3")
    pair.world.run(0.0009)
    end()
    pair.world.run(1)
    return read


@pytest.mark.parametrize("fault", [cut, pause, sleep])
def test_connections_resume_one_by_one_and_each_keeps_its_order(fault: Any) -> None:
    runs = [read_after(fault, seed) for seed in range(20)]
    for read in runs:
        assert [data for _, data in read if data != b"b1"] == [b"a1", b"a2", b"a3"]
    assert {read[0][1] for read in runs} == {b"a1", b"b1"}
    assert any(read[-1][1] == b"b1" and read[-1][0] > read[-2][0] for read in runs)
    assert read_after(fault, 0) == runs[0]


def test_network_partition_may_reset_a_connection(pair: Pair) -> None:
    pair.network.link_quality = LinkQuality(kept_by_cut=0.0)
    pair.network.cut("one", "other")
    pair.stream.write(b"lost")
    pair.network.heal("one", "other")
    pair.world.run(1.0)
    assert pair.receiver.received == []
    assert [type(end) for end in (*pair.receiver.ends, *pair.sender.ends)] == [
        ConnectionResetError,
        ConnectionResetError,
    ]


def test_killed_process_resets_its_connections_and_closes_its_port(pair: Pair) -> None:
    pair.other.kill()
    pair.world.run(1.0)
    assert [type(end) for end in pair.sender.ends] == [ConnectionResetError]
    with pytest.raises(ConnectionRefusedError):
        pair.world.call(pair.one, pair.network.connect(pair.one, "other", 7))


@pytest.mark.parametrize("is_concurrent", [True, False])
def test_overlapping_appends_to_one_file_are_reported(is_concurrent: bool) -> None:
    world = World(1)
    process = world.process("node", "n1")
    folder = FolderHandle(Computer(world, "n1"), process, "")
    folder.write("log", [b""])

    async def append_often() -> None:
        appends = [asyncio.to_thread(folder.append, "log", bytes(1 << 20)) for _ in range(3)]
        if is_concurrent:
            await asyncio.gather(*appends)
        else:
            for append in appends:
                await append

    world.call(process, append_often())
    assert bool(world.problems) == is_concurrent


def test_killing_a_simulated_process_from_one_of_its_threads_lets_that_thread_finish() -> None:
    """A node's log thread does this after a failed fsync, and then schedules the restart."""
    world, events = World(1), list[str]()
    process = world.process("n1", "n1")

    def fail() -> None:
        world.threads.sleep(0.1)
        process.kill()
        events.append("restart scheduled")

    process.run_in_executor(None, world.threads.sleep, 10)
    process.run_in_executor(None, fail)
    world.run(1)
    assert events == ["restart scheduled"]


@pytest.mark.parametrize("then_sleep_s", [0, 5])
def test_thread_resumes_once_if_it_is_woken_after_a_pause_that_outlasted_its_timeout(then_sleep_s):
    world, waiting, events = World(1), [], []
    process = world.process("n1", "n1")

    def wake():
        world.threads.sleep(0.1)
        world.threads.wake(waiting)

    def wait():
        world.threads.wait(lambda: False, waiting, timeout_s=0.2)
        if then_sleep_s:
            world.threads.sleep(then_sleep_s)
        events.append(round(world.now))

    process.run_in_executor(None, wake)
    process.run_in_executor(None, wait)
    world.run(0.05)
    process.pause()
    world.run(1)
    process.resume()
    world.run(10)
    assert events == [1 + then_sleep_s]


def test_timer_advances_the_clock_even_by_less_than_the_rounding_error() -> None:
    pair, times = Pair(), []
    pair.world.now, pair.one.monotonic_offset_s = 22631.84411018923, 1772.9009999999998
    due = 24404.745110189233
    assert pair.one.time() < due
    pair.one.call_at(due, lambda: times.append(pair.one.time()))
    pair.world.run(1)
    assert times[0] >= due


@pytest.mark.parametrize(
    ("stop", "passed"), [(World.freeze, (5, 5, 5)), (World.sleep, (5, 65, 65))]
)
def test_stopped_host_runs_nothing_and_its_timers_wait(pair: Pair, stop: Any, passed: Any) -> None:
    world, process, fired = pair.world, pair.other, list[Any]()

    def clocks(of: Process) -> tuple[float, ...]:
        return of.time(), of.uptime_s(), of.wall_s()

    before = clocks(process)
    process.call_later(5, lambda: fired.append(clocks(process)))
    world.run(1)
    wake = stop(world, "other")
    pair.stream.write(b"sent meanwhile")
    world.run(60)
    assert not pair.receiver.received
    wake()
    world.run(3.9)
    assert pair.receiver.received and not fired
    world.run(0.2)
    assert tuple(round(b - a, 3) for a, b in zip(before, fired[0], strict=True)) == passed
    assert pair.process("other").wall_s() == process.wall_s(), "a restart sets no clock"
    world.clocks["other"].correct()
    assert process.wall_s() == pair.one.wall_s()
