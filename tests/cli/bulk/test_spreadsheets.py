"""Tests of the files that `load` and `dump` exchange with spreadsheets."""

from itertools import product
from pathlib import Path

import pytest

from cli.bulk.csv_dump import CsvSink
from cli.bulk.items import Columns, SizeLimits
from cli.bulk.part_files import open_source
from dynamo_ray.client.bulk_write import Item
from tests.cli.bulk.loading import loaded


@pytest.mark.parametrize("encoding", ["utf-16", "utf-8"])
def test_tab_separated_text_loads_without_the_format_option(tmp_path: Path, encoding: str) -> None:
    (file := tmp_path / "people.txt").write_text("key\tname\r\nA1\tMüller\r\n", encoding)
    assert loaded(file).rows == {"A1": {"key": "A1", "name": "Müller"}}


@pytest.mark.parametrize(
    ("rows", "is_noted"),
    [("a,1\nTotal,1\n,\n", True), ("Total,1\na,1\n", False), ("a,1\nTotally,1\n", False)],
)
def test_load_warns_if_the_last_row_looks_like_spreadsheet_totals(
    tmp_path: Path, rows: str, is_noted: bool
) -> None:
    (file := tmp_path / "sales.csv").write_text(f"key,price\n{rows}")
    found = loaded(file)
    assert len(found.rows) == 2 and ("delete the key 'Total" in found.notes) == is_noted


@pytest.mark.parametrize("exact", [False, True])
def test_a_csv_dump_keeps_every_byte(tmp_path: Path, exact: bool) -> None:
    parts = [b"\\", b'"', b",", b" ", b"a"]
    texts = [*map(b"".join, product(parts, repeat=4)), b"\r", b"\0", b"\xef\xbb\xbf", b"\xff"]
    pairs = [*zip(texts, texts, strict=True), (b"empty", b""), (b"large", b"\xff" * 2**20)]
    more = {"version": 1, "expiry_ms": 2**60} if exact else {"sibling": 0}
    with (file := tmp_path / "dump.csv").open("wb") as opened:
        sink = CsvSink(opened, exact)
        rows = [{"key": key, "value": value, **more} for key, value in pairs]
        sink.write({name: [row[name] for row in rows] for name in rows[0]})
        sink.close()
    found = list(open_source(file, None, Columns(exact=exact), SizeLimits()))
    assert found == [Item(*pair, False, more.get("expiry_ms", 0)) for pair in pairs]
