"""Tests of codecs by type, and of a program's own codec."""

from __future__ import annotations

import collections
import pickle
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import InitVar, dataclass, field, make_dataclass, replace
from datetime import date, datetime
from enum import Enum, StrEnum
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, TypedDict

import numpy as np
import pydantic
import pytest
import typing_extensions
from hypothesis import given, seed
from hypothesis import strategies as st
from numpy.typing import NDArray
from pydantic import BaseModel, Field, create_model

from dynamo_ray import BadRequestError, Codec, WrongTypeError, codec

OBJECTS = codec("objects")


class Size(Enum):
    SMALL = "s"
    LARGE = "l"


@dataclass(frozen=True, slots=True)
class Item:
    name: str
    size: Size | None = None


class Point(NamedTuple):
    x: float
    y: float


class Visit(TypedDict):
    day: date
    item: NotRequired[Item]


@dataclass
class Cart:
    items: list[Item]
    stock: dict[Size, tuple[int, Point]]
    note: int | Literal["none"] | Item


@dataclass
class Tree[T]:
    value: T
    children: list[Tree[T]]


@dataclass
class Doubled:
    number: int
    count: int = field(init=False, default=0)

    def __post_init__(self) -> None:
        if self.number < 0:
            raise ValueError("negative")
        self.number *= 2


class User(BaseModel, arbitrary_types_allowed=True):
    name: str = Field("a", alias="userName", exclude=True)
    age: int = Field(1, gt=0)
    size: Size = Field(Size.SMALL, strict=True)
    embedding: np.ndarray | None = None
    page: pydantic.HttpUrl | None = None
    home: Path | None = None
    seen: pydantic.AwareDatetime | None = None
    friends: list[User] = []
    item: Item | None = None
    password: pydantic.SecretStr | None = None


class Shirt(BaseModel, use_enum_values=True):
    size: Size
    worn: datetime | None = None
    spare: Size = Size.LARGE
    price: float = 0
    anything: pydantic.JsonValue = None


@pydantic.dataclasses.dataclass
class Checked:
    age: int = Field(1, gt=0)


def round_trip(kind: Any, value: Any) -> Any:
    return codec(kind).decode(codec(kind).encode(value))


@pytest.mark.extended
@seed(1)
@given(st.from_type(Cart))
def test_dataclasses_round_trip(cart: Cart) -> None:
    assert repr(round_trip(Cart, cart)) == repr(cart)


@pytest.mark.parametrize(
    "kind, value",
    [
        (list[Item], [Item("a")]),
        (Item | None, None),
        (Visit, {"day": date.min}),
        (Visit, {"day": date.min, "item": Item("a")}),
        (Tree[Size], Tree(Size.SMALL, [Tree(Size.LARGE, [])])),
        (Doubled, Doubled(1)),
        (Checked, Checked(2)),
        (Shirt, Shirt(size="s", spare="l", price=1, anything={"a": [1]})),
        (User, User(userName="b", embedding=np.array([np.nan, 1]), friends=[User(item=Item("a"))])),
        (User, User(page="https://example.com", home="/a", seen="2020-01-01T00:00+02:00")),
        (pydantic.RootModel[list[Item]], pydantic.RootModel[list[Item]]([Item("a")])),
        (NDArray[np.float32], np.ones(2, "float32")),
        (dict, {"a": {1}}),
        (bool, False),
    ],
)
def test_typed_codec_decodes_the_same_value_that_it_encoded(kind: Any, value: Any) -> None:
    back = round_trip(kind, value)
    assert repr(back) == repr(value) or back == value


def test_defaults_that_pydantic_did_not_validate_are_accepted() -> None:
    back = round_trip(Shirt, Shirt(size="s", worn="2020-01-01T00:00Z"))
    assert (back.spare, back.price) == ("l", 0)


def test_untyped_codec_decodes_stored_class_instances_as_dicts() -> None:
    assert OBJECTS.decode(codec(Item).encode(Item("a", Size.SMALL))) == {"name": "a", "size": "s"}
    assert OBJECTS.decode(codec(User).encode(User(friends=[User()])))["friends"][0]["name"] == "a"


