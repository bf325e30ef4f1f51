"""Requests and replies for the tests of a client's call."""

from dataclasses import replace
from typing import Any

from dynamo_ray.core.client.call import Answer
from dynamo_ray.core.messages.exact import ClientExact, Kind
from dynamo_ray.core.messages.messages import (
    ClientGet,
    ClientPut,
    Code,
    PutDone,
    Refused,
)
from dynamo_ray.core.messages.options import RequestOptions

PUT = ClientPut([b"k"], [b"v"], [b"read"], [b"i" * 16], [0])
PUT_AGAIN = replace(PUT, options=RequestOptions(0, False, again=True))
GET = ClientGet([b"k"])
DONE = PutDone([b"context"])
BUSY = Refused(Code.OVERLOADED, "busy")


def code_of(effects: list[Any]) -> int:
    (answered,) = effects
    assert isinstance(answered, Answer)
    return int(answered.reply.code)


EXACT = ClientExact([b"k"], [Kind.PUT], [b"v"], [0], [0], [b"i" * 16])
