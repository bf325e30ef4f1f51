"""Tests of datasets of whole rows. Their tasks run in this process, without Ray."""

from __future__ import annotations

import json
import pickle
import re
from collections.abc import Iterator
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypedDict

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pydantic
import pytest
from numpy.typing import NDArray
from ray.data.block import BlockAccessor
from ray.data.extensions import ArrowTensorArray

import dynamo_ray
from dynamo_ray.actors.ray_data.object_column import object_column
from dynamo_ray.add_ons.keys import COLUMNS_PREFIX
from dynamo_ray.add_ons.redis.logic.own_keys import is_own
from dynamo_ray.add_ons.rows.instances import listed
from dynamo_ray.add_ons.rows.reading import TableBuilder
from dynamo_ray.cluster.connecting.by_address import client_at
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import BadRequestError, BatchError, WrongTypeError
from tests.add_ons.rows.every_type import CUBE, DAY, EVERY
from tests.cli.bulk.loading import loaded
from tests.support.loopback import Threaded

pytestmark = pytest.mark.extended

SAMPLE = Path(__file__).parents[2] / "stored" / "rows" / "rows.json"
NUMBERS = count()


class Blocks(list[pa.Table]):
    """A stand-in for a Dataset."""

    def iter_rows(self) -> list[Any]:
        return [row for table in self for row in table.to_pylist()]


class Store:
    """A prefix of a cluster that no other test uses."""

    def __init__(self, served: Threaded, client: Any) -> None:
        self.client, self.prefix = client, f"t{next(NUMBERS)}:"
        where = {"address": served.address, "token": served.cluster.token}
        self._options = {**where, "key": "id", "prefix": self.prefix}

    def write(self, *blocks: Any, **options: Any) -> None:
        tasks = [one if isinstance(one, Iterator) else [pa.table(one)] for one in blocks]
        dataset = SimpleNamespace(tasks=tasks, write_datasink=None, schema=lambda **_: None)
        dynamo_ray.write_dataset(dataset, **self._options | options)

    def read(self, **options: Any) -> pa.Table:
        # Joining fails unless all blocks have one schema.
        table = pa.concat_tables(dynamo_ray.read_dataset(**self._options | options))
        return table.sort_by(table.column_names[0])

    def put(self, values: dict[str, bytes]) -> None:
        self.client.put_many({self.prefix + key: value for key, value in values.items()})

    def stored(self) -> dict[str, bytes]:
        found = self.client.scan(self.prefix)
        return {key.decode().removeprefix(self.prefix): one.value for key, one in found}


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Threaded]:
    folder = tmp_path_factory.mktemp("rows")
    with Threaded(folder, nodes=3, settings=Settings(partitions=4)) as threaded:
        yield threaded


