"""A row is stored whole, or is listed as skipped."""

import csv
import gzip
import json
import sys
from pathlib import Path

import pytest

import dynamo_ray
from cli.bulk.dump import _rows_of
from cli.bulk.inputs import InputFormat
from cli.bulk.items import Columns, SizeLimits
from cli.bulk.part_files import open_source
from cli.exits import UsageError
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.bulk_write import Tally
from dynamo_ray.client.results import as_degraded
from dynamo_ray.cluster.dataset_writing import sum_counts
from dynamo_ray.core.versions.clock import Dot
from dynamo_ray.core.versions.mint import CONCURRENT, VersionBody, mint
from dynamo_ray.core.versions.version import Kind, decode
from tests.admin.test_restore_blocks import written as state_of
from tests.cli.bulk.loading import loaded, written

LATE = b"key,v\n" + b"a,1\n" * 40_000 + b"b,K\xe4se\n"


@pytest.mark.parametrize("delimiter", "\t,;|")
@pytest.mark.parametrize("end", ["\n", "\r\n"])
@pytest.mark.parametrize("last", [['12"', "z"], ["x", '12"']])
def test_rows_between_two_quotes_are_listed(tmp_path, delimiter, end, last):
    rows = [["key", "a", "b"], ["1", "x", "y"], ["2", '"best, said nobody', "y"], ["3", "x", "y"]]
    rows += [[], ["4", *last], ["5", "x", "y"]]
    text = "".join(delimiter.join(row) + end for row in rows)
    found = loaded(written(tmp_path, {"rows.csv": text.encode()}) / "rows.csv")
    assert found.values.keys() == {"1", "5"} and [*found.refused] == ["lines 3 to 6"]


@pytest.mark.parametrize(
    "text",
    [
        b'a\tkey\tb\nx\t1\t"best\n\t2\ty\n\t3\t12"\nx\t4\ty\n',
        b'key,text\n1,"best\n2, foo\n3,12"\n4,x',
    ],
)
def test_empty_cell_or_space_hides_no_rows_between_quotes(tmp_path, text):
    found = loaded(written(tmp_path, {"rows.csv": text}) / "rows.csv")
    assert found.values.keys() == {"4"} and [*found.refused] == ["lines 2 to 4"]


@pytest.mark.parametrize(
    ("text", "key"),
    [
        (b'key,a,b\n1,"Flat 1,Main St\nBlock 2,East",Rome\n', "1"),
        (b'key\n"a\nb\nc"\n', "a\nb\nc"),
    ],
)
def test_valid_csv_of_other_widths_is_stored(tmp_path, text, key):
    assert loaded(written(tmp_path, {"rows.csv": text}) / "rows.csv").rows.keys() == {key}


@pytest.mark.parametrize(
    ("delimiter", "cell", "quoting"),
    [
        (",", "1 Main St\nSpringfield, IL", csv.QUOTE_MINIMAL),
        (",", "John Smith\n12 Main St, Apt 4\nSpringfield, IL", csv.QUOTE_MINIMAL),
        (",", "x,y\n1,2", csv.QUOTE_MINIMAL),
        (",", "Total:\n1,200 EUR", csv.QUOTE_MINIMAL),
        (",", "x = 1\nf(a,b)", csv.QUOTE_NONNUMERIC),
        (",", "x = 1\nf(a,b)\ng(a,b)\nend", csv.QUOTE_MINIMAL),
        (";", "int a\nint b;", csv.QUOTE_MINIMAL),
        ("\t", "two\nlines", csv.QUOTE_MINIMAL),
        ("\t", "def f():\n\treturn 1", csv.QUOTE_MINIMAL),
        ("\t", "x\n2\ty", csv.QUOTE_ALL),
    ],
)
def test_cell_of_several_lines_is_stored(tmp_path, delimiter, cell, quoting):
    with (file := tmp_path / "rows.csv").open("w", newline="") as out:
        csv.writer(out, delimiter=delimiter, quoting=quoting).writerows([["key", "v"], [1, cell]])
    assert loaded(file).rows == {"1": {"key": "1", "v": cell}}


