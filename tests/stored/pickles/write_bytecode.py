"""Prints small values of the codec `cloudpickle`, with and without this Python's bytecode."""

import base64
import dataclasses
import datetime
import enum
import json
import types

import dynamo_ray


@dataclasses.dataclass
class Cart:
    items: list


class Colour(enum.Enum):
    RED = "red"


class Bare:
    size = 3


def adder(amount):
    return lambda number: number + amount


def generator():
    yield 7


async def coroutine():
    return 7


def class_maker():
    class Inner:
        size = 7

    return Inner


code = (lambda: 7).__code__
VALUES = {
    "code: lambda": lambda: 7,
    "code: closure": adder(6),
    "code: nested": adder,
    "code: generator": generator,
    "code: coroutine": coroutine,
    "code: class body": class_maker,
    "code: dataclass": Cart(["milk"]),
    "code: after its class and bytes": [types.CodeType, "CodeType", code.co_code, code],
    "plain": {"items": ["milk"], "day": datetime.date(2027, 1, 9)},
    "enum": Colour.RED,
    "class without methods": Bare(),
    "class of code": types.CodeType,
    "pickle in bytes": [types.CodeType, dynamo_ray.codec("cloudpickle").encode(lambda: 7)],
}
encode = dynamo_ray.codec("cloudpickle").encode
print(json.dumps({name: base64.b64encode(encode(one)).decode() for name, one in VALUES.items()}))
