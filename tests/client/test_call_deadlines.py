"""Tests that every client call finishes in time, whether the cluster is up, hung or down.

The blocking client is called from threads, event loops, signal handlers and forked children.
AsyncClient is called from its own event loop and from others.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import dynamo_ray
from dynamo_ray.client.exact.api import ExactKeys
from dynamo_ray.core.messages.kinds import STATUS
from dynamo_ray.process import runtime
from tests.client.callers import End, Work, end_of, handler, in_a_fork, in_a_loop, in_threads
from tests.client.contract import fresh
from tests.support.loopback import Loopback, Threaded

TIMEOUT_S = 0.3
LATE_S = TIMEOUT_S + 1
TRIES = 5  # a busy machine delays random calls, so late ones are repeated
MANY = [f"many:{number}" for number in range(2000)]


def change(value: bytes | None) -> bytes:
    return b"changed"


# One call of each operation, for a Client or an AsyncClient.
CALLS: dict[str, Callable[[Any], Any]] = {
    "get": lambda client: client.get("key"),
    "put": lambda client: client.put("key", b"value"),
    "delete": lambda client: client.delete("key"),
    "update": lambda client: client.update(fresh(), change),
    "get_many": lambda client: client.get_many(MANY),
    "put_many": lambda client: client.put_many(dict.fromkeys(MANY, b"value")),
    "delete_many": lambda client: client.delete_many(MANY),
    "delete_prefix": lambda client: client.delete_prefix("many:"),
    "keys": lambda client: all_of(client.keys("key")),
    "scan": lambda client: all_of(client.scan("key")),
    "staleness": lambda client: client.staleness(0.05),
    "usage": lambda client: client.usage(timeout_s=TIMEOUT_S),
    "activity": lambda client: client.activity(0.05),
    "_ask": lambda client: client._ask(STATUS, ()),
    "shared_set": lambda client: client.shared_set(fresh()).add("item"),
    "shared_dict": lambda client: client.shared_dict(fresh()).update(field=1),
    "shared_flag": lambda client: client.shared_flag(fresh()).clear(),
    "exact.first_seen": lambda client: client.exact.first_seen(MANY),
    "exact.forget_seen": lambda client: client.exact.forget_seen("other"),
    "exact.get": lambda client: client.exact.get("key"),
    "exact.put": lambda client: client.exact.put("key", b"value"),
    "exact.delete": lambda client: client.exact.delete("key"),
    "exact.add": lambda client: client.exact.add("number"),
    "exact.renew": lambda client: client.exact.renew("key", 600),
    "exact.wait": lambda client: client.exact.wait("key", after=0, timeout_s=TIMEOUT_S),
    "exact.lock": lambda client: hold(client.exact.lock(fresh(), wait_s=0)),
    "exact.update": lambda client: client.exact.update(fresh(), change),
    "exact.get_many": lambda client: client.exact.get_many(MANY),
    "exact.put_many": lambda client: client.exact.put_many(dict.fromkeys(MANY, b"value")),
    "exact.delete_many": lambda client: client.exact.delete_many(MANY),
    "exact.renew_many": lambda client: client.exact.renew_many(["key"], 600),
    "exact.add_many": lambda client: client.exact.add_many({"number": 1}),
    "exact.delete_prefix": lambda client: client.exact.delete_prefix("many:"),
    "exact.keys": lambda client: all_of(client.exact.keys("key")),
    "exact.scan": lambda client: all_of(client.exact.scan("key")),
}
NO_CALLS = {"exact", "with_options", "close"}


def all_of(rows: Any) -> Any:
    async def read() -> list[Any]:
        return [row async for row in rows]

    return read() if hasattr(rows, "__aiter__") else list(rows)


def hold(lock: Any) -> Any:
    async def hold_async() -> None:
        async with lock:
            pass

    if isinstance(lock, dynamo_ray.AsyncLock):
        return hold_async()
    with lock:
        return None


def test_every_client_method_has_a_deadline_test() -> None:
    names = {name for name in dir(dynamo_ray.Client) if not name.startswith("_")} - NO_CALLS
    exact = {f"exact.{name}" for name in dir(ExactKeys) if not name.startswith("_")}
    assert names | exact | {"_ask"} == CALLS.keys()


def patiently[T](connect: Callable[[], T]) -> T:
    """Call `connect` until it succeeds, because it may time out on a busy machine."""
    for _ in range(20):
        with suppress(dynamo_ray.ClusterNotFoundError):
            return connect()
    return connect()


class Site:
    """A cluster that is up, hung or down, with clients that connected while it was up."""

    def __init__(self, folder: Path, state: str) -> None:
        self.threaded = Threaded(folder, nodes=3)
        self.threaded.__enter__()
        self.where = {"address": self.threaded.address, "token": self.threaded.cluster.token}
        self.clients = [patiently(self.connect) for _ in range(2 * TRIES + 3)]
        for client in self.clients:
            client.get("key")
        self.awaited = [
            patiently(lambda: self.threaded.run(self.connect_async())) for _ in range(40)
        ]
        self.threaded.run(bring_into(state, self.threaded.cluster))

    def connect(self) -> dynamo_ray.Client:
        return dynamo_ray.connect(**self.where, timeout_s=TIMEOUT_S)

    def connect_async(self) -> Coroutine[Any, Any, dynamo_ray.AsyncClient]:
        return dynamo_ray.connect_async(**self.where, timeout_s=TIMEOUT_S)


async def bring_into(state: str, cluster: Loopback) -> None:
    if state == "hangs":
        for name in (*cluster.nodes, *cluster.coordinators):
            cluster.hang(name)
    elif state == "is gone":
        await cluster.kill_all()


@pytest.fixture(scope="module", params=["answers", "hangs", "is gone"])
def site(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    instance = Site(tmp_path_factory.mktemp("places"), request.param)
    yield instance
    for client in instance.clients:
        client.close(0)
    for awaited in instance.awaited:
        instance.threaded.run(awaited.close(0))
    instance.threaded.__exit__()


def in_a_handler(works: list[Work]) -> list[End]:
    """Run the functions in sequence inside a signal handler, and return their outcomes."""
    ends: list[End] = []
    with handler(lambda: ends.extend(map(end_of, works)), 0.05):
        time.sleep(0.1)
    return ends


PLACES: dict[str, Callable[[list[Work]], list[End]]] = {
    "threads": in_threads,
    "running loops": in_a_loop,
    "a signal handler": in_a_handler,
    "a forked child": in_a_fork,
}


def called(call: Callable[[Any], Any], client: Any) -> str:
    """Make the call, and return the text of its BatchError or "". Other errors propagate."""
    try:
        call(client)
    except dynamo_ray.BatchError as error:
        return str(error)
    return ""


def check(attempt: Callable[[list[str]], list[End]], names: Iterable[str] = CALLS) -> None:
    """Assert that each named call finishes in time and raises nothing but a DynamoError.

    The calls first run concurrently. Late calls are then repeated alone, up to TRIES times.
    """
    some, tries = list(names), dict.fromkeys(names, 0)
    while some:
        for name, end in zip(some, attempt(some), strict=True):
            assert end.error is None or isinstance(end.error, dynamo_ray.DynamoError), name
            tries[name] = tries[name] + 1 if end.took_s > LATE_S else 0
            assert tries[name] < TRIES, f"{name} took {end.took_s:.1f} s: {end.error}"
        some = [name for name, late in tries.items() if late][:1]


def check_closing(attempt: Callable[[], list[End]]) -> None:
    """Assert that each call finishes in time at least once, and raises only DynamoError."""
    late = set(CALLS)
    for _ in range(TRIES):
        ends = dict(zip(CALLS, attempt(), strict=True))
        assert all(isinstance(end.error, dynamo_ray.DynamoError | None) for end in ends.values())
        late &= {name for name, end in ends.items() if end.took_s > LATE_S}
        if not late:
            return
    pytest.fail(f"late: {late}")


@pytest.mark.extended
@pytest.mark.parametrize(
    "place",
    [pytest.param(one, marks=() if one == "threads" else pytest.mark.slow) for one in PLACES],
)
def test_each_blocking_call_ends_within_its_timeout(site: Site, place: str) -> None:
    client = site.clients[0]
    check(lambda names: PLACES[place]([partial(called, CALLS[name], client) for name in names]))


@pytest.mark.parametrize("of", [lambda client: client, lambda client: client.exact])
@pytest.mark.extended
def test_an_update_ends_in_time_if_nodes_hang_after_its_read(
    tmp_path: Path, of: Callable[[dynamo_ray.Client], Any]
) -> None:
    """The read, the write and all retries of an update share one timeout."""
    with Threaded(tmp_path, nodes=3) as threaded:

        async def hang() -> None:
            for name in threaded.cluster.nodes:
                threaded.cluster.hang(name)

        where = {"address": threaded.address, "token": threaded.cluster.token}
        with dynamo_ray.connect(**where, timeout_s=TIMEOUT_S) as client:
            end = end_of(
                lambda: of(client).update("key", lambda value: threaded.run(hang()) or b"")
            )
        assert isinstance(end.error, dynamo_ray.OperationTimeoutError)
        assert end.took_s < LATE_S


@pytest.mark.extended
def test_connecting_and_closing_end_in_time(site: Site) -> None:
    check(lambda _: in_threads([lambda: site.connect().close()]), ["connect"])
    check(lambda _: in_threads([site.clients.pop().close]), ["close"])


@pytest.mark.extended
def test_calls_in_progress_end_soon_after_close(site: Site) -> None:
    def attempt() -> list[End]:
        client = site.clients.pop()
        closing = threading.Timer(0.02, client.close, (0.1,))
        closing.start()
        try:
            return in_threads([partial(called, call, client) for call in CALLS.values()])
        finally:
            closing.join()

    check_closing(attempt)


@pytest.mark.extended
def test_calling_a_blocking_client_from_its_trace_callback_raises_instead_of_deadlocking(
    tmp_path: Path,
) -> None:
    """A trace function runs in the client's own thread, so a blocking call would deadlock."""
    ends = list[End]()
    with (
        Threaded(tmp_path, nodes=3) as threaded,
        dynamo_ray.connect(address=threaded.address, token=threaded.cluster.token) as client,
    ):
        traced = client.with_options(
            timeout_s=10,
            trace=lambda _: ends.extend(end_of(partial(call, client)) for call in CALLS.values()),
        )
        traced.get("key")
    for end in ends:
        assert isinstance(end.error, RuntimeError) and "from another thread" in str(end.error)
    assert len(ends) == len(CALLS)


