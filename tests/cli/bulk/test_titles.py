"""Tests of CSV files with a title above their header."""

import json
from pathlib import Path

import pytest

from cli.exits import UsageError
from tests.cli.bulk.loading import loaded, written


@pytest.mark.parametrize("delimiter", ",;\t")
@pytest.mark.parametrize(
    "title, skipped",
    [
        ("Report of May\n", "line 1"),
        ("\nReport,,\n,,\n", "lines 1 to 3"),
        ("Sales, May, 2026\n", "line 1"),
        ('"Report\nof May"\n\n', "lines 1 to 3"),
        ("Report\nSorted by,id\n\n", "lines 1 to 3"),
        ("ID\n", "line 1"),
        ("ID\nDate,May\n", "lines 1 to 2"),
        ("Sales, May, 2026\nBy region\n", "lines 1 to 2"),
        ("Sorted by,id\n\n", "lines 1 to 2"),
        ("Sorted by,id,\n,,\n", "lines 1 to 2"),
        ("Report\nSorted by,id\nDate,May\n", "lines 1 to 3"),
    ],
)
def test_title_is_skipped_and_named(
    tmp_path: Path, title: str, skipped: str, delimiter: str
) -> None:
    text = f"{title}id,a,b\n1,x,id\n2\n".replace(",", delimiter)
    found = loaded(written(tmp_path, {"t.csv": text.encode()}) / "t.csv", "id")
    assert [json.loads(one) for one in found.values.values()] == [{"id": "1", "a": "x", "b": "id"}]
    assert list(found.refused) == [f"line {len(text.splitlines())}"]
    assert f"skipped {skipped} above the header, beginning with '{title.strip()[:2]}" in found.notes


@pytest.mark.parametrize(
    "text, key",
    [
        (b"Report\n\nkey,a\n1,x\n", None),
        (b"n,a,b\n1,x,y\n2,id,z\n3,x,y\n", "id"),
        (b"n,a,b\n1,x,\n2,id,z\n3,x,y\n", "id"),
        (b"Report\nuser,via\nann,post\nbob,email\ncy,post\n", "email"),
    ],
)
def test_doubtful_header_is_refused(tmp_path: Path, text: bytes, key: str | None) -> None:
    with pytest.raises(UsageError, match=r"line [34].*--key"):
        loaded(written(tmp_path, {"t.csv": text}) / "t.csv", key)


def test_rows_below_the_header_are_not_taken_for_it(tmp_path: Path) -> None:
    text = b'Report\nid,a,b\n1,"x\nid,a,b,c\n",\n2,y,z\n'
    assert [*loaded(written(tmp_path, {"t.csv": text}) / "t.csv", "id").rows] == ["1", "2"]
    text = b"id,a,\n1,id,y\n2,id,z\n"
    assert [*loaded(written(tmp_path, {"u.csv": text}) / "u.csv", "id").rows] == ["1", "2"]