@pytest.fixture
def store(served: Threaded, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    module = "dynamo_ray.actors.ray_data.datasets"
    monkeypatch.setattr(f"{module}.write_to", lambda data, write: map(write, data.tasks))
    monkeypatch.setattr(f"{module}.dataset_of", lambda read, n, *_: Blocks(read(range(n))))
    monkeypatch.setattr("dynamo_ray.cluster.dataset_reading.TABLE_ROWS", 1)
    with client_at(served.address, served.cluster.token, timeout_s=30) as client:
        yield Store(served, client)


def assert_same(found: pa.Table, wanted: pa.Table) -> None:
    assert found.column_names == wanted.column_names
    assert [name for name in wanted.column_names if not found[name].equals(wanted[name])] == []


@pytest.mark.parametrize("codec", [None, "objects", "cloudpickle"])
def test_dataset_is_read_back_with_the_same_columns_and_types(
    store: Store, codec: str | None
) -> None:
    store.write(EVERY[:1], EVERY[1:], EVERY[:0], codec=codec)
    assert_same(store.read(codec=codec), EVERY)


@pytest.mark.parametrize("codec", [None, "objects", "cloudpickle"])
def test_row_is_stored_without_the_text_of_other_rows(store: Store, codec: str | None) -> None:
    mails = pa.array([f"customer-{n}@example.org" for n in range(3)])
    columns = {"view": mails.cast(pa.string_view()), "category": mails.dictionary_encode()}
    if codec:
        whole = pa.table(columns)
        columns["table"] = object_column([whole[n : n + 1] for n in range(3)])
    store.write({"id": [0, 1, 2], **columns}, codec=codec)
    found = {key: {*re.findall(rb"customer-(\d)", one)} for key, one in store.stored().items()}
    assert found == {"0": {b"0"}, "1": {b"1"}, "2": {b"2"}}


def test_rows_stored_by_an_earlier_release_are_read(store: Store) -> None:
    sample = json.loads(SAMPLE.read_text())
    store.put({key: value.encode() for key, value in sample["rows"].items()})
    store.client.exact.put(f"dynamo-ray:columns:{store.prefix}", sample["types"].encode())
    assert_same(store.read(), EVERY)


@pytest.mark.parametrize("key", ["id", "day", "seen", "price", "uuid", "nested.n", "clock,id"])
def test_write_dataset_stores_the_same_bytes_as_the_load_command(
    store: Store, tmp_path: Path, key: str
) -> None:
    table = EVERY if key == "id" else EVERY[:1]
    pq.write_table(table, tmp_path / "rows.parquet")
    store.write(table, key=key.split(","))
    assert store.stored() == loaded(tmp_path / "rows.parquet", key).values != {}


def test_rows_stored_by_the_load_command_are_read_with_the_types_of_a_given_schema(
    store: Store, tmp_path: Path
) -> None:
    pq.write_table(EVERY, file := tmp_path / "rows.parquet")
    store.put(values := loaded(file, "id").values)
    assert store.read().to_pylist() == [json.loads(one) for one in values.values()]
    assert_same(store.read(schema=pq.read_schema(file)), EVERY)


def test_cells_of_csv_get_their_types_from_a_schema(store: Store, tmp_path: Path) -> None:
    (file := tmp_path / "rows.csv").write_text("id,x,ok,zip\n1,12.50,TRUE,007\n2,,,\n")
    store.put(loaded(file, "id").values)
    wanted = pa.table({"id": [1, 2], "x": [12.5, None], "ok": [True, None], "zip": ["007", ""]})
    assert_same(store.read(schema=wanted.schema), wanted)
    with pytest.raises(WrongTypeError, match="'007' in the column 'zip'"):
        store.read(schema=pa.schema({"zip": pa.int64()}))


@pytest.mark.parametrize("kind", [pa.float32(), pa.float64()])
def test_nan_and_infinity_are_refused_only_in_json(store: Store, kind: Any) -> None:
    table = pa.table({"id": range(4), "x": pa.array([np.nan, -np.inf, None, -0.0], kind)})
    with pytest.raises(BatchError, match=r'2 of 4 .*codec="objects"'):
        store.write(table)
    assert store.stored().keys() == {"2", "3"}
    store.client.delete_prefix(store.prefix)
    store.write(table, codec="objects")
    assert repr(store.read(codec="objects")["x"].to_pylist()) == "[nan, -inf, None, -0.0]"


@pytest.mark.parametrize(
    ("one", "other", "kind"),
    [
        (None, DAY, "date32"),
        (1, 1.5, "double"),
        (np.uint8(200), np.int8(-1), "int16"),
        ([], [DAY], "list<item: date32"),
        (Decimal("100.5"), Decimal("0.25"), "decimal128(5, 2)"),
        (2**53 + 1, 1.5, "pickled"),
        (1, "1", "pickled"),
    ],
)
def test_blocks_of_a_dataset_may_have_different_schemas(
    store: Store, one: Any, other: Any, kind: str
) -> None:
    store.write({"id": [1], "x": [one]}, {"x": [other], "id": [2]}, {"id": [3], "y": [DAY]})
    found = store.read()
    assert found.to_pydict() == {"id": [1, 2, 3], "x": [one, other, None], "y": [None, None, DAY]}
    assert kind in str(found["x"].type)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ([b"abc"], ["YWJj"]),
        ([DAY], ["2026-03-04"]),
        ([np.float32(0.1)], [0.1]),
        ([datetime(2026, 1, 1)], [datetime(2026, 1, 1, tzinfo=UTC)]),
        [ArrowTensorArray.from_numpy(CUBE.reshape(1, n, -1)) for n in (3, 4)],
    ],
)
def test_column_with_conflicting_types_across_blocks_needs_the_objects_codec(
    store: Store, one: Any, other: Any
) -> None:
    blocks = pa.table({"id": [1], "x": one}), pa.table({"id": [2], "x": other})
    with pytest.raises(BatchError, match=r"1 of 2 keys failed.*the column 'x' has type"):
        store.write(*blocks)
    assert_same(store.read(), blocks[0])
    store.client.delete_prefix(store.prefix)
    store.write(*blocks, codec="objects")
    for found, block in zip(store.read(codec="objects")["x"].to_pylist(), blocks, strict=True):
        assert np.array_equal(found, block["x"][0].as_py())