def test_numpy_scalar_becomes_the_declared_type() -> None:
    assert repr(round_trip(Point, Point(np.float32(0.5), np.int8(1)))) == "Point(x=0.5, y=1)"


@pytest.mark.parametrize("value, data", [("a", b"a"), (b"a", b"a"), (-7, b"-7"), (0.1, b"0.1")])
def test_simple_types_are_encoded_as_plain_interoperable_bytes(value: Any, data: bytes) -> None:
    assert codec(type(value)).encode(value) == data
    assert repr(codec(type(value)).decode(data)) == repr(value)


@pytest.mark.parametrize(
    "kind, value, stored, message",
    [
        (list[Item], [Item(1)], [{"name": 1}], r"value\[0\].name must be str, not int"),
        (Item, Item("a", "xl"), {"name": "a", "size": "xl"}, "value.size"),
        (Item, {"name": "a"}, ["a"], "must be"),
        (Visit, {}, {}, "lacks the field 'day'"),
        (Visit, {"day": datetime.min}, {"day": datetime.min}, "must be date"),
        (list[int], [True], [1.5], "must be int"),
        (tuple[int, int], (1, 2, 3), (1,), "2 items"),
        (NDArray[np.float32], np.ones(1), np.ones(1), "dtype float32"),
        (User, User.model_construct(age=0), {"age": 0}, "greater than 0"),
        (Doubled, None, {"number": -1}, "must be Doubled|negative"),
        (int, 1.5, 1, "int"),
    ],
)
def test_value_of_wrong_type_is_refused_in_encoding_and_decoding(
    kind: Any, value: Any, stored: Any, message: str
) -> None:
    with pytest.raises(WrongTypeError, match=message):
        codec(kind).encode(value)
    with pytest.raises(ValueError, match=message):
        codec(kind).decode(OBJECTS.encode(stored))


Twin = make_dataclass("Twin", [("name", str)])
Hashed = create_model("Hashed", text=Annotated[str, pydantic.AfterValidator(lambda s: s + "#")])


class Flipped(Point):
    def __new__(cls, x: float, y: float) -> Flipped:
        return super().__new__(cls, y, x)


@dataclass
class Price:
    cents: int = property(lambda self: self._cents, lambda self, n: setattr(self, "_cents", 9 * n))


@pytest.mark.parametrize(
    "kind, value, message",
    [
        (Twin, type("Child", (Twin,), {})("a"), "must be Twin, not Child"),
        (list[Item | Twin], [Twin("a")], "read back as Item"),
        (Size | str, "s", "read back as Size"),
        (str | Size, Size.SMALL, "read back as str"),
        (Hashed, Hashed(text="a"), "read back changed"),
        (Flipped, Flipped(1, 2), "read back changed"),
        (Price, Price(1), "read back changed"),
        (User, User(password="secret"), "read back changed"),
        (float, 2**60 + 1, "exactly"),
    ],
)
def test_value_that_would_not_round_trip_is_refused(kind: Any, value: Any, message: str) -> None:
    with pytest.raises(BadRequestError, match=message):
        codec(kind).encode(value)


def test_field_missing_from_the_stored_value_is_decoded_as_its_default() -> None:
    assert codec(Item).decode(codec(Twin).encode(Twin("a"))) == Item("a")


NEWER = codec(Item).encode(Item("a", Size.SMALL))


@pytest.mark.parametrize("old", [Twin, create_model("Old", name=str)])
def test_decoding_refuses_a_stored_field_that_the_type_lacks(old: type) -> None:
    with pytest.raises(ValueError, match="has the field 'size'"):
        codec(old).decode(NEWER)


