"""Tests of reading and writing a cluster as Arrow tables, as Ray Data tasks do, but without Ray."""

import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from dynamo_ray.client import bulk_write as pouring
from dynamo_ray.client.bulk_write import Tally, WriteOptions
from dynamo_ray.client.results import CONCURRENT
from dynamo_ray.cluster import dataset_reading, dataset_writing
from dynamo_ray.cluster.connecting import ConnectArguments, by_address
from dynamo_ray.cluster.dataset_reading import ReadSpec, tables
from dynamo_ray.cluster.dataset_writing import WriteSpec, sum_counts, write_tables
from dynamo_ray.cluster.datasets import check_dataset, read_dataset, write_dataset
from dynamo_ray.errors import (
    BadRequestError,
    BatchError,
    ConflictError,
    UnavailableError,
    WrongTypeError,
)
from dynamo_ray.resolvers import keep_all, last_write_wins
from tests.support.loopback import Threaded


@pytest.fixture(scope="module")
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Threaded]:
    with Threaded(tmp_path_factory.mktemp("served"), nodes=4) as threaded:
        with by_address.client_at(threaded.address, threaded.cluster.token) as client:
            client.put_many({f"k{i}": b"%d" % i for i in range(500)}, w=3)
            client.put("twice", b"1", w=3)
            client.put("twice", b"2", context=CONCURRENT, w=3)
            client.put("gone", b"x", w=3)
            client.delete("gone", w=3)
            client.put("expired", b"x", ttl_s=0.001, w=3)
            client.put("young", b"y", ttl_s=1000, w=3)
            time.sleep(0.01)
        yield threaded


def arguments(threaded: Threaded) -> ConnectArguments:
    return ConnectArguments(address=",".join(threaded.address), token=threaded.cluster.token)


def rows_of(read: ReadSpec, partitions: Any = range(256)) -> list[tuple[bytes, Any]]:
    found = list(tables(read, partitions))
    for table in found:
        assert read.schema is None or table.schema == read.schema
    return [(row["key"], row["value"]) for table in found for row in table.to_pylist()]


WANTED = {**{b"k%d" % i: b"%d" % i for i in range(500)}, b"young": b"y"}


@pytest.mark.extended
def test_read_with_prefix_returns_only_matching_keys(served: Threaded) -> None:
    read = ReadSpec(arguments(served), last_write_wins, None, b"k1")
    assert dict(rows_of(read)) == {key: value for key, value in WANTED.items() if key[:2] == b"k1"}


@pytest.mark.extended
def test_read_split_over_tasks_returns_each_live_key_once(
    served: Threaded, monkeypatch: Any
) -> None:
    monkeypatch.setattr(dataset_reading, "TABLE_ROWS", 100)
    read = ReadSpec(arguments(served), last_write_wins, None)
    shares = [rows_of(read, range(i, 256, 3)) for i in range(3)]
    assert all(shares) and len(list(tables(read, range(256)))) == 5
    rows = [row for share in shares for row in share]
    assert len(rows) == len(dict(rows)) and dict(rows) == {**WANTED, b"twice": b"2"}


@pytest.mark.slow
@pytest.mark.extended
def test_dataset_read_can_raise_on_siblings_list_them_or_resolve_them(served: Threaded) -> None:
    with pytest.raises(ConflictError, match=r"the key b'twice' has 2") as caught:
        rows_of(ReadSpec(arguments(served), "error", None))
    assert caught.value.key == b"twice" and set(caught.value.siblings) == {b"1", b"2"}
    listed = dict(rows_of(ReadSpec(arguments(served), "list", None)))
    assert set(listed.pop(b"twice")) == {b"1", b"2"}
    assert listed == {key: [value] for key, value in WANTED.items()}
    joined = ReadSpec(
        arguments(served), lambda found: b"-".join(one.value for one in found), "utf8"
    )
    assert dict(rows_of(joined))[b"twice"] in ("1-2", "2-1")
    text = ReadSpec(arguments(served), lambda found: "7", "json")  # type: ignore[arg-type,return-value]
    partition = next(p for p in range(256) if b"twice" in dict(rows_of(joined, [p])))
    assert dict(rows_of(text, [partition]))[b"twice"] == 7
    with pytest.raises(WrongTypeError, match="a resolver must return bytes, not NoneType"):
        rows_of(ReadSpec(arguments(served), lambda found: None, None))  # type: ignore[arg-type,return-value]
    with pytest.raises(ConflictError, match="the key b'twice' has 2"):
        rows_of(ReadSpec(arguments(served), keep_all, None))


