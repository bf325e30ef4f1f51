"""A dump shows stored objects as JSON or typed columns, and loads back their bytes."""

import json
import pickle
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import dynamo_ray
from cli.bulk.dump import _Result, _sink_for, _with_objects
from cli.bulk.dump_rows import DumpError
from dynamo_ray.codecs.objects import encode
from tests.cli.bulk.loading import loaded

FORMS = pytest.mark.parametrize("form", ["ndjson", "csv", "parquet"])
STORED = Path(__file__).parents[2] / "stored" / "object_dumps"
DAY, NAN = date(2026, 1, 2), float("nan")
ROW = {"id": 7, "spend": 0.5, "day": DAY, "value": "=1+1", "tags": {"b", "a"}}
BERLIN = datetime(2026, 1, 2, tzinfo=ZoneInfo("Europe/Berlin"))
DEEP = json.loads("[" * 90 + "]" * 90)
CELLS = [None, True, 1, 2**60, 2**70, 0.5, NAN, "", "1", "é\n\u202e", b"\xff", 1j, DAY, BERLIN]
CELLS += [datetime.min, datetime.min.replace(tzinfo=BERLIN.tzinfo), time(1), time(1, tzinfo=UTC)]
CELLS += [timedelta(1), timedelta.max, Decimal("1.50"), Decimal("1E+3"), Decimal("1E-99"), DEEP]
CELLS += [Decimal("sNaN"), UUID(int=1), Path("a"), [], [1, NAN], [1, "a"], {}, {"a": 1}, {2: DAY}]
CELLS += [np.eye(2, dtype="f4"), pa.table({"a": [DAY]}), 10**5000, np.array(["\ud800"])]


def dumped(folder, form, *pages, exact=False):
    file, keys = folder / f"dump.{form}", map(str, range(10**6))
    with _sink_for(file, exact, _Result(str(file))) as sink:
        for values in pages:
            table = {"key": [next(keys).encode() for _ in values], "value": values}
            names = ["version"] if exact else ["sibling", "siblings", "wall_ms"]
            table |= {name: [0] * len(values) for name in [*names, "expiry_ms"]}
            sink.write(_with_objects(table, 2**20) if sink.has_contents else table)
        sink.close()
    return file


@FORMS
def test_any_object_loads_back_exactly(tmp_path, form):
    values = [*map(encode, CELLS), encode({str(at): one for at, one in enumerate(CELLS)})]
    values += [b"text", encode(ROW)[:-1], pickle.dumps(ROW), encode({"": 1, "Key": 2, "exact": 3})]
    assert [*loaded(dumped(tmp_path, form, values), None).values.values()] == values


@pytest.mark.parametrize("is_one_page", [True, False])
def test_any_two_cells_share_a_column(tmp_path, is_one_page):
    values = []
    for step in 0, 1, 2, 3, 7:
        others = CELLS[step:] + CELLS[:step]
        values += [encode({f"{step}.{n}": x for n, x in enumerate(row)}) for row in (CELLS, others)]
    file = dumped(tmp_path, "parquet", *([values] if is_one_page else [values[::2], values[1::2]]))
    assert sorted(loaded(file, None).values.values()) == sorted(values)


def test_parquet_has_a_typed_column_for_each_field(tmp_path):
    first = ROW | {"at": BERLIN, "mixed": DAY, "big": 2**60 + 1, "inner": {"a": 1}}
    later = {"id": 8, "spend": 2, "mixed": "never", "big": 0.5, "inner": {"b": DAY}}
    table = pq.read_table(dumped(tmp_path, "parquet", [b"text", encode(first)], [encode(later)]))
    assert table.select(range(7, table.num_columns)).to_pydict() == {
        "id": [None, 7, 8],
        "spend": [None, 0.5, 2.0],
        "day": [None, DAY, None],
        "contents.value": [None, "=1+1", None],
        "tags": [None, ["a", "b"], None],
        "at": [None, BERLIN, None],
        "mixed": [None, '"2026-01-02"', '"never"'],
        "big": [None, str(2**60 + 1), "0.5"],
        "inner": [None, {"a": 1, "b": None}, {"a": None, "b": DAY}],
    }


