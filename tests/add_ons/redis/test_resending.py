"""No failure of a key makes a common client resend commands that have taken effect."""

import asyncio

import pytest

from dynamo_ray.add_ons.redis.logic import failures
from dynamo_ray.add_ons.redis.server import ERROR_CODES
from dynamo_ray.core.messages.messages import Code, Failure, Refused
from dynamo_ray.process import runtime
from tests.add_ons.redis.harness import CACHE, Error, request, serving
from tests.support.loopback import run

# The codes after which go-redis, redis-py or StackExchange.Redis may resend by themselves.
RESENT = set("ASK BUSY CLUSTERDOWN LOADING MASTERDOWN MISCONF MOVED NOREPLICAS READONLY".split())
RESENT.add("TRYAGAIN")
READ_TIMEOUT_S = 3.0  # the shortest default of a client that resends: go-redis before 9.22


def test_failures_avoid_the_error_codes_that_make_redis_clients_resend():
    texts = [failures.CONTENDED]
    for code in Code:
        texts += [failures.error_text(Failure(0, code, 2, 0), writes) for writes in (False, True)]
    assert {text.split()[0] for text in texts} <= set(ERROR_CODES)
    assert RESENT.isdisjoint(ERROR_CODES)


INPUTS = {
    "write": [("INCR", "k")],
    "fast path": [("GET", "k")],
    "pipeline": [("INCR", f"k{n}") for n in range(500)],
    "scripts": [("EVAL", "return redis.call('incr', KEYS[1])", 1, "k")] * 5,
    "pipeline of reads": [("GET", f"k{n}") for n in range(500)],
    "many keys": [("DEL", *range(1000))],
    "many reads": [("MGET", *range(1000))],
}


@pytest.mark.extended
@pytest.mark.parametrize("what", INPUTS)
@pytest.mark.parametrize("is_noticed", [True, False], ids=["hung", "slow"])
@pytest.mark.parametrize("settings", [None, CACHE], ids=["strict", "per_key"])
def test_errors_come_before_the_client_times_out(tmp_path, monkeypatch, what, is_noticed, settings):
    async def scenario():
        async with serving(tmp_path, settings=settings) as cluster:
            redis, coordinator = await cluster.redis(), cluster.coordinators["c1"]
            await redis("SET k 1")

            def never_answered(message, expires, answer, client):
                late = Refused(Code.UNKNOWN, "")
                asyncio.get_running_loop().call_later(expires - runtime.monotonic(), answer, late)

            if is_noticed:
                cluster.hang("n1")
                cluster.hang("n2")
            else:
                monkeypatch.setattr(coordinator, "ask", never_answered)
            redis.writer.write(b"".join(request(*words) for words in INPUTS[what]))
            async with asyncio.timeout(READ_TIMEOUT_S):
                assert all([isinstance(await redis.read(), Error) for _ in INPUTS[what]])
            if not is_noticed:
                monkeypatch.undo()
                assert await redis("INCR k") == 2

    run(scenario())
