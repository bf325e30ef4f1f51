"""Tests of what a class makes of a table's row."""

from dataclasses import dataclass
from datetime import date
from enum import Enum
from typing import Literal

import pytest
from pydantic import BaseModel, Field, computed_field, create_model

from dynamo_ray import codec
from dynamo_ray.add_ons.rows.row_codecs import row_converter, row_encoder
from dynamo_ray.errors import WrongTypeError


def made(kind, **row):
    return codec(kind).decode(row_encoder(kind)(row))


@pytest.mark.parametrize("extra", [None, "forbid"])
def test_a_null_reaches_its_member_of_a_union(extra):
    class Cat(BaseModel, extra=extra):
        t: Literal["c"]
        x: int | None = None

    class Dog(BaseModel, extra=extra):
        t: Literal["d"]
        y: int | None = 5

    home = create_model("Home", a=Cat | Dog, b=list[Cat] | list[Dog])
    cell, dog = {"t": "d", "x": None, "y": None}, Dog(t="d", y=None)
    assert made(home, a=cell, b=[cell]) == home(a=dog, b=[dog])


def test_a_strict_model_gets_the_forms_that_a_table_lacks():
    color = Enum("Color", {"RED": "r"})
    kind = create_model("Strict", __config__={"strict": True}, c=color, s=set[int])
    assert made(kind, c="r", s=[1]) == kind(c=color.RED, s={1})
    with pytest.raises(WrongTypeError):
        made(kind, c="r", s=["1"])


def test_a_row_has_either_names_or_aliases():
    class User(BaseModel):
        name: str = Field(alias="title")
        login: str = Field(alias="name")

    user, outer = User(title="n", name="l"), create_model("Outer", user=User)
    for row in ({"name": "n", "login": "l"}, {"title": "n", "name": "l"}):
        assert made(User, **row) == made(outer, user=row).user == user
    assert row_converter(User, ["name"])(user) == {"name": "n", "login": "l"}


def test_post_init_changes_each_written_row_but_no_stored_instance():
    @dataclass
    class Price:
        a: int

        def __post_init__(self):
            self.a *= 100

    price = made(Price, a=2)
    assert codec(Price).decode(codec(Price).encode(price)).a == 200
    assert made(Price, **row_converter(Price)(price)).a == 20000


def test_a_class_that_refuses_its_own_output_is_named_as_the_cause():
    @dataclass
    class Day:
        a: date

        def __post_init__(self):
            self.a = date.fromisoformat(self.a)

    with pytest.raises(WrongTypeError, match="Day does not accept its own fields"):
        made(Day, a="2020-01-01")


def test_computed_columns_and_null_padding_are_left_out():
    class Counts(BaseModel):
        a: dict[str, int]
        b: dict[str, int | None]

        @computed_field
        def size(self) -> int:
            return len(self.a)

    cell = {"x": 1, "y": None}
    assert made(Counts, a=cell, b=cell, size=1) == Counts(a={"x": 1}, b=cell)
