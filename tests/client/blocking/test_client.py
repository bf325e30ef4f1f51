"""Tests of the synchronous client with threads, event loops, forks, signals and pickling."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import pickle
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray.client import base as client_module
from dynamo_ray.client.blocking.caller_thread import CallerThreadClient
from dynamo_ray.client.exact.api import AsyncExactKeys
from dynamo_ray.cluster.connecting import connect
from dynamo_ray.process import green
from tests.client.blocking.scripted import wait
from tests.client.contract import fresh
from tests.support.loopback import Threaded, until
from tests.support.loopback import run_for_real as run

pytestmark = pytest.mark.extended

THREAD = "dynamo_ray-client"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Threaded]:
    with Threaded(tmp_path_factory.mktemp("blocking"), nodes=3) as threaded:
        yield threaded


@pytest.fixture
def client(cluster: Threaded) -> Iterator[dynamo_ray.Client]:
    with connect(address=cluster.address, token=cluster.cluster.token) as connected:
        yield connected


def loops() -> int:
    """Return the number of running client background threads."""
    return sum(thread.name == THREAD for thread in threading.enumerate())


def wait_for_loops(count: int) -> None:
    deadline = time.monotonic() + 5
    while loops() != count:
        assert time.monotonic() < deadline, f"{loops()} threads, not {count}"
        time.sleep(0.01)


def test_repeated_updates_do_not_shift_expiry(
    client: dynamo_ray.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A difference between the system clocks of client and nodes must not add up over updates."""
    client.put("lease", b"0", ttl_s=100)
    ends_ms = client.get("lease").expiry_ms
    monkeypatch.setattr(client_module, "wall_ms", lambda: time.time_ns() // 1_000_000 - 500)
    for _ in range(40):
        client.update("lease", lambda value: b"%d" % (int(value or 0) + 1))
    found = client.get("lease")
    assert found.value == b"40" and abs(found.expiry_ms - ends_ms) < 10_000


def test_slow_concurrent_updates_of_one_key_all_succeed(
    client: dynamo_ray.Client,
) -> None:
    """Most threads wait longer than the default timeout for their turn to update."""

    def change(value: bytes | None) -> bytes:
        time.sleep(0.1)
        return b"%d" % (int(value or 0) + 1)

    with ThreadPoolExecutor(32) as pool:
        list(pool.map(lambda _: client.update("slowly", change), range(32)))
    found = client.get("slowly")
    assert found.value == b"32" and len(found.siblings) == 1


def test_sixteen_threads_share_a_client(client: dynamo_ray.Client) -> None:
    name, hot = fresh(), fresh("hot")

    def work(number: int) -> None:
        for i in range(25):
            key = f"{name}:{number}:{i}"
            client.put(key, b"%d" % i)
            client.put(hot, b"%d" % number)
            assert client.get(key).value == b"%d" % i
        mine = [f"{name}:{number}:{i}" for i in range(25)]
        assert [found.value for found in client.get_many(mine).values()] == [
            b"%d" % i for i in range(25)
        ]

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(work, range(16), timeout=20))
    assert len(client.get(hot).values) == 1, "blind puts should leave no siblings"


def test_client_works_inside_running_event_loop(client: dynamo_ray.Client) -> None:
    key = fresh()

    async def inside() -> bytes | None:
        client.put(key, b"x")
        return client.get(key).value

    assert asyncio.run(inside()) == b"x"


def test_update_function_may_use_client(client: dynamo_ray.Client) -> None:
    key, other = fresh(), fresh()
    client.put(other, b"other")
    client.update(key, lambda value: client.get(other, timeout_s=5).value)
    assert client.get(key).value == b"other"


def test_blocking_call_from_the_internal_event_loop_thread_of_the_client_is_refused(
    client: dynamo_ray.Client,
) -> None:
    ended: list[BaseException] = []

    async def call(_: dynamo_ray.AsyncClient) -> None:
        try:
            client.get("key")
        except RuntimeError as error:
            ended.append(error)

    client._run(call)
    assert "call from another thread" in str(ended[0])


