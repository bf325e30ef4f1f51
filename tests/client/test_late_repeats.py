"""The layers above a request do not repeat a write with an unknown outcome after a long time."""

import asyncio

import pytest

from dynamo_ray import (
    AsyncClient,
    BatchError,
    OperationTimeoutError,
    OverloadedError,
    UnavailableError,
)
from dynamo_ray.client.arguments import put_row
from dynamo_ray.client.bulk_write import Item, WriteOptions, write_all
from dynamo_ray.client.retries import retried
from dynamo_ray.client.time_budget import Stopwatch, TimeBudget
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.process import runtime
from tests.client.scripted import ScriptedSession, either_clock, pass_time
from tests.support.loopback import run

# The error of the first try, the length of the pause after it, and whether a second try follows.
pauses = pytest.mark.parametrize(
    ("error", "paused_s", "goes_on"),
    [
        (OperationTimeoutError(2, 1, True), 45, True),
        (OperationTimeoutError(2, 1, True), 55, False),
        (OperationTimeoutError(2, 1, False), 55, True),
        (UnavailableError(2, 1), 55, True),
    ],
)


def pause_soon(clock, seconds):
    asyncio.get_running_loop().call_later(0.01, pass_time, clock, seconds)


@either_clock
@pauses
def test_retried_call(clock, error, paused_s, goes_on):
    errors = [error]

    async def write():
        if errors:
            pause_soon(clock, paused_s)
            raise errors.pop()

    async def scenario():
        return await asyncio.gather(retried(write, Backoff(0.1), 30), return_exceptions=True)

    assert run(scenario()) == [None if goes_on else error]


@either_clock
@pauses
@pytest.mark.parametrize("others", [0, 1], ids=["alone", "beside a success"])
def test_bulk_write(clock, error, paused_s, goes_on, others):
    sent = []

    class Client:
        async def put_many(self, items, **_):
            sent.append(items)
            if len(sent) == 1:
                pause_soon(clock, paused_s)
                raise BatchError({b"k": error})

    items = [Item(b"k", b"v"), *[Item(b"other", b"v")] * others]
    tally = run(write_all(Client(), items, WriteOptions(), lambda tally: None))
    assert (len(sent), tally.objects) == (1 + goes_on, others + goes_on)
    assert goes_on or (tally.failures, tally.left, tally.passed) == ({b"k": error}, 1, 0)


@either_clock
@pytest.mark.parametrize("code", [Code.UNKNOWN, Code.OVERLOADED])
def test_attempts_of_a_repeated_write_expire_within_the_time_of_the_first(clock, code):
    expiries = []

    class Failing(ScriptedSession):
        def ask(self, message, timeout_s, on_answer):
            expiries.append(budget.risked.age_s + timeout_s)
            asyncio.get_running_loop().call_later(4, on_answer, Refused(code, ""))

    async def scenario():
        client, budget.risked = AsyncClient(Failing(None)), Stopwatch()
        await runtime.sleep(1)
        pass_time(clock, 35)
        with pytest.raises((OperationTimeoutError, OverloadedError)):
            await client._write_with_retries(put_row("k", b"v", b"context", None), budget)

    budget = TimeBudget.of(600)
    run(scenario())
    assert len(expiries) > 1 and max(expiries) == pytest.approx(50, abs=0.01)