@pytest.mark.parametrize(
    "old, rename",
    [
        (TypedDict("Old", {"name": str}), lambda old: old | {"name": "b"}),
        (
            make_dataclass("Old", [("name", str), ("extra_fields", dict[str, Any])]),
            lambda old: replace(old, name="b"),
        ),
        (
            create_model("Old", name=str, __config__={"extra": "allow"}),
            lambda old: old.model_copy(update={"name": "b"}),
        ),
    ],
)
def test_older_type_preserves_unknown_fields_when_it_rewrites_a_value(
    old: type, rename: Any
) -> None:
    rewritten = codec(old).encode(rename(codec(old).decode(NEWER)))
    assert codec(Item).decode(rewritten) == Item("b", Size.SMALL)


def test_typed_dict_in_a_model_preserves_unknown_fields() -> None:
    items = list[typing_extensions.TypedDict("Old", {"name": str})]
    model, newer = create_model("Shelf", items=items), [{"name": "a", "size": "s"}]
    for kind, stored in (model, {"items": newer}), (pydantic.RootModel[items], newer):
        old = codec(kind)
        assert OBJECTS.decode(old.encode(old.decode(OBJECTS.encode(stored)))) == stored
    assert round_trip(model, model(items=[])).model_extra is None


@pytest.mark.parametrize(
    "kind, message",
    [
        (make_dataclass("Job", [("run", Callable[[], int])]), "in Job.run"),
        (make_dataclass("Job", [("run", "Missing")]), "cannot resolve"),
        (make_dataclass("Job", [("run", InitVar[int])]), "not a field"),
        (set[Item], "use a list"),
        (range, "cannot store the type range;"),
    ],
)
def test_creating_a_codec_for_an_unsupported_type_fails(kind: Any, message: str) -> None:
    with pytest.raises(BadRequestError, match=message):
        codec(kind)


@pytest.mark.extended
def test_codec_of_classes_in_a_script_works_in_another_process() -> None:
    script = """from __future__ import annotations
import cloudpickle, dataclasses, dynamo_ray, pydantic, sys
class Page(pydantic.BaseModel):
    url: pydantic.HttpUrl
@dataclasses.dataclass
class Site:
    pages: list[Page]
    parent: Site | None = None
cloudpickle.dump((dynamo_ray.codec(Site), Site([Page(url="http://a")])), sys.stdout.buffer)
"""
    sent, site = pickle.loads(subprocess.check_output([sys.executable, "-c", script], timeout=60))
    assert sent.decode(sent.encode(site)) == site


def test_custom_codec_is_validated() -> None:
    own = codec(Codec("hex", bytes.fromhex, bytes.hex))
    assert own.name == "hex" and own.decode(own.encode("ff")) == "ff"
    assert codec(own) is own and pickle.loads(pickle.dumps(own)) == own
    with pytest.raises(WrongTypeError, match="must return bytes, not str"):
        codec(SimpleNamespace(encode=str, decode=int)).encode(1)


@pytest.mark.parametrize("extra", [None, "allow", "ignore"])
@pytest.mark.parametrize("is_deque", [True, False])
def test_model_in_a_container_of_pydantic_never_drops_a_field_silently(extra, is_deque) -> None:
    item = create_model("Old", name=str, __config__={"extra": extra} if extra else {})
    kind = collections.deque[item] if is_deque else collections.OrderedDict[str, item]
    old = codec(create_model("Shelf", items=kind))

    def stored(**fields):
        return {"items": [fields] if is_deque else {"k": fields}}

    def rewritten(value):
        return OBJECTS.decode(old.encode(old.decode(OBJECTS.encode(value))))

    known, newer = stored(name="a"), stored(name="a", size=1)
    assert rewritten(known) == known
    if extra is None:
        with pytest.raises(Exception, match="unknown field 'size', which a write would erase"):
            old.decode(OBJECTS.encode(newer))
    else:
        assert rewritten(newer) == (newer if extra == "allow" else known)


def test_bytes_codec_stores_the_contents_of_an_array_or_refuses_it() -> None:
    assert codec(bytes).encode(np.array(5, dtype="<i2")) == b"\x05\x00"
    assert codec(bytes).encode(np.zeros(1, dtype=[("O", "u1")])) == b"\x00"
    for value in np.array(["text"], dtype=object), np.str_("text"):
        with pytest.raises(WrongTypeError, match="must be bytes"):
            codec(bytes).encode(value)


