"""A class that is redefined or reloaded is stored whole, or refused with that cause."""

import pickle
import subprocess
import sys
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from enum import Enum, Flag
from types import ModuleType, SimpleNamespace
from typing import Literal, NamedTuple, TypedDict, no_type_check

import cloudpickle
import pydantic
import pytest

from dynamo_ray import BadRequestError, WrongTypeError, codec
from dynamo_ray.add_ons.rows.row_codecs import row_encoder

CAUSE = "redefined or reloaded"
OBJECTS = codec("objects")
IMPORTS = """
import enum, functools, pydantic
from dataclasses import dataclass, field
from typing import NamedTuple, TypedDict
"""
DATACLASS = "@dataclass\nclass Cart:\n n: int\n"
CLASSES = {
    "dataclass": DATACLASS,
    "NamedTuple": "class Cart(NamedTuple):\n n: int\n",
    "model": "class Cart(pydantic.BaseModel):\n n: int\n",
    "pydantic dataclass": "@pydantic.dataclasses.dataclass\nclass Cart:\n n: int\n",
}
COUPON = " coupon: str = ''\n"
WHOLE = {"n": 1, "coupon": "TEN"}
each_class = pytest.mark.parametrize("source", CLASSES.values(), ids=CLASSES)
each_place = pytest.mark.parametrize(
    ("within", "wrap"),
    [
        (lambda kind: kind, lambda one: one),
        (lambda kind: dict[str, list[kind]], lambda one: {"k": [one]}),
        (lambda kind: kind | int | None, lambda one: one),
        (lambda kind: TypedDict("Order", {"cart": kind}), lambda one: {"cart": one}),
    ],
    ids=["alone", "in containers", "in a union", "in a record"],
)


@pytest.fixture
def notebook(request, monkeypatch):
    module = ModuleType(f"notebook {request.node.name}")
    monkeypatch.setitem(sys.modules, module.__name__, module)

    def run(source, name="Cart"):
        exec(IMPORTS + source, vars(module))
        return getattr(module, name)

    def autoreload(source, *instances):
        """Define Cart again, copy its attributes to the old class, and move instances to it."""
        old, new = module.Cart, run(source)
        for name in vars(old).keys() - vars(new).keys():
            type.__delattr__(old, name)
        for name in vars(new).keys() - {"__dict__", "__weakref__"}:
            with suppress(AttributeError):
                setattr(old, name, vars(new)[name])
        for one in instances:
            object.__setattr__(one, "__class__", new)
        return new

    return SimpleNamespace(run=run, autoreload=autoreload)


@each_class
@each_place
@pytest.mark.parametrize("change", ["run", "autoreload"])
def test_new_codec_stores_a_new_field_and_old_codec_refuses(notebook, source, within, wrap, change):
    first = notebook.run(source)
    old = codec(hint := within(first))
    kind = getattr(notebook, change)(source + COUPON)
    kind, hint = (kind, within(kind)) if change == "run" else (first, hint)
    value, new = wrap(kind(**WHOLE)), codec(hint)
    data = new.encode(value)
    assert OBJECTS.decode(data) == wrap(WHOLE) and repr(new.decode(data)) == repr(value)
    with pytest.raises(WrongTypeError, match=CAUSE):
        old.encode(value)
    with pytest.raises(ValueError, match=CAUSE):
        old.decode(data)


@each_class
def test_old_codec_does_not_read_a_field_that_its_class_has_lost(notebook, source):
    old = codec(notebook.run(source + COUPON))
    notebook.autoreload(source)
    with pytest.raises(ValueError, match=CAUSE):
        old.decode(OBJECTS.encode(WHOLE))


@each_class
@each_place
def test_instance_of_an_earlier_definition_is_refused(notebook, source, within, wrap):
    cart = notebook.run(source)(n=1)
    with pytest.raises(WrongTypeError, match=f"Cart was {CAUSE}"):
        codec(within(notebook.run(source))).encode(wrap(cart))


@each_class
@pytest.mark.parametrize("later", ["", " coupon: str\n tags: list\n"], ids=["fewer", "more"])
def test_moved_instance_with_other_fields_is_refused(notebook, source, later):
    cart = notebook.run(source + COUPON)(**WHOLE)
    codec(type(cart))
    with pytest.raises(WrongTypeError, match=CAUSE):
        codec(notebook.autoreload(source + later, cart)).encode(cart)


@pytest.mark.parametrize(
    "computed",
    [
        " def __post_init__(self): self.coupon = 'TEN'",
        " coupon = functools.cached_property(lambda self: 'TEN')",
    ],
)
def test_field_can_become_a_computed_attribute(notebook, computed):
    codec(notebook.run(DATACLASS + COUPON))
    cart = notebook.run(DATACLASS + computed)(1)
    assert cart.coupon == "TEN" and OBJECTS.decode(codec(type(cart)).encode(cart)) == {"n": 1}


def test_old_codec_works_after_an_autoreload_that_keeps_the_fields(notebook):
    cart = notebook.run(DATACLASS)(1)
    old = codec(type(cart))
    notebook.autoreload(DATACLASS, cart)
    assert OBJECTS.decode(old.encode(cart)) == {"n": 1}


@pytest.mark.parametrize("source", [*CLASSES.values(), "class Cart(TypedDict):\n n: int\n"])
def test_field_gets_another_type(notebook, source):
    old = codec(kind := notebook.run(source))
    notebook.autoreload(source.replace("int", "str"))
    assert OBJECTS.decode(codec(kind).encode(kind(n="a"))) == {"n": "a"}
    with pytest.raises(WrongTypeError, match=CAUSE):
        old.encode(kind(n="a"))