def test_client_works_in_forked_child_and_parent(client: dynamo_ray.Client) -> None:
    key = fresh()
    client.put(key, b"parent")
    pid = os.fork()
    if not pid:
        status = 1
        try:
            same = client.get(key).value == b"parent"
            client.put(key, b"child")
            client.with_options(r=3).get(key)
            gc.collect()
            status = 0 if same else 2
        finally:
            os._exit(status)
    deadline = time.monotonic() + 10
    ended = (0, 0)
    while ended[0] == 0 and time.monotonic() < deadline:
        ended = os.waitpid(pid, os.WNOHANG)
        time.sleep(0.01)
    if not ended[0]:
        os.kill(pid, 9)
        os.waitpid(pid, 0)
    assert ended == (pid, 0)
    assert client.get(key).value == b"child", "the child broke the parent's connections"


def test_forked_child_may_close_inherited_client(client: dynamo_ray.Client) -> None:
    client.put("key", b"x")
    pid = os.fork()
    if not pid:
        status = 1
        try:
            client.close()
            status = 0
        finally:
            os._exit(status)
    assert os.waitpid(pid, 0)[1] == 0
    assert client.get("key").value == b"x"


def test_pickled_client_keeps_its_options(client: dynamo_ray.Client) -> None:
    key = fresh()
    resolving = client.with_options(r=3, w=3, resolver=dynamo_ray.last_write_wins, timeout_s=5)
    with pickle.loads(pickle.dumps(resolving)) as back:
        back.put(key, b"a")
        back.put(key, b"b", dynamo_ray.CONCURRENT)
        assert back.get(key).value in (b"a", b"b")
        assert back._options["r"] == 3
    assert client.get(key).found, "closing the copy should not close the original"


def test_call_that_began_before_the_client_was_connected_opens_no_second_session(
    client: dynamo_ray.Client,
) -> None:
    """A thread saw the client unconnected, but another thread's call has since connected it."""
    inner = client._process_client()
    first = inner.client

    async def used(one: dynamo_ray.AsyncClient) -> dynamo_ray.AsyncClient:
        return one

    assert inner.run(inner.connected(used, None)) is first


def test_client_without_connection_details_cannot_be_pickled(client: dynamo_ray.Client) -> None:
    alone = dynamo_ray.Client(client._opener)
    with alone, pytest.raises(TypeError, match="cannot be pickled"):
        pickle.dumps(alone)


def test_threads_using_client_end_soon_after_close(cluster: Threaded) -> None:
    client = connect(address=cluster.address, token=cluster.cluster.token)
    name, ends, begun = fresh(), [], threading.Barrier(9)

    def work(number: int) -> None:
        begun.wait()
        try:
            for i in range(100_000):
                client.put(f"{name}:{number}:{i % 100}", b"x")
        except dynamo_ray.ClosedError as error:
            ends.append(error)

    threads = [threading.Thread(target=work, args=(i,), daemon=True) for i in range(8)]
    for thread in threads:
        thread.start()
    begun.wait()
    time.sleep(0.1)
    inner = client._process_client()
    client.close()
    assert inner not in inner.background.users, "close returned before it had finished"
    for thread in threads:
        thread.join(5)
    assert len(ends) == 8


def test_a_hanging_call_ends_when_its_client_is_closed(client: dynamo_ray.Client) -> None:
    async def never(_: dynamo_ray.AsyncClient) -> None:
        await asyncio.Event().wait()

    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(client._run, never)
        client.close(0)
        with pytest.raises(dynamo_ray.ClosedError, match="may have been applied"):
            waiting.result(5)
    with pytest.raises(dynamo_ray.ClosedError):
        client._run(never)


def test_client_thread_ends_with_last_copy_of_client(cluster: Threaded) -> None:
    gc.collect()
    before = loops()
    client = connect(address=cluster.address, token=cluster.cluster.token)
    copy = client.with_options(r=1)
    assert loops() == before + 1
    del client
    gc.collect()
    assert copy.get(fresh()).value is None
    del copy
    gc.collect()
    wait_for_loops(before)


def test_a_failed_connection_leaves_no_thread(cluster: Threaded) -> None:
    before = loops()
    with pytest.raises(dynamo_ray.AuthenticationError):
        connect(address=cluster.address, token="drc1.nonsense")
    wait_for_loops(before)


