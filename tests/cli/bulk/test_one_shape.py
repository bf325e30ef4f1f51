"""Tests that `load` stores all rows of an input in one shape, whatever their order."""

import json
from pathlib import Path
from typing import Any

import pytest

from cli.bulk.dump_rows import DumpError
from tests.cli.bulk.loading import Loaded, loaded, written

TIME = "2020-01-02T03:04:05Z"
DATE = {"$date": TIME}
OID = "0123456789abcdef01234567"


@pytest.fixture(params=["file", "folder"])
def load(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    """A function that loads rows from one file, or from a folder with a part for each."""

    def load(rows: list[Any], key: str, value: str | None = None) -> Loaded:
        lines = [json.dumps(row).encode() for row in rows]
        parts = lines if request.param == "folder" else [b"\n".join(lines)]
        folder = written(tmp_path / "in", {f"{n}.json": part for n, part in enumerate(parts)})
        return loaded(folder if request.param == "folder" else folder / "0.json", key, value)

    return load


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("key", ["_id", "_ID"])
def test_export_keyed_by_id_loses_its_wrappers_with_any_id(load: Any, key: str, step: int) -> None:
    rows = [{"_id": one, "at": DATE} for one in (1, "a", {"$oid": OID})][::step]
    assert load(rows, key).rows == {str(one): {"_id": one, "at": TIME} for one in (1, "a", OID)}
    assert load(rows, key, "at").values == dict.fromkeys(("1", "a", OID), TIME.encode())
    assert load(rows, key, "at.$date").values == dict.fromkeys(("1", "a", OID), TIME.encode())


@pytest.mark.parametrize("more", [{}, {"_id": {"$oid": OID}}])
def test_first_row_with_wrappers_decides_for_another_key(load: Any, more: Any) -> None:
    plain, wrapped = ({"n": n, "at": DATE} | more for n in (1, {"$numberLong": "2"}))
    assert load([{"n": 0}, plain, wrapped], "n").rows == {"0": {"n": 0}, "1": plain, "2": wrapped}
    found = load([{"n": 0}, wrapped, plain], "n").rows
    assert [found[key]["at"] for key in "12"] == [TIME, TIME]


def test_document_without_id_has_the_shape_of_the_others(load: Any) -> None:
    rows = [{"_id": 1, "a": "x", "b": "1", "at": DATE}, {"a": "x", "b": "2", "at": DATE}]
    assert [row["at"] for row in load(rows, "a,b").rows.values()] == [TIME, TIME]


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("invalid", [{"N": "many"}, 5])
def test_invalid_dynamodb_item_is_skipped(load: Any, invalid: Any, step: int) -> None:
    rows = [{"pk": {"S": "a"}, "n": {"N": "1"}}, {"pk": {"S": "b"}, "n": invalid}][::step]
    found = load(rows, "pk")
    assert found.values == {"a": b'{"pk": "a", "n": 1}'} and len(found.refused) == 1


def test_dotted_key_has_one_meaning(load: Any) -> None:
    found = load([{"a.b": 1}, {"a": {"b": 2}}], "a.b")
    assert list(found.values) == ["1"] and len(found.refused) == 1


@pytest.mark.parametrize("step", [1, -1])
def test_whole_rows_are_not_mixed_with_the_values_of_a_dump(tmp_path: Path, step: int) -> None:
    rows = [{"key": "a", "value": "1", "note": ""}]
    rows += [{"key": "b", "value": "2", "sibling": "0", "siblings": "1"}]
    (tmp_path / "rows.json").write_text("\n".join(map(json.dumps, rows[::step])))
    with pytest.raises(DumpError, match="load them separately"):
        loaded(tmp_path / "rows.json")
