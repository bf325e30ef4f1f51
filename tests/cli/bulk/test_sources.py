"""Tests of the input formats of `load`, including malformed rows."""

import base64
import csv
import gzip
import io
import json
import os
import re
import sys
from collections.abc import Sequence
from dataclasses import replace
from datetime import date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Any
from unicodedata import normalize

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cli.bulk.csv_rows import SECOND_HEADER, Dialect, RowReader
from cli.bulk.inputs import STORED_WHOLE, InputFormat, Source
from cli.bulk.items import DUMP_SCHEMA, NAMELESS, Columns, SizeLimits
from cli.bulk.parquet_rows import ParquetSink
from cli.bulk.part_files import open_source
from cli.bulk.text_files import InputFile, TextReader
from cli.exits import CommandError, Exit
from dynamo_ray.add_ons.rows.encoding import DECOMPOSED, NESTED, PADDED
from dynamo_ray.client.bulk_write import Item, Refusal
from tests.support.leftovers import litter

SMALL = SizeLimits(key_bytes=20, value_bytes=50)


def read(
    path: Path,
    key: str | None = None,
    value: str | None = None,
    bounds: SizeLimits = SMALL,
    **form: str,
) -> tuple[dict[bytes, bytes], dict[str, str]]:
    source = open_source(path, InputFormat(**form), Columns(key, value), bounds)
    items, refusals = split(source)
    assert not source.total or source.done == source.total
    return {item.key: item.value for item in items}, {r.where: r.why for r in refusals}


def split(source: Source) -> tuple[list[Item], list[Refusal]]:
    every = list(source)
    items = [one for one in every if isinstance(one, Item)]
    return items, [one for one in every if isinstance(one, Refusal)]


# ---- empty input


@pytest.mark.parametrize("data", [b"", b"\n \r\n", b"\xef\xbb\xbf"], ids=["", "blank", "mark"])
@pytest.mark.parametrize("ending", ["csv", "tsv", "json", "jsonl", "ndjson", "csv.gz"])
def test_empty_text_file_is_refused(tmp_path: Path, ending: str, data: bytes) -> None:
    """An empty file is refused, because it usually comes from a failed export."""
    file = tmp_path / f"rows.{ending}"
    file.write_bytes(gzip.compress(data) if ending.endswith("gz") else data)
    with pytest.raises(
        CommandError, match=r"rows\.\S+ is empty: there is nothing to load"
    ) as caught:
        read(file)
    assert caught.value.ending.code == Exit.USAGE


@pytest.mark.parametrize("name", ["rows.parquet", "rows.arrow", "rows", "-", "folder"])
def test_empty_input_is_reported_as_empty_even_if_its_format_is_unknown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO()))
    monkeypatch.chdir(tmp_path)
    Path("folder", "within").mkdir(parents=True)
    if name not in ("-", "folder"):
        Path(name).touch()
    with pytest.raises(CommandError, match="is empty: there is nothing to load") as caught:
        read(Path(name))
    assert caught.value.ending.code == Exit.USAGE


def test_table_without_rows_is_accepted(tmp_path: Path) -> None:
    for name, text in {"a.csv": "key,v\n", "a.json": "[]", "a.ndjson": "[\n]\n"}.items():
        (tmp_path / name).write_text(text)
        assert read(tmp_path / name) == ({}, {})
    assert read(parquet(tmp_path, {"key": []})) == ({}, {})


# ---- endless input


class Endless(io.RawIOBase):
    """A stream that yields `begin` and then `repeated` forever. Fails the test after 100 MiB."""

    def __init__(self, begin: bytes, repeated: bytes) -> None:
        self._next, self._repeated = begin, repeated * 1000
        self._left = 100 * 1024 * 1024

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self._left -= len(self._next)
        assert self._left > 0, "the reader did not stop"
        part = self._next[: len(buffer)]
        buffer[: len(part)] = part
        self._next = self._next[len(part) :] or self._repeated
        return len(part)


@pytest.mark.parametrize(
    ("form", "begin", "repeated", "where"),
    [
        ("ndjson", b'{"key": "a"}\n{"key": "', b"x", "lines from 2 on"),
        ("json", b'[{"key": "a"}, {"key": "', b"x", "line 1"),
        ("json", b'[{"key": "a"}, ', b" ", "lines from 1 on"),
        ("csv", b"key,v\na,1\nb,", b"x", "lines from 3 on"),
        ("csv", b'key,v\na,1\nb,"', b"x\n", "lines from 3 on"),
    ],
)
def test_reading_stops_with_a_size_error_if_a_row_never_ends(
    monkeypatch: pytest.MonkeyPatch, form: str, begin: bytes, repeated: bytes, where: str
) -> None:
    endless = io.TextIOWrapper(io.BufferedReader(Endless(begin, repeated)))
    monkeypatch.setattr("sys.stdin", endless)
    items, refused = read(Path("-"), name=form)
    assert set(items) == {b"a"} and set(refused) == {where}
    assert "values are limited to 50 bytes" in refused[where]


@pytest.mark.parametrize(("form", "begin"), [("parquet", b""), ("csv", b'key,"')])
def test_endless_input_without_any_row_is_refused(
    monkeypatch: pytest.MonkeyPatch, form: str, begin: bytes
) -> None:
    endless = io.TextIOWrapper(io.BufferedReader(Endless(begin, b"x\n")))
    monkeypatch.setattr("sys.stdin", endless)
    with pytest.raises(CommandError, match="cannot be read"):
        read(Path("-"), name=form)


def test_pause_in_a_non_blocking_pipe_is_not_taken_for_its_end(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    os.write(writing, b"key,v\na,1\nb,2")

    class Pausing(io.FileIO):
        def readinto(self, buffer: Any) -> Any:
            if (count := super().readinto(buffer)) is None:
                os.write(writing, b"34\nc,5\n")
                os.close(writing)
            return count

    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BufferedReader(Pausing(reading))))
    assert read(Path("-"), value="v", name="csv") == ({b"a": b"1", b"b": b"234", b"c": b"5"}, {})


# ---- key prefix


def test_prefix_is_prepended_to_each_key(tmp_path: Path) -> None:
    bounds = SizeLimits(key_bytes=5, value_bytes=50, prefix=b"p:")
    file = tmp_path / "rows.csv"
    file.write_text("key,v\na,1\n,2\nlong,3\n")
    refused = {
        "line 3": "the key is empty",
        "line 4": "the key has 6 bytes; the limit is 5 (limits.key_bytes)",
    }
    assert read(file, None, "v", bounds) == ({b"p:a": b"1"}, refused)
    assert set(read(tmp_path, bounds=replace(bounds, key_bytes=20))[0]) == {b"p:rows.csv"}


# ---- folders


def test_folder_files_are_stored_under_their_relative_paths(tmp_path: Path) -> None:
    (tmp_path / "deep" / "er").mkdir(parents=True)
    (tmp_path / "deep" / "er" / "b").write_bytes(b"\x00\xff")
    (tmp_path / "a").write_bytes(b"")
    assert read(tmp_path) == ({b"a": b"", b"deep/er/b": b"\x00\xff"}, {})


def test_loading_a_folder_warns_that_a_parquet_file_is_stored_as_one_value_instead_of_rows(
    tmp_path: Path,
) -> None:
    (tmp_path / "_SUCCESS").touch()
    (tmp_path / "part-0.parquet").write_bytes(b"PAR1")
    source = open_source(tmp_path, None, Columns(), SMALL)
    assert len(split(source)[0]) == 2 and source.notes == {STORED_WHOLE: 1}