def test_fields_that_a_write_restores_are_not_taken_for_unknown_ones() -> None:
    class Square(pydantic.BaseModel):
        side: int

        @pydantic.computed_field
        def area(self) -> int:
            return self.side**2

    loose = create_model("Loose", __config__={"extra": "allow"})
    for kind, items in (
        (collections.deque[Square], [Square(side=2)]),
        (collections.OrderedDict[int, loose], {1: loose(more=2)}),
    ):
        shelf = create_model("Shelf", items=kind)
        assert round_trip(shelf, shelf(items=items)) == shelf(items=items)


@pytest.mark.parametrize("key", [1, "1"])
@pytest.mark.parametrize("data", [b"text", b"\xff"])
def test_unknown_field_under_a_numeric_key_is_dropped_only_if_its_model_says_so(key, data) -> None:
    def read(**config):
        item = create_model("Old", data=bytes, __config__=config)
        shelf = create_model("Shelf", items=collections.OrderedDict[int, item])
        return codec(shelf).decode(OBJECTS.encode({"items": {key: {"data": data, "size": 1}}}))

    assert read(extra="ignore").items[1].data == data
    with pytest.raises(ValueError, match="unknown field 'size'"):
        read()


def test_bytes_codec_accepts_a_str_subclass_that_defines_its_bytes() -> None:
    class Name(str):
        def __bytes__(self) -> bytes:
            return self.encode("utf-16-le")

    assert codec(bytes).encode(Name("a")) == b"a\x00"
    assert codec(SimpleNamespace(encode=Name, decode=bytes)).encode("a") == b"a\x00"


Color = StrEnum("Color", ["red"])


def test_enum_member_in_a_place_for_plain_values_is_read_as_its_value() -> None:
    assert type(round_trip(str | Color, Color.red)) is str
    tally = create_model("Tally", counts=collections.Counter[str])(counts={})
    tally.counts[Color.red] += 1
    assert round_trip(type(tally), tally).counts == {"red": 1}


def test_enum_that_comes_first_in_a_union_accepts_members_and_values() -> None:
    back = round_trip(list[Color | str], [Color.red, "red", "blue"])
    assert list(map(type, back)) == [Color, Color, str]


def test_model_with_use_enum_values_accepts_members_within_a_default() -> None:
    model = create_model("M", all=(list[Color], [Color.red]), __config__={"use_enum_values": True})
    assert round_trip(model, model()).all == ["red"]


class WithInit(BaseModel):
    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)


def old_typed_dict(extra: str | None = None) -> Any:
    class Old(typing_extensions.TypedDict):
        name: str

    return pydantic.with_config(extra=extra)(Old) if extra else Old


def rewrite(kind: Any, stored: Any) -> Any:
    return OBJECTS.decode(codec(kind).encode(codec(kind).decode(OBJECTS.encode(stored))))


KNOWN, UNKNOWN = {"name": "a"}, {"name": "a", "size": 1}


@pytest.mark.parametrize("inner, outer", [("ignore", None), (None, "ignore")])
def test_typed_dict_in_a_deque_drops_unknown_fields_if_told_to(inner, outer) -> None:
    items = collections.deque[old_typed_dict(inner)]
    shelf = create_model("Shelf", items=items, __config__={"extra": outer})
    assert rewrite(shelf, {"items": [UNKNOWN]}) == {"items": [KNOWN]}


@pytest.mark.parametrize(
    "item, known, newer",
    [
        (old_typed_dict(), KNOWN, UNKNOWN),
        (tuple[old_typed_dict("ignore"), old_typed_dict()], [KNOWN] * 2, [KNOWN, UNKNOWN]),
        (create_model("Old", name=str, __base__=WithInit), KNOWN, UNKNOWN),
        (create_model("Old", a=old_typed_dict(), __base__=WithInit), {"a": KNOWN}, {"a": UNKNOWN}),
    ],
)
def test_unknown_field_in_a_deque_is_refused_by_default(item, known, newer) -> None:
    shelf = create_model("Shelf", items=collections.deque[item])
    assert rewrite(shelf, {"items": [known]}) == {"items": [known]}
    with pytest.raises(ValueError, match="unknown field 'size'"):
        codec(shelf).decode(OBJECTS.encode({"items": [newer]}))