PROGRAM = """
import sys, dynamo_ray
client = dynamo_ray.connect(address=sys.argv[1], token=sys.argv[2])
client.put("from a program", b"x")
print(client.get("from a program").value)
{end}
assert "ray" not in sys.modules and "pyarrow" not in sys.modules
"""


@pytest.mark.parametrize("end", ["", "client.close()", "del client"])
def test_program_using_client_exits_without_warnings(cluster: Threaded, end: str) -> None:
    """A program exits cleanly even if its client is open, and never imports Ray or Arrow."""
    done = subprocess.run(
        [sys.executable, "-X", "dev", "-W", "error", "-c", PROGRAM.format(end=end)]
        + [cluster.address[0], cluster.cluster.token],
        capture_output=True,
        text=True,
        timeout=20,
        check=False,
    )
    # In development mode, asyncio reports each callback that takes over 0.1 s on a busy machine.
    warnings = re.sub(r"(?m)^Executing <.* took [\d.]+ seconds\n", "", done.stderr)
    assert (done.returncode, done.stdout, warnings) == (0, "b'x'\n", "")


def test_idle_async_client_runs_no_task(cluster: Threaded) -> None:
    async def work() -> None:
        where = {"address": cluster.address, "token": cluster.cluster.token}
        before = asyncio.all_tasks()
        async with await dynamo_ray.connect_async(**where) as client:
            await client.put(fresh(), b"x")
        await until(lambda: asyncio.all_tasks() == before)

    run(work())


def test_clients_of_one_process_share_thread_and_connections(cluster: Threaded) -> None:
    """Each client can still be closed separately and has its own options."""
    gc.collect()
    before = loops()
    where = {"address": cluster.address, "token": cluster.cluster.token}
    many = [connect(**where) for _ in range(10)]
    assert loops() == before + 1
    assert len({id(one._process_client().client.session) for one in many}) == 1
    key = fresh()
    many[0].put(key, b"x")
    many[0].close()
    with pytest.raises(dynamo_ray.ClosedError):
        many[0].get(key)
    assert many[1].with_options(r=3).get(key).value == b"x"
    assert {one.get(key).value for one in many[1:]} == {b"x"}
    session = many[1]._process_client().client.session
    for one in many[1:]:
        assert session.is_connected
        one.close()
    assert not session.is_connected
    wait_for_loops(before)


def test_closing_client_does_not_disturb_requests_of_others(cluster: Threaded) -> None:
    where = {"address": cluster.address, "token": cluster.cluster.token}
    with connect(**where) as one, ThreadPoolExecutor(4) as pool:
        name = fresh()
        writing = [pool.submit(one.put, f"{name}:{i}", b"x") for i in range(200)]
        for _ in range(5):
            connect(**where).close()
        assert all(done.result(10).context for done in writing)


def test_threads_that_update_one_key_take_turns(client: dynamo_ray.Client) -> None:
    key, number = fresh("hot"), 20

    def add(one: int) -> None:
        client.update(key, lambda value: json.dumps([*json.loads(value or b"[]"), one]).encode())

    with ThreadPoolExecutor(number) as pool:
        list(pool.map(add, range(3 * number), timeout=20))
    found = client.get(key, r=3)
    assert sorted(json.loads(found.value or b"")) == list(range(3 * number))

    def fail(_: bytes | None) -> bytes:
        raise LookupError("not this time")

    with pytest.raises(LookupError):
        client.update(key, fail)
    assert not has_update_lock(client), "the failed update kept its turn"
    add(-1)


def has_update_lock(client: Any) -> bool:
    shared = client._process_client().client._shared
    return bool(shared.turns._holders or shared.exact_locks._holders)


class Lazy(Mapping[str, Any]):
    """A mapping that calls `look` on each lookup and iteration, like one backed by storage."""

    def __init__(self, items: dict[str, Any], look: Callable[[], None]) -> None:
        self._items, self._look = items, look

    def __getitem__(self, key: str) -> Any:
        self._look()
        return self._items[key]

    def __iter__(self) -> Iterator[str]:
        self._look()
        return iter(self._items)

    def __len__(self) -> int:
        return len(self._items)