def test_unloadable_files_are_listed_and_others_are_loaded(tmp_path: Path) -> None:
    (tmp_path / "large").write_bytes(b"x" * 51)
    (tmp_path / "fits").write_bytes(b"x" * 50)
    (tmp_path / ("k" * 21)).write_bytes(b"x")
    (tmp_path / "dangling").symlink_to(tmp_path / "nowhere")
    (tmp_path / "round").symlink_to(tmp_path)
    os.mkfifo(tmp_path / "pipe")
    items, refused = read(tmp_path)
    assert list(items) == [b"fits"]
    assert refused.keys() == {"large", "k" * 21, "dangling", "round", "pipe"}
    assert refused["pipe"] == "not a regular file" and "51 bytes" in refused["large"]


def test_unreadable_file_is_reported_and_the_rest_of_its_folder_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The permission error is faked, because the tests may run as root."""
    (tmp_path / "closed").write_bytes(b"x")
    (tmp_path / "open").write_bytes(b"y")

    def guarded(path: str, mode: str) -> object:
        if path.endswith("closed"):
            raise PermissionError(13, "Permission denied")
        return Path(path).open(mode)

    monkeypatch.setattr("cli.bulk.inputs.open", guarded, raising=False)
    assert read(tmp_path) == ({b"open": b"y"}, {"closed": "Permission denied"})


def test_file_over_the_value_limit_is_refused_without_being_read(tmp_path: Path) -> None:
    with (tmp_path / "sparse").open("wb") as file:
        file.truncate(1 << 40)
    _, refused = read(tmp_path)
    assert refused.keys() == {"sparse"}


def test_files_that_systems_leave_are_counted_and_become_no_keys(tmp_path: Path) -> None:
    for name in ("a", "a~", ".env", "._a", ".DS_Store"):
        (tmp_path / name).write_text("v")
    source = open_source(tmp_path, None, Columns(), SMALL)
    assert {item.key for item in source} == {b"a", b"a~", b".env"}
    assert [*source.notes.values()] == [2]


def test_editors_backup_of_a_part_does_not_replace_its_rows(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("k,v\n1,new\n")
    litter(tmp_path)
    (tmp_path / "a.csv~").write_text("k,v\n1,old\n")
    assert read(tmp_path, "k", "v", name="csv") == ({b"1": b"new"}, {})


@pytest.mark.skipif(sys.platform == "darwin", reason="APFS refuses such a name")
def test_non_utf8_file_name_becomes_key(tmp_path: Path) -> None:
    name = os.path.join(os.fsencode(tmp_path), b"caf\xe9")
    with open(name, "wb") as file:
        file.write(b"v")
    assert read(tmp_path)[0] == {b"caf\xe9": b"v"}


# ---- NDJSON


def ndjson(path: Path, *lines: str | bytes) -> Path:
    file = path / "rows.ndjson"
    file.write_bytes(b"".join((x if isinstance(x, bytes) else x.encode()) + b"\n" for x in lines))
    return file


def test_whole_row_is_stored_if_no_value_column_is_given(tmp_path: Path) -> None:
    file = ndjson(tmp_path, '{"key": "a", "n": 1}', "", '  {"key": "b"} ')
    assert read(file) == ({b"a": b'{"key": "a", "n": 1}', b"b": b'{"key": "b"}'}, {})


def test_key_and_value_columns_can_be_chosen(tmp_path: Path) -> None:
    file = ndjson(tmp_path, '{"id": 7, "v": "text"}', '{"id": "x", "v": {"n": [1]}}')
    assert read(file, "id", "v")[0] == {b"7": b"text", b"x": b'{"n": [1]}'}


@pytest.fixture
def as_pipe(monkeypatch: pytest.MonkeyPatch) -> None:
    """Read files only once, like a pipe."""
    monkeypatch.setattr("cli.bulk.part_files.check_whole_text", lambda *_: None)


@pytest.mark.usefixtures("as_pipe")
def test_bad_rows_are_listed_with_their_line(tmp_path: Path) -> None:
    file = ndjson(
        tmp_path,
        "not json",
        "[1]",
        '{"value": 1}',
        '{"key": ""}',
        b'{"key": "\xff"}',
        '{"key": null}',
        '{"key": "good"}',
        json.dumps({"key": "long", "text": "x" * 100}),
    )
    items, refused = read(file)
    assert list(items) == [b"good"]
    assert set(refused) == {f"line {n}" for n in (1, 2, 3, 4, 5, 6, 8)}


@pytest.mark.parametrize("ending", ["ndjson", "json"])
def test_nan_and_duplicate_fields_are_refused(tmp_path: Path, ending: str) -> None:
    rows = [
        '{"key": "a", "v": [NaN, -Infinity, "NaN", 1.50e2]}',
        '{"key": "b", "v": 1, "v": 2}',
        '{"key": "c", "v": {"n": 1, "n": 2}}',
        '{"key": "d", "v": "\\u00e4 \\"NaN", "n": 1E400}',
    ]
    file = tmp_path / f"rows.{ending}"
    file.write_text("\n".join(rows) if ending == "ndjson" else "[" + ",\n".join(rows) + "]")
    source = open_source(file, None, Columns(), SizeLimits())
    items, refused = split(source)
    assert items == [Item(b"d", rows[3].encode())]
    assert [(one.where, "several fields" in one.why, "NaN" in one.why) for one in refused] == [
        ("line 1", False, True),
        ("line 2", True, False),
        ("line 3", True, False),
    ]


def test_duplicate_json_field_is_refused_only_in_the_fields_chosen_as_key_or_value(
    tmp_path: Path,
) -> None:
    file = ndjson(
        tmp_path,
        '{"key": "a", "v": 1, "x": 1, "x": 2}',
        '{"key": "b", "v": 1, "v": 2}',
        '{"key": "c", "key": "d", "v": 2}',
        '{"key": "e", "v": [{"n": 1, "n": 2}]}',
    )
    items, refused = read(file, None, "v")
    assert items == {b"a": b"1"} and set(refused) == {"line 2", "line 3", "line 4"}


def test_json_field_name_falls_back_to_a_case_insensitive_match(tmp_path: Path) -> None:
    file = ndjson(tmp_path, '{"Key": "a", "V": 1}', '{"key": "b", "v": 2}', '{"KEY": "c", "v": 3}')
    assert read(file, None, "v") == ({b"a": b"1", b"b": b"2", b"c": b"3"}, {})
    file = ndjson(tmp_path, '{"Key": "a", "key": "b"}', '{"Key": "c", "KEY": "d"}')
    items, refused = read(file)
    assert set(items) == {b"b"} and set(refused) == {"line 2"}


def test_overlong_lines_are_refused_and_others_are_loaded(tmp_path: Path) -> None:
    file = ndjson(tmp_path, '{"key": "a"}', "x" * 300_000, '{"key": "b"}', "y" * 300_000)
    items, refused = read(file)
    assert list(items) == [b"a", b"b"] and len(refused) == 2


def test_base64_column_is_used_if_the_plain_cell_beside_it_is_empty(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text("key,key_base64,value,value_base64\n,/w==,,/g==\na,,x,\nb,,,\n")
    assert read(file, "key", "value") == ({b"\xff": b"\xfe", b"a": b"x", b"b": b""}, {})


def test_base64_fields_are_decoded(tmp_path: Path) -> None:
    coded = base64.b64encode(b"\xff").decode()
    file = ndjson(tmp_path, json.dumps({"key_base64": coded, "value_base64": coded}))
    assert read(file, "key", "value")[0] == {b"\xff": b"\xff"}
    file = ndjson(tmp_path, '{"key": "a", "value_base64": "???"}')
    why = "the field value_base64 is not valid base64; correct it"
    assert read(file, "key", "value")[1] == {"line 1": why}


# ---- CSV


def test_csv_with_quotes_and_line_breaks_is_read(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_bytes(b'\xef\xbb\xbfid,v\r\n1,"a ""b""\r\nc"\r\n2,\r\n')
    assert read(file, "id", "v")[0] == {b"1": b'a "b"\r\nc', b"2": b""}
    assert json.loads(read(file, "id")[0][b"2"]) == {"id": "2", "v": ""}


def test_tsv_is_split_at_tabs(tmp_path: Path) -> None:
    file = tmp_path / "rows.tsv"
    file.write_text("key\tv\na,b\tc\n")
    assert read(file, None, "v")[0] == {b"a,b": b"c"}


def test_csv_rows_with_wrong_column_count_are_refused(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text("key,v\na\nb,1,2\nc,3\n" + "d," + "x" * 60 + "\ne,5\n")
    items, refused = read(file, None, "v")
    assert items == {b"c": b"3", b"e": b"5"}
    assert set(refused) == {"line 2", "line 3", "line 5"}


def test_csv_cell_with_an_unclosed_quote_is_refused_once_it_gets_too_long(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text('key,v\na,1\nb,"' + "x\n" * 10_000)
    items, refused = read(file, None, "v")
    assert items == {b"a": b"1"}
    assert all(
        "a cell is too long; values are limited to 50 bytes" in why for why in refused.values()
    )


@pytest.mark.extended
@given(
    st.dictionaries(
        st.text(st.characters(codec="utf-8"), min_size=1, max_size=8).filter(
            lambda key: key[0] != "\ufeff"  # a byte order mark that begins a row is dropped
        ),
        st.text(st.characters(codec="utf-8"), max_size=20),
        max_size=8,
    )
)
def test_csv_written_by_python_is_read_back(
    tmp_path_factory: pytest.TempPathFactory, rows: dict[str, str]
) -> None:
    file = tmp_path_factory.mktemp("csv") / "rows.csv"
    with file.open("w", newline="", encoding="utf-8") as opened:
        writer = csv.writer(opened)
        writer.writerow(["key", "v"])
        writer.writerows(rows.items())
    found, refused = read(file, None, "v", SizeLimits())
    assert not refused
    assert found == {key.encode(): value.encode() for key, value in rows.items()}


# ---- CSV variants written by hand, by Excel, by pandas and by old programs

ROWS = [
    {"key": "p1", "name": "Käse", "price": "3.50", "note": ""},
    {"key": "007", "name": "Crème, brûlée", "price": "12,5", "note": 'so "good"\nreally'},
    {"key": "p3", "name": "Brot", "price": "7", "note": "fresh"},
]
WANTED = {row["key"].encode(): json.dumps(row, ensure_ascii=False).encode() for row in ROWS}
COLUMNS = list(ROWS[0])


def table(
    heads: list[str] = COLUMNS, end: str = "\n", more: Sequence[str] = (), **dialect: object
) -> str:
    text = io.StringIO()
    writer = csv.writer(text, lineterminator=end, **dialect)  # type: ignore[arg-type]
    writer.writerows([heads, *([*row.values(), *more] for row in ROWS)])
    return text.getvalue()


CSV = table()
SPACED = CSV.replace(",", ", ").replace("Crème, ", "Crème,").replace("12, ", "12,")


@pytest.mark.parametrize(
    "name, data",
    {
        "Excel, CSV UTF-8": table(end="\r\n").encode("utf-8-sig"),
        "Excel, Unicode text": table(end="\r\n", delimiter="\t").encode("utf-16"),
        "UTF-16 the other way": b"\xfe\xff" + CSV.encode("utf-16-be"),
        "UTF-16 without a mark": CSV.encode("utf-16-le"),
        "UTF-32": CSV.encode("utf-32"),
        "Excel where commas are for decimals": table(delimiter=";").encode(),
        "vertical bars": table(delimiter="|").encode(),
        "what Excel is told": b"sep=;\r\n" + table(delimiter=";").encode(),
        "old Mac line ends": table(end="\r").encode(),
        "everything in quotes": table(quoting=csv.QUOTE_ALL).encode(),
        "padded names": table([f" {head} " for head in COLUMNS]).encode(),
        "blank lines": b"\n" + CSV.encode() + b"\n   \n,,,\n",
        "a separator at the end of each row": table(more=[""]).encode(),
        "packed": gzip.compress(CSV.encode()),
    }.items(),
)
def test_table_is_read_from_every_csv_dialect_and_encoding(
    tmp_path: Path, name: str, data: bytes
) -> None:
    file = tmp_path / "rows.csv"
    file.write_bytes(data)
    assert read(file, bounds=SizeLimits()) == (WANTED, {})


@pytest.mark.parametrize(
    "text, stored",
    [
        ("key, name\na, bob\n", {"key": "a", " name": " bob"}),
        ("KEY, name \na, bob\n", {"KEY": "a", " name ": " bob"}),
        ("key,name,\na,bob,\n", {"key": "a", "name": "bob"}),
        ('key,"na\rme"\na,bob\n', {"key": "a", "na\rme": "bob"}),
        ("PAR1,key\n1,a\n", {"PAR1": "1", "key": "a"}),
    ],
)
def test_whole_csv_row_is_stored_unchanged(
    tmp_path: Path, text: str, stored: dict[str, str]
) -> None:
    file = tmp_path / "rows.csv"
    file.write_text(text, newline="")
    assert read(file, bounds=SizeLimits()) == ({b"a": json.dumps(stored).encode()}, {})


def test_unnamed_columns_are_stored_under_the_names_of_pandas(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text(",key,v,, \n0,a,1,,\n1,b,2,so,x\n,c,3,,\n")
    source = open_source(file, None, Columns(), SizeLimits())
    assert split(source) == (
        [
            Item(b"a", b'{"Unnamed: 0": "0", "key": "a", "v": "1"}'),
            Item(
                b"b",
                b'{"Unnamed: 0": "1", "key": "b", "v": "2", "Unnamed: 3": "so", "Unnamed: 4": "x"}',
            ),
            Item(b"c", b'{"key": "c", "v": "3"}'),
        ],
        [],
    )
    assert source.notes == {NAMELESS: 2}
    with pytest.raises(CommandError, match=r"the columns are key, v$"):
        read(file, "id")
    file.write_text(",Unnamed: 0,key\n0,1,a\n")  # pandas has read and saved it twice
    assert read(file, bounds=SizeLimits())[0] == {
        b"a": b'{"Unnamed: 0.1": "0", "Unnamed: 0": "1", "key": "a"}'
    }
    table = parquet(tmp_path, {"key": ["a"], "__index_level_0__": [7], "": [8]})
    source = open_source(table, None, Columns(), SizeLimits())
    assert list(source) == [Item(b"a", b'{"key": "a", "__index_level_0__": 7, "Unnamed: 2": 8}')]
    assert set(read(table, "__index_level_0__", "key")[0]) == {b"7"}


def test_csv_spaces_after_commas_are_stripped_on_request_or_if_needed_to_find_a_column(
    tmp_path: Path,
) -> None:
    file = tmp_path / "rows.csv"
    file.write_text(SPACED)
    assert read(file, bounds=SizeLimits(), delimiter=", ") == (WANTED, {})
    assert read(file, None, "name", SizeLimits())[0][b"007"] == "Crème, brûlée".encode()
    assert read(file, None, " price", SizeLimits())[0][b"p1"] == b" 3.50"
    file.write_text("name, key\nbob, a\n")
    assert read(file, bounds=SizeLimits())[0] == {b"a": b'{"name": "bob", "key": "a"}'}


@pytest.mark.parametrize(
    "text, key, value",
    [
        ("key ,note\na,ends in space \n", b"a", b"ends in space "),
        ("key   ,note  \nx     ,1     \n", b"x     ", b"1     "),  # fixed-width columns
        ("key,note\nx ,1 \n", b"x ", b"1 "),
    ],
)
def test_trailing_spaces_are_kept_with_a_warning_if_they_are_in_a_key(
    tmp_path: Path, text: str, key: bytes, value: bytes
) -> None:
    file = tmp_path / "rows.csv"
    file.write_text(text)
    source = open_source(file, None, Columns(None, "note"), SizeLimits())
    assert list(source) == [Item(key, value)]
    assert source.notes == ({PADDED: 1} if key.endswith(b" ") else {})


@pytest.mark.parametrize(
    ("key", "note"),
    [
        ("4.00638E+12", "a spreadsheet cut off digits"),
        ("7.0", "as pandas writes whole numbers"),
        ('="0042"', "only a spreadsheet takes for text"),
        ("a\xa0", "begin or end with a space"),
        ("\u200ba", "begin or end with a space"),
        ("a\0", "begin or end with a space"),
        ("0042", ""),
        ("7.05", ""),
        ("4.0E", ""),
        ("=a", ""),
    ],
)
def test_load_warns_about_keys_that_a_spreadsheet_or_pandas_has_altered(
    tmp_path: Path, key: str, note: str
) -> None:
    file = tmp_path / "rows.csv"
    file.write_text(f"key,v\n{key},1\n", "utf-8")
    source = open_source(file, None, Columns(), SizeLimits())
    assert [item.key for item in split(source)[0]] == [key.encode()]
    assert [rows for text, rows in source.notes.items() if note and note in text] == [1] * bool(
        note
    )
    assert bool(source.notes) == bool(note)


def test_key_in_decomposed_unicode_is_kept_with_a_warning(tmp_path: Path) -> None:
    text = normalize("NFD", "Schlüssel,v\nKäse,1\n")
    file = tmp_path / normalize("NFD", "Küche.csv")
    file.write_text(text, "utf-8")
    source = open_source(file, None, Columns("Schlüssel", "v"), SizeLimits())
    assert list(source) == [Item(normalize("NFD", "Käse").encode(), b"1")]
    assert source.notes == {DECOMPOSED: 1}
    folder = open_source(tmp_path, None, Columns(), SizeLimits())
    assert len(list(folder)) == 1 and folder.notes[DECOMPOSED] == 1


def test_load_warns_about_keys_that_are_floats_or_json_objects(tmp_path: Path) -> None:
    rows = '{"key": 7.0}', '{"key": 1.5}', '{"key": {"id": "a"}}'
    source = open_source(ndjson(tmp_path, *rows), None, Columns(), SizeLimits())
    assert len(split(source)[0]) == 3 and sorted(source.notes.values()) == [1, 1]
    assert source.notes[NESTED] == 1


def test_complete_rows_of_truncated_gzip_are_read(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv.gz"
    rows = [f"{i},{os.urandom(20_000).hex()} \n" for i in range(10)]
    file.write_bytes(gzip.compress("".join(["key ,v\n", *rows]).encode())[:150_000])
    items, refusals = split(open_source(file, None, Columns(None, "v"), SizeLimits()))
    assert 2 < len(items) < 10 and all(item.value.endswith(b" ") for item in items)
    assert [one.where for one in refusals] == [f"lines from {len(items) + 2} on"]
    # The same holds if the damage is in an oversized row that is being skipped.
    rows[2:] = ['x,"', *rows[2:]]
    file.write_bytes(gzip.compress("".join(["key ,v\n", *rows]).encode())[:150_000])
    items, refusals = split(open_source(file, None, Columns(None, "v"), SizeLimits(20, 50_000)))
    assert len(items) == 2 and len(refusals) == 1


@pytest.mark.parametrize("mark", ["", "\ufeff"])
def test_concatenated_files_are_read_as_one(tmp_path: Path, mark: str) -> None:
    file = tmp_path / "rows.csv"
    file.write_text(f"{mark}key,a\nx,1\n{mark}key,a\ny,2\n", "utf-8")
    source = open_source(file, None, Columns(None, "a"), SizeLimits())
    assert list(source) == [Item(b"x", b"1"), Item(b"key", b"a"), Item(b"y", b"2")]
    assert source.notes == {SECOND_HEADER: 1}, "a repeated header is kept as a row, with a note"
    file.write_text("key\nkey\n")
    assert read(file, None, "key")[0] == {b"key": b"key"}, "a single column may repeat its header"
    lines = ndjson(tmp_path, f'{mark}{{"key": "a"}}', f'{mark}{{"key": "b"}}')
    assert read(lines) == ({b"a": b'{"key": "a"}', b"b": b'{"key": "b"}'}, {})
    lines.write_text(f'{mark}[{{"key": "a"}}]\n{mark}[{{"key": "b"}}]', "utf-8")
    assert set(read(lines)[0]) == {b"a", b"b"} and not read(lines)[1]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("rows.csv", "key,v\r\na,1\r\n"),
        ("rows.csv", "key,v\r\na,1"),
        ("rows.ndjson", '{"key": "a", "v": 1}\r\n'),
        ("rows.json", '[{"key": "a", "v": 1}]'),
    ],
)
def test_dos_end_of_file_character_is_ignored(tmp_path: Path, name: str, text: str) -> None:
    file = tmp_path / name
    file.write_text(text + "\x1a", newline="")
    assert read(file, None, "v") == ({b"a": b"1"}, {})


def test_stray_carriage_return_is_refused_with_advice(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_bytes(b"key,v\r\na,1\rb,2\r\nc,3\r\n")
    items, refused = read(file, None, "v")
    assert items == {b"c": b"3"} and "tr '\\r' '\\n'" in refused["line 2"]


def test_json_row_with_an_unpaired_unicode_surrogate_is_refused(tmp_path: Path) -> None:
    """A lone surrogate in JSON is refused, even one that looks like an escaped non-UTF-8 byte."""
    file = ndjson(
        tmp_path,
        '{"key": "\\ud800"}',
        '{"key": "a", "v": "\\ud83d"}',
        '{"key": "b", "v": ["\\udcff"]}',
        '{"key": "c", "v": "\\udcff"}',
        '{"key": "d", "v": "\\ud83d\\ude00"}',
    )
    items, refused = read(file, None, "v")
    assert items == {b"d": "\U0001f600".encode()}
    assert len(refused) == 4 and all("half a character" in why for why in refused.values())


def test_csv_column_names_match_in_any_case(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text(table([head.upper() for head in COLUMNS]))
    assert read(file, None, "Note", SizeLimits())[0][b"p3"] == b"fresh"
    assert json.loads(read(file, bounds=SizeLimits())[0][b"p1"])["NAME"] == "Käse"
    file.write_text("Key,KEY,v\n1,2,3\n")
    with pytest.raises(CommandError, match="several columns match 'key'"):
        read(file)
    assert read(file, "KEY", "v")[0] == {b"2": b"3"}


@pytest.mark.usefixtures("as_pipe")
def test_non_utf8_csv_hints_at_encoding_option(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_bytes(CSV.encode("cp1252"))
    items, refused = read(file, bounds=SizeLimits())
    assert set(items) == {b"p3"} and len(refused) == 2
    assert all("--encoding" in why for why in refused.values())
    assert read(file, bounds=SizeLimits(), encoding="cp1252") == (WANTED, {})
    assert set(read(file, None, "name", SizeLimits())[0]) == {b"p3"}
    refused = open_source(file, None, Columns(), SizeLimits())
    assert len(split(refused)[1]) == 2 and not refused.notes, "refused rows must produce no note"


@pytest.mark.usefixtures("as_pipe")
def test_data_not_matching_given_encoding_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_bytes(b"key,v\na,\x81\nb,\xe4\n")
    items, refused = read(file, None, "v", encoding="cp1252")
    assert items == {b"b": "ä".encode()} and "not valid cp1252" in refused["line 2"]
    assert read(file, None, "v", encoding="utf-8")[0] == {}
    for wrong in ("cp12520", "hex", "idna", "utf-16"):
        with pytest.raises(CommandError, match="utf-16"):
            read(file, encoding=wrong)
    file.write_bytes(CSV.encode("utf-8-sig"))
    with pytest.raises(CommandError, match="omit --encoding"):
        read(file, encoding="cp1252")
    assert read(file, bounds=SizeLimits(), encoding="utf-8") == (WANTED, {})


@pytest.mark.parametrize(
    "text, named",
    [
        ("id;name\n1;2\n", "id, name"),
        ("Report of May\n\nkey,v\na,b\n", "the header is on line 3"),
        ("key,v,v\na,b,c\n", "2 columns are called 'v'"),
        ("key;x|key\n", "semicolons or vertical bars"),
        ("PK\x03\x04 and so on", "Excel"),
    ],
)
def test_csv_with_an_ambiguous_header_is_refused_with_explanation(
    tmp_path: Path, text: str, named: str
) -> None:
    file = tmp_path / "rows.csv"
    file.write_text(text)
    with pytest.raises(CommandError, match=named):
        read(file)


def test_given_delimiter_is_used(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text("key:v,w\na:b,c\n")
    assert read(file, None, "v,w", delimiter=":")[0] == {b"a": b"b,c"}
    file.write_text("key\tv\na\t b\n")
    assert read(file, None, "v", delimiter="tab")[0] == {b"a": b" b"}
    file.write_text('key; v\na; "b;c"\n')
    assert read(file, None, "v", delimiter="; ")[0] == {b"a": b"b;c"}
    for wrong in ("", "::", '"'):
        with pytest.raises(CommandError, match="one character"):
            read(file, delimiter=wrong)


def test_row_with_unclosed_quote_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text('key,v\na,1\nb,"2\nc,3\n')
    items, refused = read(file, None, "v")
    assert items == {b"a": b"1"} and "never closed" in refused["lines 3 to 4"]


@pytest.mark.parametrize(
    "row, advice",
    [
        (r'b,"x\"y"', "Spark"),
        (r'b,"x\",y"', "Spark"),
        (r'b,"x\",y",', "Spark"),  # the header's column count, plus an empty column
        (r'b,"\"x\""', "Spark"),
        ('b,"5" pipe"', '"5"" pipe"'),
        ('b,"5" "6"', '"5"" pipe"'),
        ('"b"c,"5"', '"5"" pipe"'),
    ],
)
def test_unescaped_quote_is_refused_with_advice(tmp_path: Path, row: str, advice: str) -> None:
    file = tmp_path / "rows.csv"
    file.write_text(f'key,v\na,"1"\n{row}\n"c","so ""x"""\n')
    items, refused = read(file, None, "v")
    assert items == {b"a": b"1", b"c": b'so "x"'}
    assert set(refused) == {"line 3"} and advice in refused["line 3"]


