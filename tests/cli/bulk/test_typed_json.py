"""Tests of loading exports of DynamoDB and MongoDB, and of keys from paths or several fields."""

import gzip
import json
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from tests.cli.bulk.loading import Loaded, loaded, written

DIGITS = "12345678901234567890123456789012345678"
ITEM = {
    "pk": {"S": "user#1"},
    "sk": {"N": DIGITS},
    "m": {"M": {"S": {"L": [{"N": f"0.{DIGITS}"}, {"NULL": True}, {"BOOL": False}]}}},
    "sets": {"L": [{"SS": ["a"]}, {"NS": ["1", ".5"]}, {"BS": ["/w=="]}]},
    "b": {"B": "/w=="},
}
PLAIN = {
    "pk": "user#1",
    "sk": int(DIGITS),
    "m": {"S": [Decimal(f"0.{DIGITS}"), None, False]},
    "sets": [["a"], [1, Decimal("0.5")], ["/w=="]],
    "b": "/w==",
}
SCAN = {"Items": [ITEM], "Count": 1, "ScannedCount": 1, "ConsumedCapacity": None}
OID = "0123456789abcdef01234567"


def from_text(folder: Path, text: Any, key: str, value: str | None = None) -> Loaded:
    (folder / "rows.json").write_text(text if isinstance(text, str) else json.dumps(text))
    return loaded(folder / "rows.json", key, value)


@pytest.mark.parametrize("indent", [None, 4])
@pytest.mark.parametrize("export", [ITEM, {"Item": ITEM}, [ITEM], SCAN, {"Count": 1} | SCAN])
def test_dynamodb_items_are_stored_without_type_wrappers(
    tmp_path: Path, export: Any, indent: int | None
) -> None:
    text = json.dumps(export, indent=indent)
    found = from_text(tmp_path, text, "pk,sk")
    assert found.rows == {f"user#1:{DIGITS}": PLAIN} and "DynamoDB" in found.notes
    assert from_text(tmp_path, text, "pk", "b").values == {"user#1": b"\xff"}


@pytest.mark.extended
def test_dynamodb_scan_is_read_item_by_item_and_truncation_is_reported(tmp_path: Path) -> None:
    items = [{"pk": {"N": str(i)}, "v": {"S": "x" * 100_000}} for i in range(80)]
    first = json.dumps({"Items": items, "Count": 80, "LastEvaluatedKey": {"pk": {"N": "79"}}})
    found = from_text(tmp_path, first, "pk")
    assert list(found.rows) == [str(i) for i in range(80)] and "items are missing" in found.notes
    page = json.dumps(SCAN | {"NextToken": "x"})
    found = from_text(tmp_path, page + json.dumps({"Items": [], "Count": 0}), "pk")
    assert len(found.rows) == 1 and "missing" not in found.notes
    for end in ("]", '], "Cou', ""):
        assert from_text(tmp_path, f'{{"Items": [{json.dumps(ITEM)}{end}', "pk").refused


@pytest.mark.parametrize("indent", [None, 1])
@pytest.mark.parametrize("items", [[], [{"stock": {"S": 3, "M": 1}}]])
def test_row_that_only_resembles_a_dynamodb_scan_is_stored_unchanged(
    tmp_path: Path, items: Any, indent: Any
) -> None:
    rows = {key: {"Items": items, "Count": len(items), "id": key} for key in "ab"}
    text = "\n".join(json.dumps(row, indent=indent) for row in rows.values())
    assert from_text(tmp_path, text, "id").rows == rows


def test_load_of_a_single_field_strips_mongodb_type_wrappers_and_says_so(
    tmp_path: Path,
) -> None:
    written(
        tmp_path, {"a.json": b'{"_id": {"$numberInt": "1"}, "doc": {"n": {"$numberLong": "5"}}}'}
    )
    found = loaded(tmp_path / "a.json", "_id", "doc")
    assert found.rows == {"1": {"n": 5}} and "MongoDB" in found.notes


@pytest.mark.parametrize("key", ["email", "EMAIL"])
def test_mongodb_export_keyed_by_a_plain_string_field_is_stored_as_unchanged_extended_json(
    tmp_path: Path, key: str
) -> None:
    text = json.dumps(
        {"_id": {"$oid": OID}, "email": "a", "at": {"$date": 0}}, separators=(",", ":")
    )
    found = from_text(tmp_path, text, key)
    assert found.values == {"a": text.encode()} and "stored with wrappers" in found.notes
    assert from_text(tmp_path, text, key, "at").rows == {"a": {"$date": 0}}


@pytest.mark.parametrize(("key", "other"), [("a.b", {"a": {"b": 2}}), ("a,b", {"a": 1, "b": 2})])
def test_json_row_is_refused_if_its_key_field_has_a_different_structure_than_in_the_first_row(
    tmp_path: Path, key: str, other: Any
) -> None:
    for rows in ([{key: 1}, other], [other, {key: 1}], [other, other | {key: 1}]):
        found = from_text(tmp_path, "\n".join(map(json.dumps, rows)), key)
        assert [*map(json.loads, found.values.values())] == rows[:1]
        assert "two kinds of rows" in found.refused["line 2"]


