"""Tests of the thread that hosts a server inside an actor, run without Ray."""

import gc
import queue
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgpack
import pytest

from dynamo_ray.actors.hosting import server_thread
from dynamo_ray.actors.hosting.server_thread import HostedServer
from dynamo_ray.core.membership.cluster_config import ClusterConfig
from dynamo_ray.core.membership.membership import View
from dynamo_ray.core.membership.ring import Member
from dynamo_ray.core.messages.kinds import STATUS, STATUSED
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.settings import Settings
from dynamo_ray.server.node.server import open_node

pytestmark = pytest.mark.extended

REQUEST = msgpack.packb((1, STATUS))


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., HostedServer]]:
    monkeypatch.setattr(server_thread, "RETRY_S", 0.02)
    instances: list[HostedServer] = []

    def make(opener: Any) -> HostedServer:
        instances.append(HostedServer(opener))
        return instances[-1]

    yield make
    for one in instances:
        one.close()


def opener_of(folder: Path, obstacles: list[Exception]) -> Any:
    """Return a function that raises one of `obstacles` per call, and after that opens a node."""
    member = Member(bytes(8), "n1", "")
    config = ClusterConfig(bytes(16), "hosted", Settings(n=1, r=1, w=1), (member,))

    async def opener() -> Any:
        if obstacles:
            raise obstacles.pop()
        return await open_node(config, [bytes(32)], member, str(folder), "127.0.0.1", View(), True)

    return opener


def wait_up(hosted: HostedServer) -> dict[str, Any]:
    deadline = time.monotonic() + 10
    while (description := hosted.describe(0.1))["state"] != "up":
        assert time.monotonic() < deadline, description
        time.sleep(0.01)
    return description


def test_hosted_server_starts_and_answers(
    host: Callable[..., HostedServer], tmp_path: Path
) -> None:
    hosted = host(opener_of(tmp_path, []))
    description = wait_up(hosted)
    assert description["name"] == "n1" and len(description["view"][0]) == 1
    call, kind, answer = msgpack.unpackb(hosted.handle(REQUEST, "client"))
    assert (call, kind) == (1, STATUSED) and '"n1"' in answer


def test_server_that_fails_to_start_reports_the_error_and_tries_again(
    host: Callable[..., HostedServer], tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    full = [OSError("the disk takes no writes") for _ in range(5)]
    hosted = host(opener_of(tmp_path, full))
    description = hosted.describe(10)
    assert description["state"] == "failed" and "takes no writes" in description["problem"]
    call, kind, code, _ = msgpack.unpackb(hosted.handle(REQUEST, "client"))
    assert (call, kind, code) == (1, Refused.KIND, Code.NOT_READY)
    wait_up(hosted)
    assert capfd.readouterr().err.count("Traceback") == 1, "the error must be logged only once"


def test_server_that_never_starts_can_be_closed(
    host: Callable[..., HostedServer], tmp_path: Path
) -> None:
    hosted = host(opener_of(tmp_path, [OSError("no")] * 10_000))
    assert hosted.describe(10)["state"] == "failed"


def test_exception_in_the_servers_message_handler_reaches_the_caller(
    host: Callable[..., HostedServer], tmp_path: Path
) -> None:
    hosted = host(opener_of(tmp_path, []))
    wait_up(hosted)
    hosted.server.handle = lambda *_: 1 / 0
    with pytest.raises(ZeroDivisionError):
        hosted.handle(REQUEST, "client")


def test_closed_server_refuses_requests_at_once(
    host: Callable[..., HostedServer], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request to a closed server is refused at once instead of waiting for the stopped loop."""
    hosted = host(opener_of(tmp_path, []))
    wait_up(hosted)
    hosted.close()
    monkeypatch.setattr(server_thread, "REQUEST_S", 0)  # so any wait raises TimeoutError
    hosted.close(0)
    call, kind, code, _ = msgpack.unpackb(hosted.handle(REQUEST, "client"))
    assert (call, kind, code) == (1, Refused.KIND, Code.NOT_READY)


def test_concurrent_close_waits_for_first_close(
    host: Callable[..., HostedServer], tmp_path: Path
) -> None:
    """A second close waits for the first, because the SIGTERM handler exits right after it."""
    hosted = host(opener_of(tmp_path, []))
    wait_up(hosted)
    gate, started, real = threading.Event(), threading.Event(), hosted.server.storage.close

    def slowly(*args: Any) -> None:
        started.set()
        assert gate.wait(30)
        real(*args)

    hosted.server.storage.close = slowly
    with ThreadPoolExecutor(2) as threads:
        ends = [threads.submit(hosted.close, 30.0)]
        assert started.wait(30)
        ends.append(threads.submit(hosted.close, 30.0))
        time.sleep(0.1)
        assert not any(end.done() for end in ends)
        gate.set()
        assert [end.result(30) for end in ends] == [None, None]


def test_server_status_says_that_the_server_is_ending_during_and_after_close(
    host: Callable[..., HostedServer], tmp_path: Path
) -> None:
    """A closing server reports the state "ending" without reading its closed log."""
    hosted = host(opener_of(tmp_path / "n1", []))
    wait_up(hosted)
    close, states = hosted.server.close, []

    async def closing() -> None:
        await close()
        states.append(hosted._status()["state"])

    hosted.server.close = closing
    hosted.close()
    assert states == ["ending"] and hosted.describe(0.0)["state"] == "ending"


WARMED_UP = """
import sys
from dynamo_ray.actors.hosting.arrow_warm_up import warm_up_without_pandas
warm_up_without_pandas()
import pyarrow
assert pyarrow.array([b"", None], pyarrow.binary()).to_pylist() == [b"", None]
assert "pandas" not in sys.modules
import pandas  # whoever does want it gets it
"""


def test_node_process_imports_arrow_without_pandas() -> None:
    """A node avoids importing pandas, which would double its startup CPU time and add 40 MB."""
    subprocess.run([sys.executable, "-c", WARMED_UP], check=True, timeout=60)


def test_data_of_a_failed_start_is_freed_before_the_next_attempt(host) -> None:
    class Data:
        def __init__(self) -> None:
            self.cycle = self

    loaded: weakref.WeakSet[Data] = weakref.WeakSet()
    counts: queue.Queue[int] = queue.Queue()

    async def opener() -> None:
        loaded.add(Data())
        counts.put(len(loaded))
        raise OSError("not yet")

    gc.disable()
    try:
        host(opener)
        assert [counts.get(timeout=30) for _ in range(3)] == [1, 1, 1]
    finally:
        gc.enable()