@pytest.mark.parametrize("extra", [None, "allow", "ignore"])
def test_typed_dict_in_a_model_with_init_never_drops_a_field_silently(extra) -> None:
    items = dict[str, list[tuple[int, old_typed_dict(extra) | None]]]
    shelf = create_model("Shelf", items=items, __base__=WithInit)
    known, newer = ({"items": {"k": [(1, one)]}} for one in (KNOWN, UNKNOWN))
    assert rewrite(shelf, known) == known
    if extra is None:
        with pytest.raises(ValueError, match="unknown field 'size'"):
            codec(shelf).decode(OBJECTS.encode(newer))
    else:
        assert rewrite(shelf, newer) == (newer if extra == "allow" else known)


def test_typed_dict_with_its_own_config_never_drops_a_field_silently() -> None:
    item, newer = pydantic.with_config(title="Old")(old_typed_dict()), {"item": UNKNOWN}
    assert rewrite(create_model("M", item=item, __config__={"extra": "allow"}), newer) == newer
    with pytest.raises(ValueError, match="unknown field 'size'"):
        rewrite(create_model("M", item=item, __config__={"extra": "forbid"}), newer)


@pytest.mark.parametrize("item", [KNOWN, UNKNOWN])
def test_stray_keys_from_a_validator_are_not_kept_in_a_nested_model(item) -> None:
    stray = pydantic.BeforeValidator(lambda value: dict(value) | {"stray": 1})
    inner = Annotated[create_model("Inner", name=str), stray]
    stored = {"inner": KNOWN, "item": item}
    assert rewrite(create_model("Shelf", inner=inner, item=old_typed_dict()), stored) == stored


@pytest.mark.parametrize("base", [BaseModel, WithInit])
def test_union_of_a_typed_dict_and_a_model_never_drops_a_field_silently(base) -> None:
    item = create_model("Sized", name=str, size=int) | old_typed_dict()
    for kind in item, item.__args__[1] | item.__args__[0]:
        shelf, newer = create_model("Shelf", item=kind, __base__=base), {"item": UNKNOWN | {"n": 1}}
        assert rewrite(shelf, {"item": UNKNOWN}) == {"item": UNKNOWN}
        with suppress(ValueError, WrongTypeError):
            assert rewrite(shelf, newer) == newer


def consume(value: dict[str, Any]) -> dict[str, Any]:
    return {name: value.pop(name) for name in list(value)}


class Comparable(WithInit):
    def __eq__(self, other: object) -> bool:
        return True


Old = old_typed_dict()
OldModel = create_model("OldModel", name=str)
Lenient = create_model("Lenient", name=str, __config__={"extra": "ignore"})


@pytest.mark.parametrize(
    "item, wrap",
    [
        (dict[str, Any] | Old, dict),
        (tuple[Lenient, dict[str, Any] | Old], lambda one: [one, one]),
        (tuple[Lenient, Twin], lambda one: [one, one]),
        (NamedTuple("Pair", [("first", Old)]), lambda one: {"first": one}),
        (Annotated[Old, pydantic.BeforeValidator(consume)], dict),
        (create_model("Same", name=str, __base__=Comparable), dict),
        (
            collections.OrderedDict[Size, create_model("Made", name=str, __base__=WithInit)],
            lambda one: {"s": one},
        ),
    ],
)
def test_unknown_field_is_found_in_any_shape_within_a_deque(item, wrap) -> None:
    shelf = codec(create_model("Shelf", items=collections.deque[item]))
    shelf.decode(OBJECTS.encode({"items": [wrap(KNOWN)]}))
    with pytest.raises(ValueError, match="unknown field 'size'"):
        shelf.decode(OBJECTS.encode({"items": [wrap(UNKNOWN)]}))