@pytest.mark.parametrize(
    ("column", "value"),
    [
        ("price", "0.001"),
        ("seen", "2026-01-01T00:00:00"),
        ("clock", "01:02:03.000001"),
        ("day", 5),
        ("nested", {"days": [1]}),
        ("tensor", [1.0]),
    ],
)
def test_value_is_never_altered_to_fit_its_column_type(
    store: Store, column: str, value: Any
) -> None:
    store.write(EVERY)
    store.put({"4": json.dumps({column: value}).encode()})
    with pytest.raises(WrongTypeError, match=f":4' has .* in the column '{column}'"):
        store.read()


def test_invalid_row_fails_while_the_other_rows_are_written(store: Store) -> None:
    with pytest.raises(BatchError, match="3 of 4 keys failed"):
        store.write({"id": ["a", None, "", "d"], "x": object_column([{"n": 1}, 1, 1, {1: DAY}])})
    assert store.read().to_pylist() == [{"id": "a", "x": {"n": 1}}]


def test_stored_column_types_are_deleted_only_when_no_row_is_left(store: Store) -> None:
    store.write({"id": [1], "x": [DAY]})
    with pytest.raises(BatchError):
        store.write({"id": [2], "x": [5]})
    store.client.delete(f"{store.prefix}1")
    store.write({"id": [2], "x": [5]})
    assert store.read().to_pylist() == [{"id": 2, "x": 5}]
    assert is_own(COLUMNS_PREFIX + b"p:")


def test_stored_schema_survives_a_concurrent_write_of_an_empty_dataset(store: Store) -> None:
    def blocks() -> Iterator[pa.Table]:
        yield EVERY
        store.write()  # the rows still wait for their batch to fill

    store.write(blocks())
    assert_same(store.read(), EVERY)


def test_rows_keep_their_column_types_when_read_through_a_broader_or_narrower_key_prefix(
    store: Store,
) -> None:
    store.write({"id": [11, 21], "x": [DAY, DAY]}, prefix=f"{store.prefix}a:")
    store.put({"a:12": b"{}"})
    assert store.read()["x"].to_pylist() == [DAY, None, DAY]
    assert store.read(prefix=f"{store.prefix}a:1").to_pydict() == {"id": [11, 12], "x": [DAY, None]}


def test_columns_that_a_row_lacks_are_null(store: Store) -> None:
    store.write(EVERY)
    store.put({"4": b"{}"})
    assert [one[3].is_valid for one in store.read().columns[1:]] == [False] * (
        EVERY.num_columns - 1
    )


def test_dicts_stored_with_the_objects_codec_are_read_as_dataset_rows(store: Store) -> None:
    encode, now = dynamo_ray.codec("objects").encode, datetime.now(UTC)
    store.put({f"{n}": encode({"v": CUBE[n], "at": now, "d": {f"k{n}": n}}) for n in range(3)})
    found = store.read(codec="objects")
    assert found["v"].equals(EVERY["tensor"])
    assert found.drop_columns("v").to_pylist()[1] == {"id": "1", "at": now, "d": {"k1": 1}}
    with pytest.raises(WrongTypeError, match="pass the codec that wrote it"):
        store.read()


