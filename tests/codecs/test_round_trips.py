"""Tests that a codec by type returns an equal value, or refuses to encode it."""

from collections import OrderedDict, deque
from collections.abc import Mapping
from dataclasses import InitVar, dataclass, field
from datetime import date
from enum import Enum
from typing import Any, Literal, NamedTuple, TypedDict

import pydantic
import pytest

from dynamo_ray import BadRequestError, codec
from dynamo_ray.add_ons.crdt.read_only import assignable, read_only
from dynamo_ray.codecs.typed import for_type


class Cents:
    def __get__(self, instance, owner=None):
        return 0 if instance is None else instance._cents

    def __set__(self, instance, euros):
        instance._cents = round(euros * 100)


@dataclass
class WithDescriptor:
    price: int = Cents()


@dataclass
class WithInit:
    day: date

    def __init__(self, day):
        self.day = date.fromisoformat(day)


@dataclass
class Count:
    n: int


class InheritsFields(Count):
    def __init__(self, n):
        if n < 0:
            raise ValueError("negative")
        super().__init__(n)


@dataclass
class WithSetattr(Count):
    def __setattr__(self, name, value):
        if value < 0:
            raise ValueError("negative")
        super().__setattr__(name, value)


@dataclass
class WithGetattribute(Count):
    def __getattribute__(self, name):
        found = super().__getattribute__(name)
        return found * 2 if name == "n" else found


@dataclass
class WithNew(Count):
    def __new__(cls, n):
        if n < 0:
            raise ValueError("negative")
        return super().__new__(cls)


class Checking(type):
    def __call__(cls, n):
        if n < 0:
            raise ValueError("negative")
        return super().__call__(n)


@dataclass
class WithMetaclass(Count, metaclass=Checking):
    pass


@dataclass
class WithEq(Count):
    def __eq__(self, other):
        return vars(self) == vars(other)


@dataclass
class Items(list):
    name: str


@dataclass
class Entries(dict):
    name: str


class Planet(Enum):
    EARTH = 3

    @property
    def value(self):
        return "third"


class Color(Enum):
    RED = "red"


def changed(value, **attributes):
    vars(value).update(attributes)
    return value


def filled(value, add):
    add(value)
    return value


@pytest.mark.parametrize(
    "value",
    [
        WithDescriptor(2.5),
        WithInit("2026-01-02"),
        changed(InheritsFields(1), n=-1),
        changed(WithSetattr(1), n=-1),
        WithGetattribute(1),
        changed(WithNew(1), n=-1),
        changed(WithMetaclass(1), n=-1),
        changed(WithEq(1), note="x"),
        filled(Items("a"), lambda items: items.append(1)),
        filled(Entries("a"), lambda entries: entries.update(b=1)),
        Planet.EARTH,
    ],
    ids=lambda value: type(value).__name__,
)
def test_value_that_its_class_would_change_or_reject_is_refused(value):
    for kind, given in (type(value), value), (dict[str, list[type(value)]], {"k": [value]}):
        with pytest.raises(BadRequestError, match="read back"):
            codec(kind).encode(given)


@pytest.mark.parametrize(
    "value",
    [WithDescriptor(0), InheritsFields(1), WithSetattr(1), WithNew(1), WithEq(1), Entries("a")],
    ids=lambda value: type(value).__name__,
)
def test_value_that_its_class_leaves_alone_is_stored(value):
    _, encode, decode = codec(type(value))
    assert decode(encode(value)) == value


def test_choice_that_would_be_read_as_another_is_refused():
    with pytest.raises(BadRequestError, match="read back"):
        codec(Literal["red", Color.RED]).encode(Color.RED)


def test_plain_classes_are_not_decoded_for_each_write():
    class Point(NamedTuple):
        x: int

    class Row(TypedDict):
        color: Color

    @dataclass(frozen=True, slots=True, kw_only=True)
    class Frozen[T]:
        point: Point
        rows: list[Row] = field(default_factory=list)
        count: Count | None = None
        other: T = None
        unused: InitVar[int] = 0

    assert not for_type(Frozen[int]).reads_back


class Message(pydantic.BaseModel):
    text: str


class Chat(pydantic.BaseModel):
    recent: deque[Message] = pydantic.Field(default_factory=lambda: deque(maxlen=3))
    by_user: dict[str, deque[int]] = {}
    nested: OrderedDict[str, deque[int]] = OrderedDict()


def test_deque_in_a_model_keeps_its_bound():
    _, encode, decode = codec(Chat)
    chat = Chat(by_user={"ada": deque([1], 2), "bob": deque([1])})
    for n in range(20):
        chat.recent.append(Message(text=str(n)))
        chat = decode(encode(chat))
    assert [one.text for one in chat.recent] == ["17", "18", "19"]
    assert [one.maxlen for one in chat.by_user.values()] == [2, None]


def test_bounded_deque_in_a_model_drops_no_unknown_field():
    data = codec("objects").encode({"recent": deque([{"text": "a", "new": 1}], 3)})
    with pytest.raises(ValueError, match="'new'"):
        codec(Chat).decode(data)


def test_bound_that_pydantic_would_lose_is_refused():
    with pytest.raises(BadRequestError, match="read back changed"):
        codec(Chat).encode(Chat(nested={"ada": deque([1], 2)}))


def state_dict():
    return changed(OrderedDict(eps=1.0), _metadata=OrderedDict({"": {"version": 3}}))


@dataclass
class Checkpoint:
    ordered: OrderedDict[str, float]
    plain: dict[str, Any]
    mapping: Mapping[str, float]
    anything: Any


def test_state_dict_keeps_its_metadata():
    _, encode, decode = codec("objects")
    states = [decode(encode({"model": state_dict()}))["model"]]
    _, encode, decode = codec(Checkpoint)
    states += vars(decode(encode(Checkpoint(*[state_dict()] * 4)))).values()
    assert states == [{"eps": 1.0}] * 5
    assert [one._metadata for one in states] == [{"": {"version": 3}}] * 5


def test_state_dict_in_a_model_keeps_its_metadata_or_is_refused():
    class Saved(pydantic.BaseModel):
        kept: Any = None
        copied: dict[str, float] = {}

    _, encode, decode = codec(Saved)
    assert decode(encode(Saved(kept=state_dict()))).kept._metadata == {"": {"version": 3}}
    with pytest.raises(BadRequestError, match="read back changed"):
        encode(changed(Saved(), copied=state_dict()))


def test_read_only_values_of_a_shared_dict_are_stored_as_plain_ones():
    class Row(TypedDict):
        n: list[int | str]

    plain = [{"n": [1]}]
    found = assignable(read_only(codec("msgpack").encode(plain)))
    for kind in "objects", list[Row], list[dict[str, list[int]]], list[Any] | None:
        assert codec(kind).encode(found) == codec(kind).encode(plain)