def test_fields_that_are_data_share_one_column(tmp_path):
    value = encode(counts := {f"word{n}": n for n in range(1001)})
    file = dumped(tmp_path, "parquet", [value])
    assert json.loads(pq.read_table(file)["contents"][0].as_py()) == counts
    assert loaded(file, None).values == {"0": value}


@FORMS
def test_edit_of_what_a_dump_only_shows_stops_the_load(tmp_path, form):
    file = dumped(tmp_path, form, values := [encode(ROW), encode({"spend": NAN})])
    if form == "parquet":
        pytest.importorskip("pandas")
        (frame := pq.read_table(file).to_pandas()).to_parquet(file)
        assert [*loaded(file, None).values.values()] == values
        frame.assign(spend=0.75).to_parquet(file)
    else:
        file.write_bytes(file.read_bytes().replace(b"0.5", b"0.75"))
    with pytest.raises(DumpError, match="edit would be lost"):
        loaded(file, None)


def test_floats_that_pandas_has_rounded_are_no_edit(tmp_path):
    pandas = pytest.importorskip("pandas")
    row = {"x": [1 / 3, 1e-7 / 3, 1e-30, 1e20 / 3, 1e6 / 3], "at": 1_800_000_000.5, "n": 10**15}
    file = dumped(tmp_path, "ndjson", [value := encode(row)])
    pandas.read_json(file, lines=True).iloc[1:].to_json(file, orient="records", lines=True)
    assert [*loaded(file, None).values.values()] == [value]
    text = file.read_text()
    for old, new in ("00.5", "00.6"), (str(10**15), str(10**15 + 1)):
        file.write_text(text.replace(old, new))
        with pytest.raises(DumpError, match="edit would be lost"):
            loaded(file, None)


def test_number_as_the_value_of_a_dump_keeps_its_digits(tmp_path):
    row = '{"key": "%s", "value": 1.50, "sibling": 0, "siblings": 1, "contents": null}\n'
    (file := tmp_path / "dump.ndjson").write_text(row % "a" + row % "b")
    assert loaded(file, None).values == {"a": b"1.50", "b": b"1.50"}


def test_only_added_columns_of_a_parquet_dump_get_notes(tmp_path):
    file = dumped(tmp_path, "parquet", [b"text", encode({"db": 1, "expires": None})])
    assert not loaded(file, None).notes
    pq.write_table(pq.read_table(file).append_column("ttl", [[1, 2]]), file)
    assert "'ttl'" in (notes := loaded(file, None).notes) and "'db'" not in notes


@pytest.mark.extended
def test_dump_shows_objects_of_both_kinds_of_keys(dr, carts, tmp_path):
    with dynamo_ray.connect("carts", codec="objects", timeout_s=30) as client:
        client.put("shown", ROW)
        client.exact.put("shown", ROW)
    shown = ROW | {"day": "2026-01-02", "tags": ["a", "b"]}
    assert [x["contents"] for x in dr("dump", "-", "--prefix", "shown").lines[1:]] == [shown] * 2
    for form in "ndjson", "csv", "parquet":
        file = tmp_path / f"dump.{form}"
        assert dr("dump", str(file), "--prefix", "shown", "--exact").code == 0
        assert dr("load", str(file), "--exact").code == 0 and file.stat().st_mode & 0o777 == 0o600
    assert pq.read_table(file)["day"].to_pylist() == [DAY]


@pytest.mark.extended
@FORMS
def test_stored_dump_of_a_table_loads(dr, carts, form):
    assert dr("load", str(STORED / f"dump.{form}"), "--prefix", form).code == 0
    row = b'{"id": 8, "day": "2026-01-02"}'
    assert dr("load", "-", "--key", "id", "--prefix", f"{form}t:", stdin=row).code == 0
    with dynamo_ray.connect("carts", codec="objects", timeout_s=30) as client:
        assert [x.value for _, x in client.scan(form)] == [{"id": n, "day": DAY} for n in (7, 8)]