def test_lazy_arguments_are_read_in_calling_thread(client: dynamo_ray.Client) -> None:
    """In the shared client thread, a generator could block all clients or deadlock on one."""
    name, threads = fresh(), set()
    keys = [f"{name}:{number}" for number in range(3)]

    def look() -> None:
        client.get(keys[0])
        threads.add(threading.current_thread())

    def generate_keys() -> Iterator[str]:
        look()
        yield from keys

    def by_key(value: Any) -> Lazy:
        return Lazy(dict.fromkeys(keys, value), look)

    written = client.put_many(by_key(b"1"))
    contexts = Lazy({key: one.context for key, one in written.items()}, look)
    client.put_many(by_key(b"2"), contexts=contexts)
    assert [found.value for found in client.get_many(generate_keys()).values()] == [b"2"] * 3
    client.delete_many(generate_keys(), contexts=by_key(dynamo_ray.CONCURRENT))
    exact = client.exact
    versions = {key: one.version for key, one in exact.put_many(by_key(b"1")).items()}
    exact.put_many(by_key(b"2"), if_versions=Lazy(versions, look))
    assert exact.add_many(by_key(1)) == dict.fromkeys(keys, 3)
    versions = {key: one.version for key, one in exact.get_many(generate_keys()).items()}
    exact.delete_many(generate_keys(), if_versions=Lazy(versions, look))
    assert threads == {threading.current_thread()}


def test_listed_keys_can_be_passed_to_batch_calls(client: dynamo_ray.Client) -> None:
    name = fresh()
    for keys in (client, client.exact):
        keys.put_many({f"{name}:{number}": b"x" for number in range(3)})
        assert len(keys.get_many(key for key, _ in keys.scan(name))) == 3
        assert len(keys.delete_many(keys.keys(name))) == 3
        assert list(keys.keys(name)) == []


def test_threads_that_share_a_key_iterator_get_each_key_once(client: dynamo_ray.Client) -> None:
    name = fresh()
    client.put_many({f"{name}:{number}": b"x" for number in range(300)})
    for found in (client.keys(name), client.scan(name)):
        with ThreadPoolExecutor(4) as pool:
            parts = list(pool.map(lambda rows: list(rows), [found] * 4))
        assert (
            sum(map(len, parts))
            == len({row if isinstance(row, bytes) else row[0] for part in parts for row in part})
            == 300
        )


class TimeIsUp(Exception):
    """The exception that the test's signal handler raises in place of KeyboardInterrupt."""


@contextmanager
def interrupted() -> Iterator[Callable[[], Awaitable[None]]]:
    """Yield a coroutine function that interrupts the block once it waits for the client's loop.

    The block must be aborted, and the coroutine must be cancelled.
    """
    main, rings, is_cancelled = threading.get_ident(), [], threading.Event()

    def ring(*_: Any) -> None:
        if not rings:
            rings.append(1)
            raise TimeIsUp

    async def interrupt() -> None:
        try:
            for _ in range(3000):  # a signal that arrives just before a wait does not end it
                code = sys._current_frames()[main].f_code
                if not rings and code is green.Completion.wait.__code__:
                    signal.pthread_kill(main, signal.SIGUSR1)
                await asyncio.sleep(0.01)
        except asyncio.CancelledError:
            is_cancelled.set()
            raise

    before = signal.signal(signal.SIGUSR1, ring)
    try:
        with pytest.raises(TimeIsUp):
            yield interrupt
        assert is_cancelled.wait(30), "the call went on"
    finally:
        signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("space", ["ordinary", "exact"])
def test_interrupted_update_does_not_delay_next_one(
    client: dynamo_ray.Client, monkeypatch: pytest.MonkeyPatch, space: str
) -> None:
    keys: Any = client if space == "ordinary" else client.exact
    kind = CallerThreadClient if space == "ordinary" else AsyncExactKeys
    key = fresh("hot")

    async def get(self: Any, *args: Any, **options: Any) -> None:
        assert has_update_lock(client)
        await (self._in_loop(interrupt) if space == "ordinary" else interrupt())

    with monkeypatch.context() as patch, interrupted() as interrupt:
        patch.setattr(kind, "get", get)
        keys.update(key, lambda value: b"never")
    wait(lambda: not has_update_lock(client))  # it cannot expire while no update waits for it
    keys.update(key, lambda value: b"next")