# ---- AsyncClient


async def timed(call: Callable[[Any], Any], client: Any) -> End:
    began, error = runtime.monotonic(), None
    try:
        await call(client)
    except dynamo_ray.BatchError:
        pass
    except Exception as caught:
        error = caught
    return End(None, error, runtime.monotonic() - began)


async def together(names: Iterable[str], client: Any) -> list[End]:
    return await asyncio.gather(*(timed(CALLS[name], client) for name in names))


@pytest.mark.extended
def test_each_async_call_ends_within_its_timeout(site: Site) -> None:
    client = site.awaited[0]
    check(lambda names: site.threaded.run(together(names, client)))


@pytest.mark.extended
def test_async_client_is_refused_in_other_event_loops(site: Site) -> None:
    """Calls from a loop in another thread or in a forked child raise BadRequestError."""
    client = site.awaited[0]
    works = [lambda call=call: asyncio.run(call(client)) for call in CALLS.values()]
    works.append(lambda: asyncio.run(client.close()))
    for end in in_threads(works) + in_a_fork(works):
        assert isinstance(end.error, dynamo_ray.BadRequestError) and end.took_s < LATE_S
        assert "belongs to another event loop" in str(end.error)
    (end,) = site.threaded.run(together(["_ask"], client))
    assert not isinstance(end.error, dynamo_ray.ClosedError)


@pytest.mark.extended
def test_async_calls_in_progress_end_soon_after_close(site: Site) -> None:
    async def both(names: list[str]) -> list[End]:
        client = site.awaited.pop()
        calls = asyncio.ensure_future(together(names, client))
        await asyncio.sleep(0.02)
        await client.close(0.1)
        return await calls

    check(lambda names: site.threaded.run(both(names)))