@pytest.mark.extended
def test_dataset_read_decodes_values_and_names_a_key_it_cannot_decode(served: Threaded) -> None:
    read = ReadSpec(arguments(served), last_write_wins, "json")
    anything = ReadSpec(read.arguments, "list", None)
    partition = next(p for p in range(256) if rows_of(anything, [p]))
    with pytest.raises(ValueError) as caught:
        rows_of(read)
    assert caught.value.__notes__ == ["This happened at the key b'young'."]  # "y" is not JSON
    assert all(type(value) is int for _, value in rows_of(read, [partition]))


@pytest.mark.extended
def test_read_with_too_few_nodes_raises_unavailable_error(tmp_path: Path) -> None:
    with Threaded(tmp_path, nodes=3) as threaded:
        threaded.run(threaded.cluster.kill_node("n1"))
        assert rows_of(ReadSpec(arguments(threaded), "error", None)) == []
        threaded.run(threaded.cluster.kill_node("n2"))
        with pytest.raises(UnavailableError, match="1 of 3 nodes"):
            rows_of(ReadSpec(arguments(threaded), "error", None))
        with pytest.raises(UnavailableError, match="1 of 3 owners"):
            rows_of(ReadSpec(arguments(threaded), "error", None, may_be_partial=True))


@pytest.mark.extended
def test_dataset_write_counts_the_rows_it_stored_and_those_it_refused(tmp_path: Path) -> None:
    with Threaded(tmp_path, nodes=3) as threaded:
        data = [
            pa.table({"id": ["a", "b"], "v": [{"n": 1}, {"n": 2}], "more": [0, 0]}),
            pa.table({"id": ["c"], "v": [{"n": 3}]}),
        ]
        tally = write_tables(
            WriteSpec(arguments(threaded), ("id", "v"), "json", WriteOptions()), data
        )
        assert tally == Tally(objects=3, bytes=21)
        read = ReadSpec(arguments(threaded), "error", "json")
        assert dict(rows_of(read)) == {b"a": {"n": 1}, b"b": {"n": 2}, b"c": {"n": 3}}
        large = [pa.table({"key": ["a", "b"], "value": [b"x" * (2 << 20), b"y"]})]
        tally = write_tables(
            WriteSpec(arguments(threaded), ("key", "value"), None, WriteOptions()), large
        )
        assert (tally.objects, tally.refused, set(tally.failures)) == (1, 1, {b"a"})


@pytest.mark.extended
def test_invalid_row_fails_alone_and_is_reported_by_key(tmp_path: Path) -> None:
    with Threaded(tmp_path, nodes=3) as threaded:
        raw = WriteSpec(arguments(threaded), ("key", "value"), None, WriteOptions())
        data = pa.table({"key": ["a", "b", None, "d"], "value": [b"1", None, b"3", b"4"]})
        tally = write_tables(raw, [data])
        assert (tally.objects, tally.refused, set(tally.failures)) == (2, 2, {b"b", None})
        assert all(isinstance(error, WrongTypeError) for error in tally.failures.values())
        numbers = pa.table({"key": ["n", "m"], "value": [5, 6]})
        tally = write_tables(
            WriteSpec(raw.arguments, raw.columns, "bytes", WriteOptions()), [numbers]
        )
        assert (tally.objects, set(tally.failures)) == (0, {b"n", b"m"})
        floats = pa.table({"key": ["x", "y"], "value": [1.5, float("nan")]})
        tally = write_tables(
            WriteSpec(raw.arguments, raw.columns, "json", WriteOptions()), [floats]
        )
        assert (tally.objects, set(tally.failures)) == (1, {b"y"})
        assert dict(rows_of(ReadSpec(raw.arguments, "error", None))) == {
            b"a": b"1",
            b"d": b"4",
            b"x": b"1.5",
        }


@pytest.mark.extended
@pytest.mark.parametrize(
    ("block", "failed", "why"),
    [
        ({"key": ["b", "c"]}, {b"b", b"c"}, "the row has no column 'value'; it has key"),
        ({"key": ["b", "c"], "value": [1, 2]}, {b"b", b"c"}, "a value must be bytes, not int"),
        ({"value": [b"2", b"3"]}, {None}, "the row has no column 'key'; it has value"),
        ({"key": [None, np.nan], "value": [b"2", b"3"]}, {None}, "the row has no value in"),
    ],
)
def test_unwritable_block_does_not_fail_the_other_blocks(
    served: Threaded, block: dict[str, list[Any]], failed: set[bytes | None], why: str
) -> None:
    """Blocks of one dataset can differ, because Ray Data infers a schema for each block."""
    good = [pa.table({"key": [f"{n}"], "value": [b"good"]}) for n in range(2)]
    writing = WriteSpec(arguments(served), ("key", "value"), None, WriteOptions(ttl_s=0.001))
    tally = write_tables(writing, [good[0], pa.table(block), good[1]])
    assert (tally.objects, tally.refused, set(tally.failures)) == (2, 2, failed)
    assert all(why in str(error) for error in tally.failures.values())
    with pytest.raises(BatchError, match=f"2 of 4 keys failed; first error: {why}"):
        sum_counts([tally])


