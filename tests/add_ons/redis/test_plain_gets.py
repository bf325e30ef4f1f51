"""Tests of the batching in the fast path for GET commands."""

import asyncio

from dynamo_ray.add_ons.redis.plain_gets import MAX_GETS, PlainGets
from dynamo_ray.core.client.exact import MAX_KEYS
from dynamo_ray.core.messages.exact import ExactDone


def test_each_connection_gets_its_own_values_when_an_oversized_batch_of_gets_is_split():
    fit, sizes = MAX_KEYS // MAX_GETS, []
    wanted = [[b"%d/%d" % (caller, n) for n in range(MAX_GETS)] for caller in range(fit + 1)]

    def echo(message, expires, on_reply):
        sizes.append(len(message.keys))
        zeros = [0] * len(message.keys)
        on_reply(ExactDone(zeros, zeros, message.keys, zeros))

    async def read_all():
        gets, answers = PlainGets(echo, 1.0), [asyncio.Future() for _ in wanted]
        for keys, answer in zip(wanted, answers, strict=True):
            gets.read(keys, answer.set_result)
        return await asyncio.gather(*answers)

    assert asyncio.run(read_all()) == wanted
    assert sizes == [fit * MAX_GETS, MAX_GETS]
