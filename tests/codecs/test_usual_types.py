"""Tests that everyday values and pydantic's classes come back as they were stored."""

from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import make_dataclass
from datetime import date, datetime, timedelta
from pathlib import Path, PurePosixPath
from typing import Any
from uuid import UUID, uuid4

import pandas as pd
import pydantic
import pytest
from dateutil import parser, tz
from pydantic import BaseModel, Field, create_model

from dynamo_ray import codec

OBJECTS = codec("objects")


@pytest.mark.parametrize(
    "hint, value",
    [
        (datetime, pd.Timestamp("2026-03-04 05:06", tz="UTC")),
        (timedelta, pd.Timedelta(minutes=-5)),
        (datetime, parser.parse("2026-03-04T05:06:00+02:00")),
        (datetime, parser.parse("2026-03-04T05:06:00Z")),
        (datetime, datetime(2026, 7, 1, tzinfo=tz.gettz("Europe/Paris"))),
        (Path, Path("models/best.bin")),
        (list[PurePosixPath], [PurePosixPath("a")]),
        (OrderedDict[str, int], OrderedDict(b=1, a=2)),
        (dict[str, int], defaultdict(lambda: 7, a=1)),
        (defaultdict[str, list[int]], defaultdict(list, a=[1])),
        (Counter[str], Counter("aab")),
        (deque[date], deque([date.min], 2)),
    ],
)
def test_usual_value_comes_back_equal(hint: Any, value: Any) -> None:
    assert OBJECTS.decode(OBJECTS.encode(value)) == value
    for kind in (
        make_dataclass("Plain", [("x", hint)]),
        make_dataclass("Checked", [("x", hint)], namespace={"__post_init__": lambda _: None}),
        pydantic.dataclasses.dataclass(make_dataclass("Validated", [("x", hint)])),
        create_model("Model", x=hint),
    ):
        assert codec(kind).decode(codec(kind).encode(kind(x=value))).x == value


def test_model_stores_paths_and_deques_as_earlier_releases_read_them() -> None:
    model = create_model("Model", home=Path, last=deque[int])
    fields = {"home": "a", "last": [1]}
    assert codec(model).encode(model(**fields)) == OBJECTS.encode(fields)


def test_strict_pydantic_dataclass_with_an_alias_comes_back() -> None:
    @pydantic.dataclasses.dataclass(config={"strict": True}, frozen=True, slots=True)
    class Line:
        price: int = Field(alias="unitPrice")

    assert codec(Line).decode(codec(Line).encode(Line(unitPrice=2))).price == 2


class Patch(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    title: str | None = None
    tags: list[str] = []
    parts: list[Patch] = []


def test_model_keeps_which_fields_were_set_and_the_values_of_the_others() -> None:
    patch = Patch(parts=[Patch(title=None)])
    patch.tags.append("changed in place")
    back = codec(Patch).decode(data := codec(Patch).encode(patch))
    assert back.model_dump(exclude_unset=True) == {"parts": [{"title": None}]}
    assert back.model_dump() == OBJECTS.decode(data) == patch.model_dump()


def test_model_converts_a_stored_dict_but_a_union_keeps_its_classes_apart() -> None:
    number = create_model("Number", n=(int, Field(0, alias="N")), __config__={"extra": "ignore"})
    assert codec(number).decode(OBJECTS.encode({"N": "3"})).n == 3
    text = create_model("Text", n=str)
    assert codec(number | text).decode(OBJECTS.encode({"n": "3"})) == text(n="3")
