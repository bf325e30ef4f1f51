"""Tests of the resolvers, which merge siblings the same way for every reader (Dynamo §4.4)."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

import dynamo_ray
from dynamo_ray.client.results import Found
from dynamo_ray.resolvers import Sibling, keep_all, last_write_wins, union_of_sets
from tests.core.histories import dot, state, version

siblings = st.lists(st.builds(Sibling, st.binary(max_size=3), st.integers(0, 3)), min_size=1)
items = st.integers() | st.text(max_size=3)
sets = st.lists(st.lists(items, unique_by=lambda item: json.dumps(item)), min_size=1, max_size=4)


def as_siblings(lists: list[list[object]]) -> list[Sibling]:
    return [Sibling(json.dumps(one).encode(), 0) for one in lists]


@pytest.mark.extended
@given(siblings)
def test_last_write_wins_returns_one_of_latest_values(given_: list[Sibling]) -> None:
    value = last_write_wins(given_)
    latest = max(sibling.wall_ms for sibling in given_)
    assert value in [sibling.value for sibling in given_ if sibling.wall_ms == latest]


def test_last_write_wins_takes_last_sibling_on_equal_time() -> None:
    tie = [Sibling(b"a", 5), Sibling(b"b", 5), Sibling(b"c", 4)]
    assert last_write_wins(tie) == b"b"


@pytest.mark.extended
@given(sets)
def test_union_contains_exactly_all_items(lists: list[list[object]]) -> None:
    united = json.loads(union_of_sets(as_siblings(lists)))
    texts = {json.dumps(item) for one in lists for item in one}
    assert {json.dumps(item) for item in united} == texts and len(united) == len(texts)


@pytest.mark.extended
@given(sets)
def test_a_union_does_not_depend_on_the_order(lists: list[list[object]]) -> None:
    there, back = as_siblings(lists), as_siblings(lists)[::-1]
    assert union_of_sets(there) == union_of_sets(back)
    once = union_of_sets(there)
    assert union_of_sets([Sibling(once, 0), *there]) == once


@pytest.mark.parametrize("value", [b"1", b'{"a": 1}', b"text", b"\xff"])
def test_set_union_resolver_rejects_a_sibling_that_is_not_a_json_list(value: bytes) -> None:
    with pytest.raises(dynamo_ray.BadRequestError, match="JSON lists, not b"):
        union_of_sets([Sibling(b"[]", 0), Sibling(value, 0)])


def test_keep_all_raises_conflict_for_different_values() -> None:
    assert keep_all([Sibling(b"a", 1), Sibling(b"a", 2)]) == b"a"
    with pytest.raises(dynamo_ray.ConflictError) as caught:
        keep_all([Sibling(b"a", 1), Sibling(b"b", 1), Sibling(b"a", 1)])
    assert caught.value.siblings == (b"a", b"b")


def test_built_in_resolvers_are_exported_by_the_package() -> None:
    for resolver in (keep_all, last_write_wins, union_of_sets):
        assert getattr(dynamo_ray, resolver.__name__) is resolver


def test_resolver_is_not_called_if_nothing_was_found() -> None:
    def never(siblings: object) -> bytes:
        raise AssertionError("the resolver was called although nothing was found")

    nothing = Found(None, b"", False, never)
    assert nothing.value is None and nothing.resolved(never) is None
    simple, twice = version(dot("a", 1), b"v"), version(dot("b", 1), b"v")
    for held in (state(simple), state(simple, twice)):
        one = Found(held, b"", False, never)
        assert one.value == b"v" == one.resolved(never)
    with pytest.raises(dynamo_ray.WrongTypeError, match="resolver must be a function"):
        nothing.resolved(5)  # type: ignore[arg-type]


def test_union_of_decoded_lists_keeps_equal_items_of_different_types() -> None:
    one, other = [0, {"a": [1], "b": 2}], [False, {"b": 2, "a": [1]}, {"a": [True], "b": 2}]
    merged = union_of_sets([Sibling(one, 0), Sibling(other, 0)])
    assert repr(merged) == repr([*one, False, other[2]])
