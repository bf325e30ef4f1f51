"""The retries of the connection that the saver and the store share."""

import pytest

from dynamo_ray import BatchError, OperationTimeoutError, UnavailableError
from dynamo_ray.langgraph.connection import AsyncConnection
from tests.client.scripted import either_clock, pass_time
from tests.support.loopback import run


@either_clock
def test_batch_with_an_unknown_outcome_is_not_written_again_after_a_long_pause(clock):
    calls = []

    class Paused(AsyncConnection):
        async def _call(self, name, *arguments, **options):
            calls.append(name)
            raise BatchError(
                {b"a": UnavailableError(2, 1), b"b": OperationTimeoutError(2, 1, True)}
            )

        async def sleep(self, seconds):
            assert len(calls) == 1
            pass_time(clock, 55)

    async def scenario():
        with pytest.raises(OperationTimeoutError, match="may have been applied"):
            await Paused(None).put_many({b"a": b"", b"b": b""}, None)

    run(scenario())
    assert calls == ["put_many"]
