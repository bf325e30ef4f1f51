"""Tests of the AsyncClient that connects at its first call, and of pickled ones."""

import asyncio
import copy
import gc
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import dynamo_ray
from dynamo_ray import BadRequestError, ClosedError, OperationTimeoutError, async_client
from dynamo_ray.cluster import connecting
from dynamo_ray.core.settings import Settings, Times
from tests.client.contract import fresh
from tests.support.loopback import Threaded, until
from tests.support.loopback import run_for_real as run

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module")
def where(tmp_path_factory):
    settings = Settings(partitions=4, times=Times(timeout_s=9.0, suspect_s=60.0))
    with Threaded(tmp_path_factory.mktemp("n"), nodes=3, coordinators=1, settings=settings) as one:
        yield {"address": one.address, "token": one.cluster.token}


class Attempts:
    """Counts the attempts to connect, and lets a test hold them up or fail them."""

    def __init__(self, monkeypatch):
        self.count, self.sessions, self.is_held, self.error = 0, [], False, None
        self._connect = connecting.connect_first
        monkeypatch.setattr(connecting, "connect_first", self)

    async def __call__(self, *args, **options):
        self.count += 1
        await until(lambda: not self.is_held)
        if self.error:
            raise self.error
        session, location = await self._connect(*args, **options)
        self.sessions.append(session)
        return session, location

    @property
    def open(self):
        return sum(one.is_connected for one in self.sessions)


@pytest.fixture
def attempts(monkeypatch):
    return Attempts(monkeypatch)


async def collect(rows):
    return [row async for row in rows]


async def hold(lock):
    async with lock:
        return lock.is_held


def is_none(found):
    return found.value is None


# Each takes a client and a key, and needs no loop until its result is awaited.
FIRST_CALLS = {
    "get": (lambda c, k: c.get(k), is_none),
    "put": (lambda c, k: c.put(k, 1), lambda written: written.context),
    "update": (lambda c, k: c.update(k, lambda _: 1), lambda written: written.context),
    "delete_many": (lambda c, k: c.delete_many([k]), len),
    "scan": (lambda c, k: collect(c.scan(k)), [].__eq__),
    "usage": (lambda c, k: c.usage(k), lambda usage: usage.keys == 0),
    "exact.get": (lambda c, k: c.exact.get(k), is_none),
    "exact.add": (lambda c, k: c.exact.add(k, 7), (7).__eq__),
    "exact.wait": (lambda c, k: c.exact.wait(k, after=1), is_none),
    "exact.keys": (lambda c, k: collect(c.exact.keys(k)), [].__eq__),
    "lock": (lambda c, k: hold(c.exact.lock(k)), bool),
    "first_seen": (lambda c, k: c.exact.first_seen([k]), [True].__eq__),
    "set": (lambda c, k: c.shared_set(k).read(), frozenset().__eq__),
    "dict": (lambda c, k: c.shared_dict(k).update(a=1), lambda result: result is None),
    "field": (lambda c, k: c.shared_dict(k).set("a").add(1), lambda result: result is None),
    "flag": (lambda c, k: c.shared_flag(k).delete_key(), lambda result: result is None),
}


@pytest.mark.parametrize(("call", "is_right"), FIRST_CALLS.values(), ids=FIRST_CALLS)
def test_any_call_can_be_the_first(where, attempts, call, is_right):
    client = async_client(**where, codec="json")
    work = call(client, fresh())
    assert isinstance(client, dynamo_ray.AsyncClient) and not attempts.count
    assert is_right(run(work))
    assert (attempts.count, attempts.open) == (1, 0), "the connection ends with its loop"


def test_attributes_before_and_after_the_first_call(where):
    client = async_client(**where, codec="json")
    assert repr(client) == "AsyncClient(codec='json', not yet connected)"
    assert client.with_options(timeout_s=3).timeout_s == 3
    assert async_client(**where, timeout_s=4).timeout_s == 4
    with pytest.raises(BadRequestError, match="make a call first"):
        _ = client.session
    for wrong in ({"r": 0}, {"strict": "yes"}, {"resolver": 1}, {"codec": "unknown"}):
        with pytest.raises(dynamo_ray.DynamoError):
            client.with_options(**wrong)

    async def scenario():
        async with client:
            await client.get("k")
            assert client.timeout_s == 9 and client.session.is_connected
        assert repr(client) == "AsyncClient(codec='json', closed)"

    run(scenario())


def test_concurrent_first_calls_share_an_attempt_that_outlasts_a_cancelled_one(where, attempts):
    async def scenario():
        client, key, attempts.is_held = async_client(**where), fresh(), True
        calls = [asyncio.create_task(client.with_options(r=1).exact.add(key)) for _ in range(5)]
        await until(lambda: attempts.count)
        calls.pop(0).cancel()
        attempts.is_held = False
        assert sorted(await asyncio.gather(*calls)) == [1, 2, 3, 4]
        assert attempts.count == 1

    run(scenario())