@pytest.mark.parametrize(
    "files",
    [
        {"rows.csv": LATE},
        {"rows.csv.gz": gzip.compress(LATE)},
        {"rows.ndjson": b'{"key": "a"}\n{"key": "\xe4"}'},
        {"parts/1.csv": b"key,v\na,1\n", "parts/2.csv": LATE},
    ],
    ids=min,
)
def test_wrong_encoding_is_refused_before_the_first_row(tmp_path, files):
    path = written(tmp_path, files) / min(files).partition("/")[0]
    with pytest.raises(UsageError, match=r"line (40002|2) of .*--encoding"):
        open_source(path, None, Columns("key"), SizeLimits())
    open_source(path, InputFormat(encoding="cp1252"), Columns("key"), SizeLimits())


def test_utf8_is_not_read_as_another_encoding(tmp_path):
    file = written(tmp_path, {"rows.csv": "key,v\na,Käse\n".encode()}) / "rows.csv"
    with pytest.raises(UsageError, match="omit --encoding"):
        open_source(file, InputFormat(encoding="cp1252"), Columns(), SizeLimits())


def test_file_on_standard_input_is_read_twice(tmp_path, monkeypatch):
    def source(encoding):
        file = (written(tmp_path, {"rows": b"skip\n" + LATE}) / "rows").open()
        file.seek(5)
        monkeypatch.setattr(sys, "stdin", file)
        return open_source(Path("-"), InputFormat("csv", encoding), Columns(), SizeLimits())

    with pytest.raises(UsageError, match="line 40002 of the standard input"):
        source(None)
    sys.stdin.close()
    assert len([*source("cp1252")]) == 40_001


@pytest.mark.extended
@pytest.mark.parametrize("expiry_ms", [0, 2**42])
def test_degraded_writes_are_counted(dr, carts, monkeypatch, expiry_ms):
    write, write_many = AsyncClient._write, AsyncClient._write_many

    async def one(*arguments):
        return as_degraded(await write(*arguments))

    async def many(*arguments):
        return {key: as_degraded(done) for key, done in (await write_many(*arguments)).items()}

    monkeypatch.setattr(AsyncClient, "_write", one)
    monkeypatch.setattr(AsyncClient, "_write_many", many)
    row = {"key": "weak", "value": "v", "sibling": 0, "siblings": 1, "expiry_ms": expiry_ms}
    rows = "\n".join(map(json.dumps, [row, row | {"exact": True}, row | {"key": "weak2"}]))
    done = dr("load", "-", "--json", stdin=rows.encode())
    assert done.json["degraded"] == 2 and "fewer owners than W took 2 of" in done.err


def test_write_dataset_reports_degraded_writes():
    with pytest.warns(RuntimeWarning, match="3 writes were degraded"):
        assert sum_counts([Tally(2, degraded=1), Tally(2, degraded=2)]).degraded == 3


@pytest.mark.extended
@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("times_ms", [(7, 9, 8), ("1.8E+12",) * 3])
def test_latest_sibling_wins_after_a_load(dr, carts, step, times_ms):
    rows = [
        {"key": f"won:{key}", "value": str(at), "sibling": at, "siblings": 3, "wall_ms": wall_ms}
        for at, wall_ms in enumerate(times_ms)
        for key in range(10)
    ]
    dump = "\n".join(map(json.dumps, rows[::step])).encode()
    assert dr("load", "-", stdin=dump).code == 0
    assert dr("load", "-", "--exact", stdin=dump).code == 1
    winner = b"1" if 9 in times_ms else b"2"
    with dynamo_ray.connect("carts", resolver=dynamo_ray.last_write_wins, timeout_s=30) as client:
        assert [(len(x.values), x.value) for _, x in client.scan("won:")] == [(3, winner)] * 10
        assert {one.value for _, one in client.exact.scan("won:")} == {winner}


def test_dump_orders_siblings_by_the_latest_write_of_each_value():
    state, writer = None, decode(state_of("a", 1, b"", 0)).versions[0].dot.writer
    for counter, (value, wall_ms) in enumerate([(b"a", 9), (b"b", 5), (b"a", 1)], 1):
        body = VersionBody(Kind.VALUE, wall_ms, 0, bytes([counter]) * 16, value)
        state = mint(state, Dot(writer, counter), CONCURRENT, body).state
    assert [row[1:5] for row in _rows_of(b"k", state, 10, 100)] == [
        (b"b", 0, 2, 5),
        (b"a", 1, 2, 9),
    ]


@pytest.mark.extended
def test_rows_between_quotes_are_listed_if_the_delimiter_has_a_space(dr, carts):
    text = b'key, text\n1, "best\n2, foo\n3, 12"\n'
    done = dr("load", "-", "--format", "csv", "--delimiter", ", ", stdin=text)
    assert done.code == 1 and "lines 2 to 4" in done.err
