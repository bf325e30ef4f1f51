"""Tests of loading the files of `aws dynamodb batch-write-item`."""

import json

import pytest

from cli.bulk import json_rows
from tests.cli.bulk.loading import loaded

ROWS = {"a": {"pk": "a", "n": 1}, "b": {"pk": "b", "n": 1}}
OPTION = {"ReturnConsumedCapacity": "TOTAL"}


def put(key, **more):
    return {"PutRequest": {"Item": {"pk": {"S": key}, "n": {"N": "1"}, **more}}}


BATCH = {"Forum": [put("a"), put("b")]}


def from_text(folder, text, key="pk"):
    (folder / "batch.json").write_text(text)
    return loaded(folder / "batch.json", key)


@pytest.mark.parametrize("indent", [None, 4])
@pytest.mark.parametrize(
    "documents",
    [
        [BATCH],
        [{"RequestItems": BATCH}],
        [OPTION | {"RequestItems": BATCH, "ReturnItemCollectionMetrics": "SIZE"}],
        [{"Forum": [put("a")]}, {"Forum": [put("b")]}],
        [BATCH["Forum"]],
        BATCH["Forum"],
    ],
)
def test_items_of_a_batch_are_loaded(tmp_path, documents, indent):
    found = from_text(tmp_path, "\n".join(json.dumps(one, indent=indent) for one in documents))
    assert found.rows == ROWS
    assert found.notes == "DynamoDB items, stored as plain JSON without their type names"


def test_deletes_are_listed_and_several_tables_are_noted(tmp_path):
    delete = {"DeleteRequest": {"Key": {"pk": {"S": "c"}}}}
    first, second, third = map(json.dumps, (delete, put("a"), put("b")))
    found = from_text(tmp_path, f'{{"Forum": [\n{second}],\n"Thread": [\n{first},\n{third}]}}')
    assert [*found.values] == ["a", "b"] and "several DynamoDB tables" in found.notes
    assert [*found.refused] == ["line 4"] and "DeleteRequest" in found.refused["line 4"]


def test_batch_is_read_wherever_a_read_ends(tmp_path, monkeypatch):
    text = json.dumps({"RequestItems": {"A": [put("a")], "B": [put("b")]}} | OPTION, indent=1)
    for size in range(1, 60):
        monkeypatch.setattr(json_rows, "CHUNK_CHARS", size)
        assert from_text(tmp_path, text).rows == ROWS


def test_truncated_batch_is_reported(tmp_path):
    text = json.dumps({"RequestItems": {"A": [put("a")], "B": [put("b")]}})
    for size in range(1, len(text)):
        assert from_text(tmp_path, text[:size]).refused


def test_invalid_item_is_skipped(tmp_path):
    found = from_text(tmp_path, json.dumps({"A": [put("a"), put("x", bad={"N": "x"}), put("b")]}))
    assert [*found.values] == ["a", "b"] and len(found.refused) == 1


def test_wrappers_stay_if_the_key_names_them(tmp_path):
    found = from_text(tmp_path, json.dumps(put("a")), "PutRequest.Item.pk.S")
    assert found.rows == {"a": put("a")}


@pytest.mark.extended
def test_batch_may_be_larger_than_any_row(tmp_path):
    batch = {"A": [put(str(number), text={"S": "x" * 390_000}) for number in range(25)]}
    assert [*from_text(tmp_path, json.dumps(batch)).rows] == [*map(str, range(25))]