def test_interrupted_batch_sends_nothing_more(
    client: dynamo_ray.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[str] = []

    async def slowly(self: Any, items: dict[str, bytes], **_: Any) -> None:
        for key in items:
            if len(sent) == 2:
                await interrupt()
            sent.append(key)

    monkeypatch.setattr(dynamo_ray.AsyncClient, "put_many", slowly)
    with interrupted() as interrupt:
        client.put_many({fresh(): b"x" for _ in range(20)})
    assert len(sent) == 2


LATE_PROGRAMS = {
    "a daemon thread that writes on": """
def write():
    number = 0
    while True:
        client.put(f"late:{number % 10}", b"x")
        number += 1
for _ in range(4):
    threading.Thread(target=write, daemon=True).start()
time.sleep(0.2)
""",
    "a daemon thread that writes while the client's loop ends": """
import asyncio
is_ending = threading.Event()
async def delay_the_end():
    try:
        await asyncio.sleep(60)
    finally:
        is_ending.set()
        await asyncio.sleep(0.5)
client._process_client().background.begin(delay_the_end())
threading.Thread(target=lambda: is_ending.wait() and client.put("late", b"x"), daemon=True).start()
client.get_many(["late"])
""",
    "a __del__ that closes": """
class Owner:
    def __del__(self):
        client.close()
owner = Owner()
""",
    "a __del__ that writes, when nothing else is left": """
class Owner:
    def __init__(self, client):
        self.client = client
    def __del__(self):
        self.client.put("from the end", b"written")
owner = Owner(client)
""",
    "a __del__ that is the first to use a codec": """
class Owner:
    def __init__(self, client):
        self.clients = [client.with_options(codec=name) for name in ("objects", "msgpack")]
    def __del__(self):
        for one in self.clients:
            one.put("encoded", [1])
            one.exact.put("encoded", [1])
        self.clients[0].with_options(codec=bytes).put("from the end", b"written")
owner = Owner(client)
""",
    "a __del__ that writes pickles and arrays": """
import numpy
class Owner:
    def __init__(self, client):
        self.client, self.values = client, [[1], numpy.arange(3)]
        self.clients = [client.with_options(codec=x) for x in ("cloudpickle", "objects")]
    def __del__(self):
        for one, value in zip(self.clients, self.values):
            one.exact.put("encoded", value)
            assert one.exact.get("encoded").value is not None
        self.client.put("from the end", b"written")
owner = Owner(client)
""",
    "an exit handler that was there before": """
""",
    "a cycle that the collector ends": """
class Owner:
    def __init__(self):
        self.client, self.me = client, self
    def __del__(self):
        self.client.close()
Owner()
del client
""",
}


@pytest.mark.parametrize("end", LATE_PROGRAMS.values(), ids=LATE_PROGRAMS)
def test_client_use_at_interpreter_exit_prints_no_traceback(cluster: Threaded, end: str) -> None:
    """A put that is made during interpreter shutdown is also applied."""
    key = fresh()
    before = f"atexit.register(lambda: keep[0].put({key!r}, b'written'))" if not end.strip() else ""
    program = f"""
import atexit, sys, threading, time
keep = []
{before}
import dynamo_ray
client = dynamo_ray.connect(address=sys.argv[1], token=sys.argv[2])
keep.append(client)
{end.replace("from the end", key)}
"""
    done = subprocess.run(
        [sys.executable, "-W", "always", "-c", program, cluster.address[0], cluster.cluster.token],
        capture_output=True,
        text=True,
        timeout=20,
        check=False,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    if before or "from the end" in end:
        with connect(address=cluster.address, token=cluster.cluster.token) as client:
            assert client.get(key).value == b"written"


def test_close_refuses_wait_time_that_is_no_number(client: dynamo_ray.Client) -> None:
    with pytest.raises(dynamo_ray.BadRequestError, match="wait_s must be a number of seconds"):
        client.close("1")  # type: ignore[arg-type]
    assert client.get("key") is not None, "the client should still be open"