def test_error_for_an_unclosed_quote_names_the_backslash_escape_as_its_cause(
    tmp_path: Path,
) -> None:
    file = tmp_path / "rows.csv"
    file.write_text('key,v\na,1\nb,"x\\""\nc,2\n')
    items, refused = read(file, None, "v")
    assert items == {b"a": b"1"} and "Spark" in refused["lines 3 to 4"]
    file.write_text('key,"na\\"me"\na,1\n')
    assert read(file, None, 'na\\me"') == ({b"a": b"1"}, {})
    with pytest.raises(
        CommandError, match="header cannot be read: a quote is escaped by a backslash"
    ):
        read(file)


def test_valid_quotes_and_backslashes_are_kept(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text('key,v\na,"C:\\"\nb,5" pipe\nc,"x" \n"d" ,"""\\"""\n"C:\\",",",\n')
    items, refused = read(file, None, "v")
    assert items == {b"a": b"C:\\", b"b": b'5" pipe', b"c": b"x ", b"d ": b'"\\"', b"C:\\": b","}
    assert not refused


def reader_of(lines: list[str], dialect: Dialect) -> RowReader:
    text = TextReader(InputFile(Path(__file__)), None, SizeLimits())  # used only for counting
    text.close()
    return RowReader(iter(lines), text, dialect)


@pytest.mark.extended
@given(
    st.lists(st.text('\\", ;\n', max_size=6), min_size=1, max_size=5),
    st.sampled_from([Dialect(","), Dialect(";"), Dialect(" "), Dialect(",", is_spaced=True)]),
    st.sampled_from([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]),
)
def test_quoting_check_accepts_csv_written_by_python(
    cells: list[str], dialect: Dialect, quoting: int
) -> None:
    text = io.StringIO()
    csv.writer(text, delimiter=dialect.delimiter, quoting=quoting).writerow(cells)  # type: ignore[arg-type]
    lines = text.getvalue().splitlines(keepends=True)
    reader = reader_of(lines, dialect)
    assert not reader.fault and not list(reader)
    if not dialect.is_spaced:  # a spaced dialect strips leading spaces from cells
        assert reader.header == cells


def test_lines_of_oversized_quoted_value_are_not_read_as_rows(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text('key,v\na,"' + "no,row\n" * 30 + '"\nb,2\n')
    items, refused = read(file, None, "v")
    assert items == {b"b": b"2"} and set(refused) == {"lines 2 to 32"}


@pytest.mark.extended
def test_truncated_gzip_reports_error_after_readable_rows(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv.gz"
    whole = gzip.compress(b"key,v\n" + b"".join(b"%d,%d\n" % (i, i * i) for i in range(50_000)))
    file.write_bytes(whole[: len(whole) // 2])
    items, refused = read(file, None, "v")
    assert 1000 < len(items) < 50_000 and "cannot be read" in next(iter(refused.values()))


@pytest.mark.extended
@given(
    st.lists(st.text('a", ;', max_size=6), min_size=1, max_size=5),
    st.sampled_from([Dialect(","), Dialect(";"), Dialect(",", is_spaced=True)]),
)
def test_open_quote_detection_agrees_with_csv_module(texts: list[str], dialect: Dialect) -> None:
    texts = [f"{text}\n" for text in texts]
    rest = iter(texts)
    next(csv.reader(rest, delimiter=dialect.delimiter, skipinitialspace=dialect.is_spaced))
    read = len(texts) - len(list(rest))
    reader = reader_of(texts, dialect)
    is_open = "never closed" in reader.fault
    assert read == (len(texts) if is_open else reader.last)


@pytest.mark.parametrize("bad", ["x" * 51, "lone\rreturn", "x" * 1_000_000])
def test_invalid_row_with_a_stray_quote_does_not_affect_later_rows(
    tmp_path: Path, bad: str
) -> None:
    file = tmp_path / "rows.csv"
    file.write_text(f'key,v,size\na,1,2\nb,{bad},5" pipe\nc,3,4\nd,5,6" pipe\n', newline="")
    items, refused = read(file, None, "v")
    assert items == {b"a": b"1", b"c": b"3", b"d": b"5"} and set(refused) == {"line 3"}
    file.write_text(f'key,v\nb,"{bad}\n""no"",row\n"\nc,3\n', newline="")
    if "\r" not in bad:  # a quoted carriage return is valid
        assert read(file, None, "v")[0] == {b"c": b"3"}


@pytest.mark.parametrize(
    "header", ['key,size ("),name', 'key,size|"in,name', 'key,"size\nin",name']
)
def test_quotes_in_header_follow_same_rules_as_in_rows(tmp_path: Path, header: str) -> None:
    file = tmp_path / "rows.csv"
    file.write_text(f'{header}\na,1,2\nb,3,4\n"c",lone\rreturn,5\n', newline="")
    items, refused = read(file, None, "name")
    assert items == {b"a": b"2", b"b": b"4"} and len(refused) == 1


def document(**layout: object) -> str:
    return json.dumps(ROWS, ensure_ascii=False, **layout)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "name, data",
    {
        "an array": document().encode(),
        "laid out": document(indent=2).encode(),
        "dense": document(separators=(",", ":")).encode(),
        "PowerShell": document(indent=4).replace("\n", "\r\n").encode("utf-16"),
        "objects one after the other": "".join(json.dumps(r, indent=1) for r in ROWS).encode(),
        "lines with a mark": b"\xef\xbb\xbf" + b"\n".join(WANTED.values()),
        "lines in UTF-16": b"\r\n".join(WANTED.values()).decode().encode("utf-16"),
        "lines of old Macs": b"\r".join(WANTED.values()),
        "packed": gzip.compress(b"\n".join(WANTED.values())),
    }.items(),
)
def test_json_objects_are_read_from_every_layout_and_encoding(
    tmp_path: Path, name: str, data: bytes
) -> None:
    file = tmp_path / "rows.json"
    file.write_bytes(data)
    items, refused = read(file, bounds=SizeLimits())
    assert not refused
    if name == "objects one after the other":  # this layout keeps non-ASCII escaped
        items = {
            k: json.dumps(json.loads(v), ensure_ascii=False).encode() for k, v in items.items()
        }
    assert items == WANTED


@pytest.mark.parametrize("between", ["", " ", ",", ",\n"])
def test_json_objects_on_one_line_are_read(tmp_path: Path, between: str) -> None:
    rows = [f'{{"key": "k{i}", "n": {i}}}' for i in range(3)]
    file = tmp_path / "rows.ndjson"
    for end in ("", between, "\n"):
        file.write_text(between.join(rows) + end)
        source = open_source(file, None, Columns(), SMALL)
        assert list(source) == [Item(b"k%d" % i, rows[i].encode()) for i in range(3)]
        assert not source.notes


def test_deeply_nested_json_is_refused(tmp_path: Path) -> None:
    deep = '{"key": "a", "v": ' + "[" * 200_000 + "]" * 200_000 + "}"
    file = tmp_path / "rows.json"
    for text in (deep, f"[{deep}]"):
        file.write_text(text)
        assert "nested more deeply" in read(file, bounds=SizeLimits())[1]["line 1"]


def test_large_json_array_is_read_completely(tmp_path: Path) -> None:
    file = tmp_path / "rows.json"
    rows = [{"key": str(i), "v": "x" * (i % 700)} for i in range(3000)]
    file.write_text(json.dumps(rows, indent=1))
    items, refused = read(file, None, "v", SizeLimits())
    assert not refused and items == {r["key"].encode(): r["v"].encode() for r in rows}


@pytest.mark.parametrize(
    "text, line",
    [
        ('[{"key": "a"},\n{"key": "b"}', "line 2"),
        ('[{"key": "a"},\n{"key": "b"},\n{"key"', "line 3"),
        ('[{"key": "a"},\n{"key": "b"}]\nmore', "line 3"),
    ],
)
def test_malformed_end_of_json_array_is_reported(tmp_path: Path, text: str, line: str) -> None:
    file = tmp_path / "rows.json"
    file.write_text(text)
    items, refused = read(file)
    assert set(items) == {b"a", b"b"} and set(refused) == {line}


def test_column_oriented_json_is_refused_with_advice(tmp_path: Path) -> None:
    file = tmp_path / "rows.json"
    file.write_text('{"key":{"0":"a","1":"b"},"v":{"0":1,"1":2}}')  # as pandas' to_json writes it
    items, refused = read(file, bounds=SizeLimits())
    assert not items and "orient" in refused["line 1"]


@pytest.mark.parametrize(
    ("document", "advice"),
    [
        ({"columns": ["key"], "index": [0], "data": [["a"]]}, "orient='records', lines=True"),
        ({"schema": {"fields": []}, "data": [{"index": 0, "key": "a"}]}, "orient='records'"),
        ({"0": {"key": "a"}, "1": {"key": "b"}}, "orient='records'"),
        ({"data": [{"key": "a"}], "next": None}, r"jq -c '.data\[\]' FILE \| dynamo-ray load -$"),
        ({"Item": {"key": "a"}}, r"'Item': jq -c .Item FILE \| dynamo-ray load -$"),
        ({"all rows": [{"key": "a"}]}, r"jq -c '.\[\"all rows\"\]\[\]' FILE"),
        ({"a": {"n": 1}, "b": {"n": 2}}, r"jq -c 'to_entries\[\]' FILE"),
        ({"id": "a", "n": 1}, "name the key's field with --key; the fields are id, n$"),
        ({"key": None, "n": 1}, "has no value in the column 'key'; add one"),
    ],
)
def test_json_object_with_no_top_level_key_field_is_refused_with_advice_on_loading_it(
    tmp_path: Path, document: object, advice: str
) -> None:
    file = tmp_path / "rows.json"
    for indent in (None, 1):
        file.write_text(json.dumps(document, indent=indent))
        items, refused = read(file, bounds=SizeLimits())
        assert not items and re.search(advice, refused["line 1"])


def test_command_suggested_in_an_error_repeats_the_options_of_the_user(tmp_path: Path) -> None:
    file = tmp_path / "rows.json"
    file.write_text('{"products": [{"id": 1, "a name": "x"}], "total": 1}')
    refused = read(file, "id", "a name", replace(SMALL, prefix=b"p:"))[1]
    assert refused["line 1"].endswith("load - --key id --value 'a name' --prefix p:")


@pytest.mark.parametrize(
    ("encoding", "is_packed", "steps"),
    [
        ("utf-8", False, "tail -n +3 FILE |"),
        ("utf-8", True, "gzip -dc FILE | tail -n +3 |"),
        ("utf-16", False, "iconv -f utf-16 -t utf-8 FILE | tail -n +3 |"),
        ("utf-16-le", True, "gzip -dc FILE | iconv -f utf-16le -t utf-8 | tail -n +3 |"),
    ],
)
def test_command_suggested_in_an_error_fits_the_encoding_and_compression_of_the_file(
    tmp_path: Path, encoding: str, is_packed: bool, steps: str
) -> None:
    """The suggested command decompresses and decodes first, because `tail` would break UTF-16."""
    file = tmp_path / "rows.csv"
    data = "Report of May\n\nkey;v\na;b\n".encode(encoding)
    file.write_bytes(gzip.compress(data) if is_packed else data)
    with pytest.raises(CommandError) as caught:
        read(file, None, "v", delimiter=";")
    advice = f": {steps} dynamo-ray load - --format csv --delimiter ';' --value v"
    assert str(caught.value).endswith(advice)


def test_value_at_the_size_limit_is_accepted_even_if_its_escaped_json_is_longer(
    tmp_path: Path,
) -> None:
    """The size limit applies to the decoded value, since JSON may use six characters per byte."""
    value = "\x01" * SizeLimits().value_bytes
    file = ndjson(tmp_path, json.dumps({"key": "a", "value": value}))
    assert read(file, None, "value", SizeLimits())[0] == {b"a": value.encode()}


def test_stdin_format_is_detected_from_first_bytes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def piped(data: bytes, **form: str) -> dict[bytes, bytes]:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))
        return read(Path("-"), bounds=SizeLimits(), **form)[0]

    assert piped(b"\n".join(WANTED.values())) == WANTED
    assert piped(document(indent=1).encode("utf-16")) == WANTED
    file = parquet(tmp_path, {name: [row[name] for row in ROWS] for name in COLUMNS})
    assert piped(file.read_bytes()) == WANTED
    assert piped(gzip.compress(file.read_bytes())) == WANTED
    assert piped(CSV.encode(), name="csv") == WANTED
    with pytest.raises(CommandError, match="--format"):
        piped(CSV.encode())
    with pytest.raises(CommandError, match="use --format parquet"):
        piped(file.read_bytes(), name="csv")


@pytest.mark.parametrize(
    "name, data, advice",
    [
        ("rows.xlsx", b"PK\x03\x04", "save it as CSV"),
        ("rows.feather", b"ARROW1\0\0", "save it as Parquet"),
        ("rows.avro", b"Obj\x01", "export the table as Parquet"),
        ("rows.tar", b"rows.csv".ljust(257, b"\0") + b"ustar\0", "unpack it"),
        ("rows.gz", gzip.compress(CSV.encode()), "name it with --format"),
    ],
)
def test_file_with_unknown_extension_is_detected_by_content(
    tmp_path: Path, name: str, data: bytes, advice: str
) -> None:
    file = tmp_path / name
    file.write_bytes(data)
    with pytest.raises(CommandError, match=advice):
        read(file)
    file.write_bytes(b"\n".join(WANTED.values()))
    assert read(file, bounds=SizeLimits()) == (WANTED, {})


# ---- the same column in every format


def test_column_value_is_same_from_parquet_csv_and_json(tmp_path: Path) -> None:
    import pyarrow as pa

    large = 2**63 - 1
    columns = {
        "day": (pa.array([date(2026, 1, 2)]), "2026-01-02", "2026-01-02"),
        "time": (pa.array([datetime(2026, 1, 2, 3, 4)]), "2026-01-02T03:04:00", None),
        "nanos": (pa.array([1], pa.timestamp("ns")), "1970-01-01T00:00:00.000000001", None),
        "early": (pa.array([-1], pa.timestamp("ns")), "1969-12-31T23:59:59.999999999", None),
        "zone": (pa.array([0], pa.timestamp("s", "UTC")), "1970-01-01T00:00:00+00:00", None),
        "clock": (pa.array([time(1, 2, 3)]), "01:02:03", None),
        "late": (pa.array([3_600_000_000_001], pa.time64("ns")), "01:00:00.000000001", None),
        "span": (pa.array([10**9], pa.duration("ns")), "0:00:01", None),
        "long": (
            pa.array([86_400 * 10**9 + 1], pa.duration("ns")),
            "1 day, 0:00:00.000000001",
            None,
        ),
        "price": (pa.array([Decimal("3.50")]), "3.50", None),
        "free": (pa.array([Decimal("0E-8")], pa.decimal128(18, 8)), "0.00000000", None),
        "tiny": (pa.array([Decimal("0.0000000001")]), "0.0000000001", None),
        "large": (pa.array([large]), str(large), large),
        "unsigned": (pa.array([2**64 - 1], pa.uint64()), str(2**64 - 1), 2**64 - 1),
        "yes": (pa.array([True]), "true", True),
        "float": (pa.array([0.1]), "0.1", 0.1),
        "text": (pa.array(["ä"]).dictionary_encode(), "ä", "ä"),
    }
    as_parquet = parquet(tmp_path, {name: column for name, (column, _, _) in columns.items()})
    as_csv, as_json = tmp_path / "rows.csv", tmp_path / "rows.ndjson"
    cells = ",".join(f'"{text}"' for _, text, _ in columns.values())
    as_csv.write_text(",".join(columns) + "\n" + cells)
    as_json.write_text(
        json.dumps({name: j if j is not None else t for name, (_, t, j) in columns.items()})
    )
    for name, (_, text, _) in columns.items():
        for file in (as_parquet, as_csv, as_json):
            found = read(file, name, name, SizeLimits())
            assert found == ({text.encode(): text.encode()}, {}), file.name
    # The same holds when the whole row is stored, even inside lists.
    key, row = "text", "{" + ", ".join(f'"{n}": {_json(t, j)}' for n, (_, t, j) in columns.items())
    assert read(as_parquet, key, None, SizeLimits())[0] == {"ä".encode(): (row + "}").encode()}
    free = pa.array([[Decimal("0E-8")]], pa.list_(pa.decimal128(18, 8)))
    within = parquet(tmp_path, {"key": ["a"], "v": free})
    assert read(within, None, "v") == ({b"a": b'["0.00000000"]'}, {})


def _json(text: str, as_json: object) -> str:
    return json.dumps(text if as_json is None else as_json, ensure_ascii=False)


def test_numeric_json_key_is_normalized(tmp_path: Path) -> None:
    """Numeric keys keep their normalized form, or reloading a file would duplicate them."""
    file = ndjson(tmp_path, '{"key": 1.50, "v": 2.50}', '{"key": 1e2, "v": 1}')
    items, _ = split(open_source(file, None, Columns(None, "v"), SizeLimits()))
    assert items == [Item(b"1.5", b"2.50"), Item(b"100.0", b"1")]


def test_json_numbers_keep_their_digits(tmp_path: Path) -> None:
    number = "12345678901234567.89"
    file = ndjson(
        tmp_path,
        f'{{"key": {number}, "v": 1.50}}',
        f'{{"key": "a", "v": {{"n": [{number}, 1e400, 0.5, "ä"]}}}}',
        f'{{"key": "b", "v": {number}}}',
    )
    source = open_source(file, None, Columns(None, "v"), SizeLimits())
    assert split(source) == (
        [
            Item(number.encode(), b"1.50"),
            Item(b"a", f'{{"n": [{number}, 1e400, 0.5, "ä"]}}'.encode()),
            Item(b"b", number.encode()),
        ],
        [],
    )


def test_float32_is_written_with_shortest_digits(tmp_path: Path) -> None:
    import pyarrow as pa

    single = pa.float32()
    deep = pa.struct([("many", pa.list_(single)), ("two", pa.list_(single, 2)), ("n", pa.int8())])
    columns = {
        "key": pa.array([0.1, 1e20, 16777216], single),
        "deep": pa.array([{"many": [0.3, None], "two": [1.1, 2], "n": 1}, None, {}], deep),
        "map": pa.array([[("x", 0.7)], [], None], pa.map_(pa.string(), single)),
    }
    file = parquet(tmp_path, columns)
    assert set(read(file, None, "key")[0]) == {b"0.1", b"1e+20", b"16777216.0"}
    row = read(file, bounds=SizeLimits())[0][b"0.1"]
    assert row == (
        b'{"key": 0.1, "deep": {"many": [0.3, null], "two": [1.1, 2.0], "n": 1},'
        b' "map": [["x", 0.7]]}'
    )


def test_nan_key_is_refused(tmp_path: Path) -> None:
    """NaN counts as a missing key. Otherwise all such rows would overwrite each other."""
    file = parquet(tmp_path, {"key": [float("nan"), 1.5, float("nan")], "v": [b"1", b"2", b"3"]})
    why = "the row has no value in the column 'key'; add one, or check --key and --value"
    refused = {f"row {row}": why for row in (1, 3)}
    assert read(file, None, "v") == ({b"1.5": b"2"}, refused)
    items, found = read(ndjson(tmp_path, '{"key": NaN}', '{"key": NaN, "v": 1}', '{"key": 2.5}'))
    assert set(items) == {b"2.5"} and set(found.values()) == {why}


def test_parquet_row_with_nan_is_refused_unless_that_is_the_whole_value(tmp_path: Path) -> None:
    file = parquet(tmp_path, {"key": ["a", "b"], "v": [float("nan"), 1.5]})
    items, refused = read(file)
    assert items == {b"b": b'{"key": "b", "v": 1.5}'} and "NaN" in refused["row 1"]
    assert read(file, None, "v") == ({b"a": b"NaN", b"b": b"1.5"}, {})


def test_timestamp_out_of_python_range_refuses_only_its_row(tmp_path: Path) -> None:
    import pyarrow as pa

    file = parquet(tmp_path, {"key": ["a", "b"], "v": pa.array([0, 10**12], pa.timestamp("s"))})
    items, refused = read(file, None, "v")
    assert set(items) == {b"a"} and set(refused) == {"row 2"}


# ---- Parquet


def parquet(path: Path, columns: dict[str, object]) -> Path:
    import pyarrow as pa
    import pyarrow.parquet as pq

    file = path / "rows.parquet"
    pq.write_table(pa.table(columns), file)
    return file


def test_parquet_rows_are_read(tmp_path: Path) -> None:
    file = parquet(tmp_path, {"id": [1, 2, None], "v": [b"\xff", b"", b"x"]})
    items, refused = read(file, "id", "v")
    assert items == {b"1": b"\xff", b"2": b""}
    why = "the row has no value in the column 'id'; add one, or check --key and --value"
    assert refused == {"row 3": why}


def test_whole_parquet_row_can_be_stored_as_the_value(tmp_path: Path) -> None:
    file = parquet(tmp_path, {"key": ["a"], "day": [date(2026, 1, 2)], "raw": [b"\xff"]})
    [value] = read(file, bounds=SizeLimits())[0].values()
    assert json.loads(value) == {"key": "a", "day": "2026-01-02", "raw": "/w=="}


@pytest.mark.parametrize("form", ["ndjson", "parquet"])
def test_any_column_of_a_dump_can_be_chosen_as_key_or_value(tmp_path: Path, form: str) -> None:
    row = {"key": b"k", "value": b"v", "sibling": 1, "siblings": 2, "wall_ms": 5}
    file = tmp_path / f"dump.{form}"
    if form == "parquet":
        sink = ParquetSink(file)
        sink.write({name: [cell] for name, cell in row.items()})
        sink.close()
    else:
        text = {name: one.decode() if isinstance(one, bytes) else one for name, one in row.items()}
        file.write_text(json.dumps({"schema": DUMP_SCHEMA}) + "\n" + json.dumps(text))
    for columns in (Columns(), Columns("key", "value"), Columns(None, "value")):
        assert list(open_source(file, None, columns, SMALL)) == [Item(b"k", b"v", beside=True)]
    turned = open_source(file, None, Columns("value", "wall_ms"), SMALL)
    assert list(turned) == [Item(b"v", b"5")]


def test_unknown_time_zone_is_named_in_error(tmp_path: Path) -> None:
    import pyarrow as pa

    small = pa.array([0], pa.timestamp("s", "utc"))
    file = parquet(tmp_path, {"key": ["a"], "at": small})
    assert read(file, None, "at") == ({b"a": b"1970-01-01T00:00:00+00:00"}, {})
    strange = pa.array([[0]], pa.list_(pa.timestamp("s", "Mars/Olympus")))
    file = parquet(tmp_path, {"key": ["a"], "at": strange, "v": ["b"]})
    with pytest.raises(CommandError, match=r"'at' has times in the zone 'Mars/Olympus'.*tzdata"):
        read(file)
    assert read(file, None, "v") == ({b"a": b"b"}, {})


def test_invalid_parquet_file_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "rows.parquet"
    file.write_bytes(b"not parquet at all")
    with pytest.raises(CommandError, match="cannot be read"):
        read(file)


def test_damaged_parquet_yields_rows_before_damage(tmp_path: Path) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    file = tmp_path / "rows.parquet"
    table = pa.table(
        {"key": [f"k{i}" for i in range(4000)], "v": [os.urandom(40) for _ in range(4000)]}
    )
    pq.write_table(table, file, row_group_size=1000, compression="zstd", use_dictionary=False)
    raw = bytearray(file.read_bytes())
    middle = len(raw) * 6 // 10
    raw[middle : middle + len(raw) // 5] = bytes(len(raw) // 5)  # this range includes a page header
    file.write_bytes(raw)
    items, refusals = split(open_source(file, None, Columns(None, "v"), SizeLimits()))
    assert 1000 <= len(items) < 4000 and len(refusals) >= 1


# ---- all formats


@pytest.mark.parametrize("name", ["rows.txt", "rows", "nowhere.csv"])
def test_empty_or_missing_file_is_refused(tmp_path: Path, name: str) -> None:
    if not name.startswith("nowhere"):
        (tmp_path / name).write_text("")
    with pytest.raises(CommandError):
        read(tmp_path / name)


def test_missing_column_error_lists_existing_columns(tmp_path: Path) -> None:
    file = tmp_path / "rows.csv"
    file.write_text("id,v\n")
    with pytest.raises(CommandError, match="id, v"):
        read(file)
    with pytest.raises(CommandError, match="id, v"):
        read(parquet(tmp_path, {"id": [1], "v": [2]}), "id", "w")