@dataclass
class Line:
    price: Decimal


@dataclass
class Order:
    day: date
    lines: list[Line]


class OrderModel(pydantic.BaseModel):
    day: date
    lines: list[Line]


class OrderDict(TypedDict):
    day: date
    lines: list[Line]


@pytest.mark.parametrize("kind", [Order, OrderModel, OrderDict])
def test_rows_can_be_stored_as_instances_of_a_class(store: Store, kind: Any) -> None:
    table = pa.table({"id": [1], "day": [DAY], "lines": [[{"price": Decimal("1.50")}]]})
    order = kind(day=DAY, lines=[Line(Decimal("1.50"))])
    store.write(table, codec=kind)
    assert dynamo_ray.codec(kind).decode(store.stored()["1"]) == order
    assert_same(store.read(codec=kind), table)
    pairs = store.read(codec=kind, key=None)
    assert pairs["value"].to_pylist() == [order]
    store.write(pairs, codec=kind, key=None, prefix="")
    with pytest.raises(BatchError, match="day"):
        store.write(table.drop_columns("day"), codec=kind)
    if kind is not OrderDict:  # which keeps unknown fields
        with pytest.raises(BatchError, match="more"):
            store.write(table.append_column("more", [[1]]), codec=kind)


def test_sibling_resolver_of_read_dataset_receives_decoded_rows(store: Store) -> None:
    store.write({"id": [1], "x": [5]})
    store.client.put(f"{store.prefix}1", b'{"x": 2}', context=dynamo_ray.CONCURRENT)
    found = store.read(siblings=lambda both: {"x": sum(one.value["x"] for one in both)})
    assert found.to_pylist() == [{"id": 1, "x": 7}]


def test_date_in_the_key_column_is_stored_as_an_iso_date_string(store: Store) -> None:
    store.write({"day": [DAY], "x": [0.5]}, key=None, columns=("day", "x"), codec="json")
    assert store.stored() == {"2026-03-04": b"0.5"}


def test_categorical_binary_key_is_restored_for_a_class_that_lacks_it(store: Store) -> None:
    @dataclass
    class Count:
        n: int

    store.write({"id": pa.array([b"abcd"]).dictionary_encode(), "n": [1]}, codec=Count)
    (table,) = dynamo_ray.read_dataset(**store._options, codec=Count)
    assert table.to_pylist() == [{"id": b"abcd", "n": 1}]


class Priced(pydantic.BaseModel, extra="ignore"):
    item_id: int = pydantic.Field(alias="itemId")
    price: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("cost", "unitPrice"))


@pydantic.dataclasses.dataclass
class PricedRecord:
    item_id: int = pydantic.Field(alias="itemId")
    price: int = pydantic.Field(alias="unitPrice")


@pytest.mark.parametrize("kind", [Priced, PricedRecord])
def test_columns_are_matched_by_alias_or_by_name(store: Store, kind: Any) -> None:
    options = {"key": "itemId", "codec": kind}
    store.write({"itemId": [1], "unitPrice": ["250"]}, {"itemId": [2], "price": [3]}, **options)
    assert store.read(**options).to_pydict() == {"itemId": [1, 2], "price": [250, 3]}


def test_table_has_the_values_and_types_that_its_model_made(store: Store) -> None:
    kind = pydantic.create_model(
        "Stock", n=int | None, day=date | None, of=list[Priced], tags=set[str]
    )
    cells = {"id": [1, 2], "n": [3.0, np.nan], "day": [str(DAY), None], "tags": [["a"], []]}
    store.write(cells | {"of": [[{"itemId": "7"}], []]}, codec=kind)
    made = {"n": [3, None], "day": [DAY, None], "of": [[{"item_id": 7, "price": 0}], []]}
    assert_same(store.read(codec=kind), pa.table(cells | made))


