"""Tests that a member stops when an assertion of the core fails, however the core was called."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import msgpack
import pytest

from dynamo_ray.actors.hosting.server_thread import HostedServer
from dynamo_ray.core.coordination.fairness import FairQueue
from dynamo_ray.core.messages.encoding import from_fields, to_fields
from dynamo_ray.core.messages.messages import Fetch, Mint
from dynamo_ray.core.versions.version import EMPTY_CLOCK
from dynamo_ray.process import runtime
from dynamo_ray.server.fail_stop import stop_if_invariant_failed
from dynamo_ray.wire.keys import PEER
from tests.actors.hosting.test_server_thread import opener_of, wait_up


def break_invariant(*_: object) -> None:
    FairQueue().next()


def started(folder: Path) -> HostedServer:
    hosted = HostedServer(opener_of(folder, []))
    wait_up(hosted)
    return hosted


def ask(hosted: HostedServer, request: Mint | Fetch) -> Any:
    head = 1, request.KIND, int(runtime.monotonic() * 1000) + 10_000, hosted.server.ring.epoch_of(0)
    _, kind, *fields = msgpack.unpackb(
        hosted.handle(msgpack.packb(head + to_fields(request)), PEER)
    )
    return from_fields(kind, fields)


@pytest.fixture
def hosted(tmp_path: Path) -> Iterator[HostedServer]:
    one = started(tmp_path)
    yield one
    one.close()


@pytest.fixture
def exits(monkeypatch: pytest.MonkeyPatch) -> SimpleQueue[str]:
    reasons = SimpleQueue[str]()
    monkeypatch.setattr(runtime, "end_process", reasons.put)
    return reasons


@pytest.mark.extended
@pytest.mark.parametrize("caller", ["callback", "tick", "task", "actor method"])
def test_failed_assertion_ends_the_process(
    exits: SimpleQueue[str], hosted: HostedServer, caller: str
) -> None:
    async def task() -> None:
        break_invariant()

    causes = {
        "callback": lambda: asyncio.get_running_loop().call_soon(break_invariant),
        "tick": lambda: setattr(hosted.server.node, "on_tick", break_invariant),
        "task": lambda: hosted.server.spawn(task()),
        "actor method": break_invariant,
    }
    with suppress(AssertionError):
        hosted.call(causes[caller])
    assert "assert self.waiting > 0" in exits.get(timeout=10)


@pytest.mark.extended
def test_failed_assertion_outside_the_protocol_state_machines_does_not_end_the_process(
    exits: SimpleQueue[str], hosted: HostedServer
) -> None:
    def fail() -> None:
        raise AssertionError

    with pytest.raises(AssertionError):
        hosted.call(fail)
    assert exits.empty()


def test_failed_assertion_does_not_end_a_non_server_process(exits: SimpleQueue[str]) -> None:
    async def program() -> None:
        with pytest.raises(AssertionError) as raised:
            break_invariant()
        stop_if_invariant_failed(raised.value)

    asyncio.run(program())
    assert exits.empty()


def put_until_an_assertion_fails(folder: Path) -> None:
    hosted = started(folder)
    for key in b"good", b"bad":
        with suppress(AssertionError):
            ask(hosted, Mint([key], [0], [b"value"], [EMPTY_CLOCK], [key.ljust(16)], [0]))
        print(key.decode(), flush=True)
        hosted.server.node.replica.dots.on_minted = break_invariant  # called after the change


@pytest.mark.extended
def test_half_applied_write_is_not_acknowledged_and_is_gone_after_the_restart(
    tmp_path: Path,
) -> None:
    command = [sys.executable, "-m", "tests.server.test_fail_stop", tmp_path]
    ended = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=60
    )
    assert (ended.returncode, ended.stdout) == (1, "good\n")
    assert "an invariant does not hold" in ended.stderr
    hosted = started(tmp_path)
    try:
        good, bad = ask(hosted, Fetch([b"good", b"bad"], [0, 0])).states
    finally:
        hosted.close()
    assert good.endswith(b"value") and bad is None


if __name__ == "__main__":
    put_until_an_assertion_fails(Path(sys.argv[1]))
