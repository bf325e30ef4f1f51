"""Tests of cells for fields that are unions of pydantic models."""

from __future__ import annotations

import pytest
from pydantic import BaseModel

from dynamo_ray.add_ons.rows import instances
from dynamo_ray.codecs.converters import MismatchError
from dynamo_ray.codecs.typed import for_type


class Short(BaseModel):
    x: int


class Long(BaseModel):
    x: int
    y: int = 0


class Tree(BaseModel):
    child: Tree | Short | Long


def test_bad_cell_is_not_dropped_for_a_class_that_lacks_its_column():
    with pytest.raises(MismatchError, match="fits no type"):
        instances.from_cell(for_type(Tree).converter, {"child": {"x": 1, "y": "bad"}})


def test_nested_unions_take_no_exponential_work(monkeypatch):
    calls, member = [], instances._member
    monkeypatch.setattr(instances, "_member", lambda *given: calls.append(1) or member(*given))
    row = {"x": 1}
    for _ in range(12):
        row = {"child": row}
    assert instances.from_cell(for_type(Tree).converter, row) == Tree(**row) and len(calls) < 500
