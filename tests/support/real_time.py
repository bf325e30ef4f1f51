"""Fails a test of `make test` that waits in real time, because a busy machine could fail it too."""

import asyncio
import sys
import threading
import time
from collections.abc import Callable, Generator
from concurrent.futures import Future
from typing import Any

import pytest
import uvloop

MARKERS = {"extended", "ray", "slow"}  # of the tests that may wait
HANG_S = 15.0  # a longer wait is only a limit for a test that hangs
WAITS = pytest.StashKey[list[str]]()  # those of the current test
WAITING_FIXTURES = pytest.StashKey[set[object]]()


def _sleep_s(seconds: float) -> float:
    is_for_a_child = sys._getframe(2).f_globals["__name__"] == "subprocess"
    return 0.0 if is_for_a_child else min(seconds, 1.0)


def _timeout_s(_: threading.Event | Future[Any], timeout: float | None = None) -> float:
    """Return the limit of a wait, unless it is only the pace of a thread that renews a lease."""
    return (timeout or 0.0) if threading.current_thread() is threading.main_thread() else 0.0


def _delay_s(_: uvloop.Loop, delay: float, *__: Any, **___: Any) -> float:
    return delay


def _due_in_s(loop: asyncio.BaseEventLoop, when: float, *_: Any, **__: Any) -> float:
    return 0.0 if "time" in vars(loop) else when - loop.time()  # real_sockets.py replaces the clock


# Each function that waits, and the seconds that count for a call with given arguments.
WAITING: list[tuple[Any, str, Callable[..., float]]] = [
    (time, "sleep", _sleep_s),
    (threading.Event, "wait", _timeout_s),
    (Future, "result", _timeout_s),
    (uvloop.Loop, "call_later", _delay_s),
    (asyncio.BaseEventLoop, "call_at", _due_in_s),
]


def _may_wait(item: pytest.Item) -> bool:
    return any(marker.name in MARKERS for marker in item.iter_markers())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, Any, Any]:
    waits = item.config.stash[WAITS] = []
    if _may_wait(item):
        return (yield)
    # These may belong to a fixture of another test.
    others = {thread.ident for thread in threading.enumerate()} - {threading.get_ident()}

    def watched(name: str, usual: Any, seconds_of: Callable[..., float]) -> Any:
        def call(*arguments: Any, **named: Any) -> Any:
            seconds = seconds_of(*arguments, **named)
            if 0 < seconds < HANG_S and threading.get_ident() not in others:
                waits.append(f"{name}, {seconds:.3g} s")
            return usual(*arguments, **named)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for owner, name, seconds_of in WAITING:
            watcher = watched(f"{owner.__name__}.{name}", getattr(owner, name), seconds_of)
            patch.setattr(owner, name, watcher)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef: Any, request: Any) -> Generator[None, Any, Any]:
    """Note a shared fixture that waits, so that all its users fail, and not only the first."""
    waits = request.config.stash.get(WAITS, [])
    before = len(waits)
    result = yield
    if len(waits) > before and fixturedef.scope != "function":
        request.config.stash.setdefault(WAITING_FIXTURES, set()).add(fixturedef)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Function) -> Generator[None, Any, Any]:
    result = yield
    stash = item.config.stash
    fixtures = stash.get(WAITING_FIXTURES, set()) & {*item._request._fixture_defs.values()}
    waits = stash.get(WAITS, []) or [f"the fixture {one.argname}" for one in fixtures]
    if waits and not _may_wait(item):
        pytest.fail(
            f"this test waits in real time ({waits[0]}); use virtual time, or mark it `extended`",
            pytrace=False,
        )
    return result
