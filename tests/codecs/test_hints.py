"""Tests that a codec reads a class's annotations as a type checker does."""

# ruff: noqa: UP037

import datetime
from dataclasses import InitVar, dataclass
from datetime import date
from enum import Enum
from typing import (
    TYPE_CHECKING,
    Annotated,
    ClassVar,
    Final,
    Generic,
    Literal,
    NamedTuple,
    NotRequired,
    Self,
    TypedDict,
    TypeVar,
)

import pytest

from dynamo_ray import BadRequestError, codec

if TYPE_CHECKING:
    from logging import Logger

DAY = date(2026, 1, 2)
KIND = "outer"
Old = TypeVar("Old")


@dataclass
class Cart:
    items: dict[str, int]

    def dict(self):
        return vars(self)


@dataclass(slots=True)
class Invoice:
    due: date
    date: date | None = None
    datetime: datetime.datetime | None = None


@dataclass
class Upload:
    body: bytes
    name: "bytes"
    bytes: int = 0


@dataclass
class Listed:
    names: list[str]
    list: ClassVar[int] = 3

    @property
    def str(self):
        return ",".join(self.names)


class Due(NamedTuple):
    day: date
    date: str | None = None


@dataclass
class Nested:
    class Status(Enum):
        OPEN = 1

    Id = int
    KIND = "inner"
    status: Status
    number: Final[Id]
    kind: Literal[KIND]
    body: bytes
    bytes: int = 0


class Logged:
    _log: Logger


@dataclass
class Job(Logged):
    name: str
    log: ClassVar[Logger]
    loggers: ClassVar[dict[str, Logger | None]] = {}
    quoted: ClassVar["Logger"]
    parent: InitVar[Logger | None] = None


@dataclass
class Order:
    number: int


@dataclass
class Envelope[T]:
    body: T


@dataclass
class OrderEnvelope(Envelope[Order]):
    pass


class Special(OrderEnvelope):
    pass


@dataclass
class Batch[T](Envelope[list[T]]):
    last: Envelope[T | None]


@dataclass
class Swapped[A, B](Envelope[B]):
    other: Annotated[A, "note"]


@dataclass
class Quoted[T]:
    bodies: "list[T]"


@dataclass
class Classic(Quoted[Old], Generic[Old]):  # noqa: UP046
    pass


@dataclass
class Defaulted[T = Order]:
    body: T


@dataclass
class Variadic[*Ts, T]:
    firsts: tuple[*Ts]
    last: T


@dataclass
class Chain[T]:
    item: T
    rest: Self | None = None


class Page[T](TypedDict):
    items: list[T]
    first: NotRequired["T"]


class Orders[T](Page[Order]):
    cursor: T


class Pair[T](NamedTuple):
    both: tuple[T, T]


type Index[V, K] = dict[K, V]
type Unused[A, B] = list[B]
type Same[T] = T
type Tree[T] = T | list[Tree[T]]

ONE = Order(7)
# Each has a type, a value of it, and a value that breaks its annotations.
CASES = [
    (Cart, Cart({"pen": 1}), Cart({1: 1})),
    (Invoice, Invoice(DAY, DAY, datetime.datetime(2026, 1, 2)), Invoice(None)),
    (Upload, Upload(b"x", b"y", 1), Upload(b"x", 0)),
    (Listed, Listed(["a"]), Listed([1])),
    (Due, Due(DAY), Due(None)),
    (Nested, Nested(Nested.Status.OPEN, 1, "inner", b""), Nested(Nested.Status.OPEN, 1, KIND, b"")),
    (Job, Job("mail"), Job(1)),
    (OrderEnvelope, OrderEnvelope(ONE), OrderEnvelope("no order")),
    (Special, Special(ONE), Special("no order")),
    (Batch[Order], Batch([ONE], Envelope(ONE)), Batch([ONE], Envelope(1))),
    (Swapped[int, Order], Swapped(ONE, 1), Swapped(1, ONE)),
    (Classic[Order], Classic([ONE]), Classic([1])),
    (Defaulted, Defaulted(ONE), Defaulted(1)),
    (Variadic[int, str, Order], Variadic((1, "a"), ONE), Variadic((1, 2), ONE)),
    (Chain[Order], Chain(ONE, Chain(ONE)), Chain(ONE, Chain(1))),
    (Orders[int], {"items": [ONE], "first": ONE, "cursor": 1}, {"items": [1], "cursor": 1}),
    (Pair[Order], Pair((ONE, ONE)), Pair((ONE, 1))),
    (Index[Order, str], {"pen": ONE}, {"pen": "ink"}),
    (Unused[int, Order], [ONE], [1]),
    (Same[Order], ONE, 1),
    (Tree[Order], [ONE, [ONE]], [[1]]),
    (Envelope[Index[Order, int]], Envelope({1: ONE}), Envelope({"a": ONE})),
]


@pytest.mark.parametrize(("kind", "value", "wrong"), CASES, ids=[str(one[0]) for one in CASES])
def test_value_comes_back_and_its_fields_are_checked(kind, value, wrong):
    _, encode, decode = codec(kind)
    assert decode(encode(value)) == value
    with pytest.raises(BadRequestError, match="must be"):
        encode(wrong)


def test_subclass_reads_what_its_generic_base_has_stored():
    assert codec(OrderEnvelope).decode(codec(Envelope[Order]).encode(Envelope(ONE))).body == ONE


def test_field_whose_type_does_not_exist_is_named():
    @dataclass
    class Broken:
        logs: list[Logger]
        Logger: int = 0

    with pytest.raises(BadRequestError, match="'Logger' is not defined"):
        codec(Broken)


def test_type_that_grows_without_end_is_refused():
    @dataclass
    class Growing[T]:
        rest: Growing[list[T]] | None

    with pytest.raises(BadRequestError, match="refers to itself"):
        codec(Growing[int])
