"""Tests of read_dataset and write_dataset against a real cluster on Ray."""

from datetime import date
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import dynamo_ray
from dynamo_ray.resolvers import last_write_wins

pytest.importorskip("pandas", reason="the extra `data` is not installed")
pytestmark = [pytest.mark.slow, pytest.mark.ray]


def test_dataset_round_trip_preserves_rows(cluster: dynamo_ray.Cluster) -> None:
    import ray.data

    rows = [{"key": f"dataset:{i}", "value": b"%d" % i} for i in range(300)]
    blocks = ray.data.from_items(rows, override_num_blocks=3)  # Ray Data's default is 200
    result = dynamo_ray.write_dataset(blocks, cluster.name, w=3)
    assert (result.objects, result.refused) == (300, 0)
    assert result.bytes == sum(len(f"{i}") for i in range(300))

    whole = dynamo_ray.read_dataset(cluster.name, siblings=last_write_wins, tasks=3)
    assert whole.schema().names == ["key", "value"]
    found = [row for row in whole.take_all() if row["key"].startswith(b"dataset:")]
    assert len(found) == 300
    assert {row["key"]: row["value"] for row in found} == {
        row["key"].encode(): row["value"] for row in rows
    }

    few = dynamo_ray.read_dataset(cluster.name, prefix="dataset:1").materialize()
    assert {row["key"] for row in few.take_all()} == {
        row["key"].encode() for row in rows if row["key"].startswith("dataset:1")
    }
    processors = ray.cluster_resources()["CPU"]
    assert few.num_blocks() <= processors, "expected fewer than Ray Data's default of 200 blocks"

    with cluster.connect() as client:
        client.put("dataset:1", b"other", context=dynamo_ray.CONCURRENT)
    by_address = {"address": cluster.addresses, "token": cluster.token}
    with pytest.raises(dynamo_ray.ConflictError, match="concurrent values"):
        dynamo_ray.read_dataset(**by_address, tasks=2).take_all()

    # Any key may fail first, because other tests leave keys in the same cluster.
    with pytest.raises(ValueError, match="This happened at the key b'"):
        dynamo_ray.read_dataset(**by_address, siblings="list", codec="arrow", tasks=2).take_all()

    with pytest.raises(dynamo_ray.WrongTypeError, match="the value column 'id' has type int64"):
        dynamo_ray.write_dataset(ray.data.range(3), cluster.name, columns=("id", "id"))

    large = ray.data.from_items([{"key": "dataset:large", "value": b"x" * (2 << 20)}])
    with pytest.raises(dynamo_ray.BatchError) as caught:
        dynamo_ray.write_dataset(large, **by_address)
    assert set(caught.value.failures) == {b"dataset:large"}


def test_parquet_rows_come_back_with_their_types(
    cluster: dynamo_ray.Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import ray.data

    # As for a large table, tasks find the schema.
    monkeypatch.setattr("dynamo_ray.cluster.dataset_reading.DRIVER_BLOCKS", 0)
    scores = pa.array([[0.1], None], pa.list_(pa.float32()))
    table = pa.table({"user_id": [1, 2], "day": [None, date(2026, 3, 4)], "scores": scores})
    pq.write_table(table, tmp_path / "features.parquet")
    rows = ray.data.read_parquet(str(tmp_path), override_num_blocks=1)
    dynamo_ray.write_dataset(rows, cluster.name, key="user_id", prefix="rows:")
    found = dynamo_ray.read_dataset(
        cluster.name, key="user_id", prefix="rows:", siblings=last_write_wins
    ).materialize()
    assert found.schema().types == table.schema.types
    assert sorted(found.take_all(), key=lambda row: row["user_id"]) == table.to_pylist()