def test_new_codec_resolves_a_quoted_annotation_again(notebook):
    order = notebook.run(DATACLASS + "@dataclass\nclass Order:\n cart: 'Cart'", "Order")
    assert codec(order) == codec(order)
    value = order(notebook.run(DATACLASS + COUPON)(**WHOLE))
    assert OBJECTS.decode(codec(order).encode(value)) == {"cart": WHOLE}


def test_subclass_is_refused_after_its_base_has_gained_a_field(notebook):
    child = make_dataclass("Child", [], bases=(notebook.run(DATACLASS),))
    old, cart = codec(child), child(1)
    notebook.autoreload(DATACLASS + COUPON)
    cart.coupon = "TEN"
    with pytest.raises(WrongTypeError, match=CAUSE):
        old.encode(cart)
    with pytest.raises(BadRequestError, match=CAUSE):
        codec(child)


def test_change_is_noticed_in_a_container_that_pydantic_stores(notebook):
    kind = notebook.run(DATACLASS)
    old = codec(shelf := pydantic.create_model("Shelf", carts=deque[kind]))
    notebook.autoreload(DATACLASS + COUPON)
    with pytest.raises(WrongTypeError, match=CAUSE):
        old.encode(shelf(carts=deque([kind(**WHOLE)])))


@pytest.mark.parametrize("members", ["FULL = 2", "NEW = 1; OPEN = 2"])
@pytest.mark.parametrize("is_literal", [False, True])
def test_enum_member_that_would_not_be_read_back_is_refused(notebook, members, is_literal):
    member = notebook.run("class Cart(enum.Enum): OPEN = 1").OPEN
    kind = notebook.autoreload(f"class Cart(enum.Enum): {members}", member)
    with pytest.raises(WrongTypeError, match=CAUSE):
        codec(Literal[member] if is_literal else kind).encode(member)


def test_member_of_another_definition_of_an_enum_is_refused():
    old, new = Enum("Color", "red"), Enum("Color", "red")
    for hint in (old, Literal[old.red], old | str):
        with pytest.raises(WrongTypeError, match=CAUSE):
            codec(hint).encode(new.red)


def test_combined_flags_are_not_taken_for_removed_members():
    kind = Flag("Access", "read write")
    for value in (kind(0), kind.read | kind.write):
        assert codec(kind).decode(codec(kind).encode(value)) is value


def test_unrelated_class_of_the_same_name_is_named_with_its_module(notebook):
    with pytest.raises(WrongTypeError, match=r"must be notebook .*\.Cart, not .*\.Cart$"):
        codec(notebook.run(DATACLASS)).encode(make_dataclass("Cart", [])())


def test_row_with_a_new_field_is_refused_by_an_old_codec(notebook):
    encode = row_encoder(notebook.run(DATACLASS))
    notebook.autoreload(DATACLASS + COUPON)
    with pytest.raises(WrongTypeError, match=CAUSE):
        encode(WHOLE)


def test_pickled_codec_notices_that_the_receiver_has_another_definition(notebook):
    sent = pickle.dumps(codec(notebook.run(DATACLASS)))
    cart = notebook.run(DATACLASS + COUPON)(**WHOLE)
    with pytest.raises(WrongTypeError, match=CAUSE):
        pickle.loads(sent).encode(cart)


def test_pickling_does_not_count_as_a_change():
    @dataclass
    class Cart:
        n: int

    class Row(TypedDict):
        n: int

    for one in (codec(Cart), pickle.loads(cloudpickle.dumps(codec(Cart)))):
        assert one.decode(one.encode(Cart(1))) == Cart(1)
    assert OBJECTS.decode(pickle.loads(pickle.dumps(codec(Row))).encode({"n": 1})) == {"n": 1}


def test_codec_that_release_0_8_has_pickled_still_works():
    kind = make_dataclass("Old", [("n", int)])
    old = codec(kind)
    typed = old.encode.encode.__self__
    del vars(typed)["classes"], typed.converter.removed, typed.converter.length
    loaded = pickle.loads(cloudpickle.dumps(old))
    assert loaded.decode(loaded.encode(kind(1))) == kind(1)


def test_new_codec_follows_an_annotation_that_was_changed_in_place():
    @dataclass
    class Cart:
        n: int

    codec(Cart)
    Cart.__annotations__["n"] = str
    assert codec(Cart).decode(codec(Cart).encode(Cart("one"))) == Cart("one")


@pytest.mark.extended
@pytest.mark.parametrize(
    "source",
    [
        "class Cart(TypedDict): n: int",
        "class Cart(NamedTuple): n: int",
        "class Base(NamedTuple, Generic[TypeVar('T')]): n: int\nclass Cart(Base[int]): pass",
    ],
)
@pytest.mark.parametrize("has_codec", [False, True])
def test_class_that_is_sent_to_another_process_keeps_its_types_or_is_refused(source, has_codec):
    send = f"""
import cloudpickle, dynamo_ray, sys
from typing import *
{source}
{"dynamo_ray.codec(Cart)" * has_codec}
sys.stdout.buffer.write(cloudpickle.dumps(Cart))
"""
    kind = pickle.loads(subprocess.check_output([sys.executable, "-c", send], timeout=60))
    said = "must be int" if has_codec else "must be int|has lost the types of its fields"
    with pytest.raises(BadRequestError, match=said):
        codec(kind).encode(kind(n="one"))


def test_class_that_hides_its_annotations_on_purpose_takes_any_value():
    @no_type_check
    class Cart(NamedTuple):
        n: int

    assert codec(Cart).decode(codec(Cart).encode(Cart("one"))) == Cart("one")