def test_dynamodb_export_folder_is_checked_against_its_manifest(tmp_path: Path) -> None:
    listed = [json.dumps({"dataFileS3Key": f"x/AWSDynamoDB/1/data/{n}.json.gz"}) for n in "abc"]
    files = {
        "1/_started": b"",
        "1/manifest-summary.json": b'{"itemCount": 2}',
        "1/manifest-files.json": "\n".join(listed).encode(),
        "1/manifest-files.md5": b"x",
        "1/data/a.json.gz": gzip.compress(json.dumps({"Item": ITEM}).encode()),
        "1/data/b.json.gz": gzip.compress(b""),
    }
    found = loaded(written(tmp_path, files), "pk")
    assert list(found.values) == ["user#1"] and list(found.refused) == ["1/data/c.json.gz"]


def test_incremental_dynamodb_export_is_refused(tmp_path: Path) -> None:
    change = {"Metadata": {"WriteTimestampMicros": {"N": "1"}}, "Keys": ITEM, "NewImage": ITEM}
    assert "load a full export" in from_text(tmp_path, change, "pk").refused["line 1"]


@pytest.mark.parametrize(
    ("typed", "plain"),
    [
        ({"$oid": OID}, OID),
        ({"$numberLong": "9223372036854775807"}, 2**63 - 1),
        ({"$numberDecimal": f"1.{DIGITS}"}, Decimal(f"1.{DIGITS}")),
        ([{"a": {"$numberInt": "1"}}, {"$numberDouble": "-1.5"}], [{"a": 1}, -1.5]),
        ({"$date": "2026-01-02T03:04:05.0001Z"}, {"$date": "2026-01-02T03:04:05.0001Z"}),
        ({"$date": "2026-01-02T03:04:05.5Z"}, "2026-01-02T03:04:05.500Z"),
        ({"$date": {"$numberLong": "1767323045500"}}, "2026-01-02T03:04:05.500Z"),
        ({"$date": -1000}, "1969-12-31T23:59:59Z"),
        ({"$binary": {"base64": "/w==", "subType": "00"}}, "/w=="),
        ({"$binary": "A" * 22 + "==", "$type": "04"}, "00000000-0000-0000-0000-000000000000"),
        ({"$date": {"$numberLong": "9" * 18}}, {"$date": {"$numberLong": "9" * 18}}),
        ({"$timestamp": {"t": 1, "i": 2}}, {"$timestamp": {"t": 1, "i": 2}}),
    ],
)
def test_mongodb_values_are_stored_without_type_wrappers(
    tmp_path: Path, typed: Any, plain: Any
) -> None:
    document = {"_id": {"$oid": OID}, "v": typed}
    for export in (document, [document]):
        found = from_text(tmp_path, export, "_id")
        assert found.rows == {OID: {"_id": OID, "v": plain}} and "MongoDB" in found.notes


@pytest.mark.parametrize(
    ("row", "key", "stored"),
    [
        ({"Item": ITEM}, "Item.pk.S", "user#1"),
        ({"_id": {"$oid": OID}}, "_id.$oid", OID),
        ({"id": "a", "size": {"S": "small"}, "at": {"$date": 0}}, "id", "a"),
        ({"Items": [{"n": 1}], "id": "a"}, "id", "a"),
        ({"User": {"ids": [7, 8]}}, "user.ids.1", "8"),
        ({"a.b": "name", "a": {"b": "path"}}, "a.b", "name"),
        ({"a,b": "name", "a": 1, "b": 2}, "a,b", "name"),
        ({"a": "x:y", "b": "z"}, "a,b", "x\\:y:z"),
        ({"a": "x", "b": "y:z"}, "a,b", "x:y:z"),
        ({"a": "x\\", "b": "y:z"}, "a,b", "x\\\\:y:z"),
    ],
)
def test_key_option_extracts_the_key_and_leaves_the_json_row_unchanged(
    tmp_path: Path, row: Any, key: str, stored: str
) -> None:
    assert from_text(tmp_path, row, key).rows == {stored: row}


def test_dotted_key_path_selects_fields_inside_a_dynamodb_item_or_a_mongodb_id(
    tmp_path: Path,
) -> None:
    assert from_text(tmp_path, {"Item": ITEM}, "Item.pk", "Item").rows == {"user#1": PLAIN}
    document = {"_id": {"user": {"$oid": OID}, "n": {"$numberInt": "2"}}}
    assert list(from_text(tmp_path, document, "_id.user,_id.n").rows) == [f"{OID}:2"]
    assert list(from_text(tmp_path, document, "_id.user,_id.other").refused) == ["line 1"]


def test_composite_key_with_an_empty_field_is_refused(tmp_path: Path) -> None:
    found = loaded(written(tmp_path, {"0.csv": b"a,b,v\n,,1\nx,,2\n,y,3\nx,y,4\n"}), "a,b")
    assert list(found.values) == ["x:y"] and len(found.refused) == 3