@pytest.mark.extended
def test_write_ends_with_error_if_no_node_is_reachable(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(pouring, "RETRY_FOR_S", 0.5)
    with Threaded(tmp_path, nodes=3) as threaded:
        for node in ("n1", "n2", "n3"):
            threaded.run(threaded.cluster.kill_node(node))
        many = [pa.table({"key": [f"{i}"], "value": [b"v"]}) for i in range(5000)]
        with pytest.raises(BatchError, match=r"the rest was not tried.*0 can be reached") as caught:
            write_tables(
                WriteSpec(arguments(threaded), ("key", "value"), None, WriteOptions()), many
            )
        assert caught.value.retryable and len(caught.value.failures) <= pouring.AT_ONCE


def test_invalid_read_options_are_refused_before_reading() -> None:
    with pytest.raises(BadRequestError, match="siblings"):
        read_dataset("carts", siblings="all")
    with pytest.raises(ValueError, match="no codec"):
        read_dataset("carts", codec="yaml")
    with pytest.raises(BadRequestError, match="at least 1, not '3'"):
        read_dataset("carts", tasks="3")  # type: ignore[arg-type]
    with pytest.raises(BadRequestError, match="at least 1, not"):
        read_dataset("carts", tasks=np.int64(0))  # type: ignore[arg-type]
    for tasks in (None, 4, np.int64(4)):
        with pytest.raises(BadRequestError, match="'nowhere' is not an address"):
            read_dataset(address="nowhere", token="t", tasks=tasks)  # type: ignore[arg-type]


class Dataset:
    """A fake Ray Dataset that has a schema and fails if it is executed."""

    def __init__(self, columns: dict[str, Any] | None) -> None:
        self._columns = columns

    def __repr__(self) -> str:
        return f"Dataset({self._columns})"  # a stable id in every process that collects tests

    def schema(self, fetch_if_missing: bool) -> Any:
        assert not fetch_if_missing, "fetching the schema would run part of the dataset"
        if self._columns is None:
            return None
        return SimpleNamespace(names=list(self._columns), types=list(self._columns.values()))

    def write_datasink(self, sink: Any) -> None:
        raise AssertionError("it was begun")


FINE = Dataset({"key": pa.string(), "value": pa.binary(), "n": pa.int64()})


@pytest.mark.parametrize(
    ("dataset", "given", "words"),
    [
        (None, {}, "takes a Ray Dataset, not NoneType"),
        (FINE, {"ttl": 1}, "has no option 'ttl'; its options are ttl_s, w, strict, timeout_s"),
        (FINE, {"ttl_s": "5"}, "ttl_s must be a number of seconds, not str"),
        (FINE, {"timeout_s": 0}, "timeout_s must be above 0"),
        (FINE, {"w": "2"}, "w must be an integer"),
        (FINE, {"strict": "no"}, "strict must be True or False"),
        (FINE, {"columns": "id"}, "columns must be the names"),
        (FINE, {"columns": ("id", "value")}, "no column 'id'; it has key, value, n"),
        (FINE, {"key": "id"}, "no column 'id'; it has key, value, n$"),
        (FINE, {"key": []}, "key must be the name of a column"),
        (FINE, {"key": "n", "columns": ("n", "value")}, "not both"),
        (FINE, {"columns": ("key", "n")}, "'n' has type int64, but values must be bytes"),
        (FINE, {"columns": ("value", "key")}, "'key' has type string, but values must be"),
    ],
)
def test_invalid_write_options_are_refused_before_dataset_runs(
    dataset: Any, given: dict[str, Any], words: str
) -> None:
    with pytest.raises(BadRequestError, match=words):
        write_dataset(dataset, "carts", **given)


@pytest.mark.parametrize(
    "dataset",
    [
        FINE,
        Dataset(None),
        Dataset({"key": pa.binary(4), "value": pa.dictionary(pa.int8(), pa.binary())}),
        Dataset({"key": object, "value": pa.null()}),
    ],
)
def test_dataset_schema_check_accepts_supported_key_and_value_column_types(dataset: Any) -> None:
    check_dataset(dataset, ("key", "value"), is_coded=False)


def test_write_error_counts_all_failed_keys_but_lists_a_limited_number(monkeypatch: Any) -> None:
    monkeypatch.setattr(dataset_writing, "MAX_REFUSALS", 3)
    wrong = BadRequestError("wrong")
    parts = [Tally(500, refused=2, failures={i: wrong, i + 1: wrong}) for i in (0, 2)]
    with pytest.raises(BatchError, match=r"^4 of 1,004 keys failed; first error: wrong") as caught:
        sum_counts(parts)
    assert len(caught.value.failures) == 3 and caught.value.results == {"objects": 1000}