def test_dataclass_converts_its_row_once(store: Store) -> None:
    @dataclass
    class Cents:
        n: int

        def __post_init__(self) -> None:
            self.n = int(self.n) * 100

    store.write({"id": [1], "n": ["2"]}, codec=Cents)
    assert store.read(codec=Cents).to_pylist() == [{"id": 1, "n": 200}]


@pytest.mark.parametrize("hint", [list[float], tuple[float, ...], NDArray[np.float32] | None])
@pytest.mark.parametrize("column", [[[0.5, 2]], ArrowTensorArray.from_numpy(np.array([[0.5, 2]]))])
def test_embedding_is_stored_in_the_type_of_its_field(store: Store, hint: Any, column: Any) -> None:
    model = pydantic.create_model("Model", v=hint, __config__={"arbitrary_types_allowed": True})
    for kind in model, make_dataclass("Plain", [("v", hint)]):
        store.write({"id": [1], "v": column}, codec=kind)
        assert list(store.read(codec=kind)["v"][0].as_py()) == [0.5, 2]


@pytest.mark.parametrize("cell", [[0.5], [300], [None]])
def test_array_of_integers_is_never_cut_to_fit(store: Store, cell: Any) -> None:
    with pytest.raises(BatchError, match=r"value\.v"):
        store.write({"id": [1], "v": [cell]}, codec=make_dataclass("C", [("v", NDArray[np.int8])]))


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["json", "objects"])
@pytest.mark.parametrize("forms", [["numpy"], ["pandas"], ["numpy", "pandas"]])
@pytest.mark.parametrize("item", ["red", 7, {"sizes": ["S"], "n": [1]}, ["a"]])
def test_lists_are_stored_after_map_batches(
    store: Store, codec: str, forms: Any, item: Any
) -> None:
    cells = [[item], [item] * 2, [item], [item], [], [item], None, [item], []]
    table = pa.table({"id": range(9), "x": cells})
    blocks = [BlockAccessor.for_block(table[n : n + 2]) for n in range(0, 9, 2)]
    for form in forms:
        batches = [one.to_batch_format(form) for one in blocks]
        blocks = [BlockAccessor.for_block(BlockAccessor.batch_to_block(one)) for one in batches]
    store.write(*(one.to_arrow() for one in blocks), codec=codec)
    assert list(dynamo_ray.codec(codec).decode(store.stored()["1"])["x"]) == cells[1]
    assert listed(store.read(codec=codec)["x"].to_pylist()) == cells


@pytest.mark.parametrize("codec", ["json", "objects"])
@pytest.mark.parametrize(
    "old, new, kind",
    [
        (np.float32(0.7), 0.7 / 3, "double"),
        ([np.float32(0.7)], [0.7 / 3], "list<item: double>"),
        (np.int8(1), 300, "int64"),
        (1, 0.5, "double"),
        ({"day": DAY}, {"day": None, "n": 1}, "struct<day: date32[day], n: int64>"),
    ],
)
def test_update_widens_its_column_in_all_blocks(
    store: Store, codec: str, old: Any, new: Any, kind: str
) -> None:
    store.write({"id": range(12), "x": [old] * 12}, codec=codec)
    store.put({"0": dynamo_ray.codec(codec).encode({"id": 0, "x": new, "more": 1})})
    found = store.read(codec=codec)["x"]
    assert (str(found.type), found[0].as_py()) == (kind, new)


def test_dates_that_ray_has_damaged_are_refused(store: Store) -> None:
    days = BlockAccessor.for_block(pa.table({"id": [1], "x": [[DAY, DAY]]})).to_batch_format(
        "numpy"
    )
    with pytest.raises(BatchError, match="batch_format"):
        store.write(BlockAccessor.batch_to_block(days))


def test_loaded_rows_have_structs_and_rare_fields_in_all_blocks(store: Store) -> None:
    rows: list[Any] = [{"id": n, "size": {"width": n}, "parts": []} for n in range(12)]
    rows[0] |= {"size": {"width": 0.1, "unit": "cm"}, "parts": [{"n": 1}], "share": 1 / 3}
    store.put({str(row["id"]): json.dumps(row).encode() for row in rows})
    assert_same(store.read(), pa.Table.from_pylist(rows))
    assert store.read(schema=pa.schema({"share": pa.float32()}))["share"].type == pa.float32()