@pytest.mark.parametrize("item", [Old | OldModel, OldModel | Old])
def test_union_in_a_model_that_forbids_extra_fields_refuses_them(item) -> None:
    shelf = create_model("Shelf", item=item, __config__={"extra": "forbid"})
    with pytest.raises(ValueError, match="unknown field 'size'"):
        codec(shelf).decode(OBJECTS.encode({"item": UNKNOWN}))


@pytest.mark.parametrize(
    "item",
    [
        Annotated[OldModel | dict[str, Any], Field(union_mode="left_to_right")],
        Annotated[Old, pydantic.BeforeValidator(consume)],
    ],
)
def test_model_keeps_the_stored_keys_that_pydantic_would_drop(item) -> None:
    assert rewrite(create_model("Shelf", item=item), {"item": UNKNOWN}) == {"item": UNKNOWN}


def test_own_code_can_rename_a_field_in_a_model_with_init() -> None:
    def rename(value: dict[str, Any]) -> dict[str, Any]:
        return {"name": value["title"]} if "title" in value else value

    class Renaming(OldModel):
        def __init__(self, **fields: Any) -> None:
            super().__init__(**rename(fields))

    renamed = Annotated[Old, pydantic.BeforeValidator(rename)]
    for items, rest in (list[renamed], {"name": ""}), (collections.deque[Renaming], {}):
        shelf = create_model("Shelf", items=items, __base__=WithInit)
        assert rewrite(shelf, {"items": [{"title": "a"} | rest]}) == {"items": [KNOWN]}


def test_unknown_field_is_refused_within_a_container_that_pydantic_does_not_know() -> None:
    boxed = Annotated[
        collections.deque[OldModel],
        pydantic.AfterValidator(lambda items: SimpleNamespace(items=items)),
        pydantic.WrapSerializer(lambda box, dump: dump(box.items)),
    ]
    shelf = codec(create_model("Shelf", items=collections.deque[boxed]))
    with pytest.raises(ValueError, match="unknown field 'size'"):
        shelf.decode(OBJECTS.encode({"items": [[UNKNOWN]]}))


class Label(typing_extensions.TypedDict):
    name: str


def test_validator_of_a_model_sees_the_unknown_fields_of_its_typed_dict() -> None:
    class Parcel(BaseModel):
        label: Label

        @pydantic.model_validator(mode="after")
        def with_size(self):
            self.label.setdefault("size", 0)
            return self

    stored = {"label": {"name": "a", "size": 5}}
    assert codec(Parcel).decode(OBJECTS.encode(stored)).label["size"] == 5


def test_init_of_a_model_may_remove_the_entries_of_a_plain_dict() -> None:
    class Sessions(BaseModel):
        label: Label
        until: dict[str, int]

        def __init__(self, **fields):
            super().__init__(**fields)
            self.until = {token: end for token, end in self.until.items() if end > 1}

    stored = {"label": {"name": "a"}, "until": {"old": 1, "new": 2}}
    assert codec(Sessions).decode(OBJECTS.encode(stored)).until == {"new": 2}


@pytest.mark.parametrize("other", [int, Label | None])
def test_dict_is_not_read_as_a_dataclass_that_lacks_some_of_its_keys(other: Any) -> None:
    named = make_dataclass("Named", [("name", str)])
    model = create_model("M", one=named | dict[str, Any], other=(other, None))
    assert codec(model).decode(OBJECTS.encode({"one": {"name": "a"}})).one == named("a")
    with pytest.raises(ValueError, match="unknown field 'size'"):
        codec(model).decode(OBJECTS.encode({"one": {"name": "a", "size": 5}}))


def test_root_model_of_a_list_keeps_unknown_fields_despite_its_own_init() -> None:
    class Labels(pydantic.RootModel[list[Label]]):
        def __init__(self, *args, **fields):
            super().__init__(*args, **fields)

    stored = [{"name": "a", "size": 5}]
    assert codec(Labels).decode(OBJECTS.encode(stored)).root == stored
