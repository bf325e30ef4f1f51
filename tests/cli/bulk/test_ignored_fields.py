"""`load` says so when it ignores a field that looks like a lifetime or a database."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.cli.bulk.loading import loaded, written

ROW = {"db": 2, "key": "session", "expiration": "2022-02-18T06:15:29Z", "value": "a"}
LIFETIME, DATABASE = "the field {!r} sets no lifetime", "the field {!r} selects no database"


def notes_of(folder, rows, key="key", value="value"):
    (folder / "rows.json").write_text("\n".join(map(json.dumps, rows)))
    found = loaded(folder / "rows.json", key, value)
    assert found.values and not found.refused
    return found.notes


@pytest.mark.parametrize("value", ["value", None])
@pytest.mark.parametrize("form", ["json", "csv", "parquet", "parts"])
def test_export_of_redis_is_loaded_with_both_notes(tmp_path, form, value):
    path = tmp_path / f"rows.{form}"
    if form == "parquet":
        pq.write_table(pa.Table.from_pylist([ROW]), path)
    elif form == "parts":
        written(path, {"db=2/0.csv": b"key,expiration,value\nsession,5,a\n"})
    else:
        table = f"{','.join(ROW)}\n{','.join(map(str, ROW.values()))}\n"
        path.write_text(json.dumps([ROW]) if form == "json" else table)
    found = loaded(path, "key", value)
    assert [*found.values] == ["session"]
    assert LIFETIME.format("expiration") in found.notes and DATABASE.format("db") in found.notes


def test_usual_names_are_noted_also_in_later_rows(tmp_path):
    lifetimes = "ttl TTL pttl ttl_ms sessionTTL expiry expireAt expires_at expireat TimeToLive"
    for note, names in (
        (LIFETIME, [*lifetimes.split(), "exp", "Max-Age", "lifetime_s", "valid until"]),
        (DATABASE, ["database", "DB", "db_index", "dbNum", "redis_db"]),
    ):
        for name in names:
            rows = [{"key": "a", "value": "1"}, {"key": "b", "value": "2", name: 5}]
            assert note.format(name) in notes_of(tmp_path, rows)


def test_other_names_and_fields_that_are_used_are_not_noted(tmp_path):
    others = dict.fromkeys(["bottle", "little", "experience", "lifetime_value", "imdb", "age"], 1)
    assert not notes_of(tmp_path, [{"key": "a", "value": "1", **others}])
    assert "field" not in notes_of(tmp_path, [ROW], "db,key", "expiration")


def test_expiry_of_a_dump_is_noted_only_if_it_is_ignored(tmp_path):
    row = {"key": "a", "value": "1", "sibling": 0, "siblings": 1, "expiry_ms": 4 * 10**12}
    assert not notes_of(tmp_path, [row])
    assert LIFETIME.format("expiry_ms") in notes_of(tmp_path, [row], "value", "key")


def test_nested_and_typed_fields_are_noted(tmp_path):
    assert LIFETIME.format("entry.expiration") in notes_of(
        tmp_path, [{"entry": ROW}], "entry.key", "entry.value"
    )
    item = {"Item": {"pk": {"S": "a"}, "ttl": {"N": "1645164929"}}}
    assert LIFETIME.format("ttl") in notes_of(tmp_path, [item], "pk", None)


def test_number_of_notes_is_bounded(tmp_path):
    rows = [{"key": "a", "value": "1", f"ttl_{number}": 1} for number in range(100)]
    assert len(notes_of(tmp_path, rows).splitlines()) == 10