def test_column_added_during_a_read_is_not_dropped_silently() -> None:
    rows = TableBuilder(("id",), (b"",), True, {}, {}, None, columns={"id": ["int64"]})
    with pytest.raises(WrongTypeError, match="call read_dataset again"):
        pickle.loads(pickle.dumps(rows)).table([b"1"], [{"id": 1, "new": True}])


def test_table_has_only_its_own_rows(store: Store) -> None:
    store.write({"id": ["1"]})
    store.write({"id": ["7"], "n": [1]}, prefix=f"{store.prefix}order:", codec="objects")
    store.write({"id": ["8"]}, prefix=(carts := f"{store.prefix}cart:"))
    store.put({"cart:9": b'{"id": "cart:9"}'})  # as an earlier release could write it
    assert store.read().to_pydict() == {"id": ["1", "cart:9"]}
    assert store.read(prefix=carts).to_pydict() == {"id": ["8"]}


def test_rows_of_another_table_are_not_unpickled(store: Store) -> None:
    store.write({"id": [1]}, codec="cloudpickle")
    store.write({"id": [7]}, prefix=f"{store.prefix}order:")
    assert store.read(codec="cloudpickle").to_pydict() == {"id": [1]}


def test_table_never_overwrites_a_row_of_another(store: Store) -> None:
    store.write({"id": [11, 2]})
    with pytest.raises(BadRequestError, match="covers rows of the table"):
        store.write({"id": [1]}, prefix=f"{store.prefix}1")
    store.write({"id": [1]}, prefix=f"{store.prefix}2")
    with pytest.raises(BatchError, match=r"1 of 2 keys.*belongs to the table"):
        store.write({"id": [21, 2]})
    assert store.stored() == {"11": b'{"id": 11}', "2": b'{"id": 2}', "21": b'{"id": 1}'}
    store.client.delete(f"{store.prefix}21")
    store.write({"id": [21]})


def test_missing_table_is_an_error_that_names_the_existing_ones(store: Store) -> None:
    first, second = f"{store.prefix}v1:", f"{store.prefix}v2:"
    for prefix in first, second:
        store.write({"id": [1]}, prefix=prefix)
    with pytest.raises(BadRequestError, match=f"no table .*v9:'.*'{first}', '{second}'"):
        store.read(prefix=f"{store.prefix}v9:")
    assert store.client.delete_prefix(first) == 1
    with pytest.raises(BadRequestError, match=f"'{second}'") as dropped:
        store.read(prefix=first)
    assert str(dropped.value).count(first) == 1


def test_empty_table_or_selection_is_no_missing_table(store: Store) -> None:
    def blocks(name: str) -> Any:
        return dynamo_ray.read_dataset(**store._options | {"prefix": store.prefix + name})

    store.write(prefix=f"{store.prefix}empty:")
    store.write({"id": [1]}, prefix=f"{store.prefix}full:")
    store.put({"put:1": b"{}"})
    assert blocks("empty:") == []
    assert len(blocks("put:")) == len(blocks("put:1")) == len(blocks("full:1")) == 1
    with pytest.raises(BadRequestError, match="no table"):
        blocks("full:v9:")


def test_table_keeps_its_codec_while_it_has_rows(store: Store) -> None:
    store.write({"id": [1, 2]}, codec="objects")
    with pytest.raises(BadRequestError, match=r'codec="objects".*delete_prefix'):
        store.write({"id": [1]})
    assert store.read(codec="objects").to_pydict() == {"id": [1, 2]}
    store.write({"id": [1]}, prefix=f"{store.prefix}inner:")
    with pytest.raises(BadRequestError, match="delete its rows and the exact key"):
        store.write({"id": [1]})
    store.client.delete_many([f"{store.prefix}1", f"{store.prefix}2"])
    store.write({"id": [3]})
    assert store.read().to_pydict() == {"id": [3]}