def test_first_call_survives_the_cancellation_of_all_other_tasks(where, attempts):
    async def scenario():
        before, attempts.is_held = asyncio.all_tasks(), True
        call = asyncio.create_task(async_client(**where).get(fresh()))
        await until(lambda: attempts.count)
        for task in asyncio.all_tasks() - before - {call}:
            task.cancel()
        attempts.is_held = False
        assert not (await call).found

    run(scenario())


def test_call_after_a_failed_or_slow_connection_tries_again(where, attempts):
    async def scenario():
        client, attempts.error = async_client(**where), dynamo_ray.ClusterNotFoundError("none")
        outcomes = await asyncio.gather(client.get("a"), client.get("b"), return_exceptions=True)
        assert outcomes == [attempts.error] * 2
        attempts.error, attempts.is_held = None, True
        with pytest.raises(OperationTimeoutError, match="timed out connecting") as raised:
            await client.put("a", b"", timeout_s=0.1)
        assert not raised.value.maybe_applied
        attempts.is_held = False
        assert not (await client.get("a")).found and attempts.count == 2

    run(scenario())


def test_client_that_is_closed_before_use_never_connects(where, attempts):
    client = async_client(**where)
    other, tags = client.with_options(r=1), client.shared_set("tags")
    run(client.close())
    for work in (other.get("k"), other.exact.get("k"), tags.read(), hold(other.exact.lock("k"))):
        with pytest.raises(ClosedError):
            run(work)
    assert not attempts.count


@pytest.mark.parametrize("wait_s", [0, 60])
def test_close_gives_a_call_that_is_connecting_its_time(where, attempts, wait_s):
    async def scenario():
        client, attempts.is_held = async_client(**where), True
        call = asyncio.create_task(client.exact.add(fresh()))
        await until(lambda: attempts.count)
        attempts.is_held = not wait_s
        await client.close(wait_s)
        (outcome,) = await asyncio.gather(call, return_exceptions=True)
        assert outcome == 1 if wait_s else isinstance(outcome, ClosedError)
        assert not attempts.open

    run(scenario())


def test_one_client_serves_many_event_loops(where, attempts):
    client, key = async_client(**where), fresh()

    async def count():
        return [await client.exact.add(key) for _ in range(5)]

    with ThreadPoolExecutor(2) as threads:
        sums = threads.map(lambda _: run(count()), range(4))
        assert sorted(one for some in sums for one in some) == [*range(1, 21)]
    assert (attempts.count, attempts.open) == (4, 0)


def test_close_in_another_loop_and_garbage_collection_end_the_connection(where, attempts):
    async def scenario():
        client = async_client(**where)
        await client.get("k")
        await asyncio.to_thread(run, client.close())
        await until(lambda: not attempts.open)
        await async_client(**where).get("k")
        gc.collect()
        await until(lambda: not attempts.open)

    run(scenario())


@pytest.mark.parametrize("is_lazy", [True, False])
def test_pickled_client_and_its_handles_keep_their_options(where, is_lazy):
    key, options = fresh(), {"codec": "json", "timeout_s": 15, "strict": True, **where}

    async def pickled():
        client = async_client(**options) if is_lazy else await dynamo_ray.connect_async(**options)
        async with client:
            await copy.copy(client).put(key, 1, dynamo_ray.CONCURRENT)
            await client.put(key, 2, dynamo_ray.CONCURRENT)
            other = client.with_options(resolver=len, w=4)
            return pickle.dumps((other, other.exact, client.shared_set(f"{key} set")))

    async def use(client, exact, tags):
        assert client.timeout_s == 15
        assert (await client.get(key)).value == 2, "the resolver counts the siblings"
        with pytest.raises(BadRequestError):
            await client.put(key, 3)  # W exceeds N
        await exact.put(key, [1])
        await tags.add("new")
        assert (await exact.get(key)).value == [1] and await tags.read() == {"new"}

    run(use(*pickle.loads(run(pickled()))))


FORKS = """
import asyncio, os, sys, warnings, dynamo_ray
warnings.filterwarnings("ignore", ".*multi-threaded")
client = dynamo_ray.async_client(address=sys.argv[1], token=sys.argv[2])
with asyncio.Runner() as runner:
    print(runner.run(client.exact.add("forks")), flush=True)
    if not os.fork():
        print(asyncio.run(client.exact.add("forks")), flush=True)
        asyncio.run(client.close())
        os._exit(0)
    os.wait()
    print(runner.run(client.exact.add("forks")))
"""


def test_client_works_on_both_sides_of_a_fork_and_ends_without_a_warning(where):
    words = [sys.executable, "-X", "dev", "-c", FORKS, where["address"][0], where["token"]]
    done = subprocess.run(words, capture_output=True, text=True, timeout=120, check=False)
    slow_callbacks_aside = [one for one in done.stderr.splitlines() if "Executing <" not in one]
    assert (done.stdout.split(), slow_callbacks_aside) == (["1", "2", "3"], [])
