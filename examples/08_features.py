"""A Ray Data job that stores a table of features while a storage node is killed.

    pip install 'ray[data]'
    python examples/08_features.py

A model server then looks up one user, and a training job reads the whole table.
"""

import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import date, timedelta
from decimal import Decimal

import numpy
import ray.data

import dynamo_ray

USERS = 5_000
TABLE = {"key": "user_id", "prefix": "user:", "codec": "objects"}


def features_of(row: dict) -> dict:
    user = row["id"]
    return {
        "user_id": user,
        "joined": date(2026, 1, 1) + timedelta(user % 365),
        "spent": Decimal("0.25") * user,
        "embedding": numpy.random.default_rng(user).random(16, "float32"),
    }


def is_right(row: dict) -> bool:
    wanted = features_of({"id": row["user_id"]})
    return all(numpy.array_equal(row[column], wanted[column]) for column in wanted)


def main() -> None:
    latest = dynamo_ray.last_write_wins
    with (
        tempfile.TemporaryDirectory() as folder,
        dynamo_ray.start("features", nodes=3, data_dir=folder) as cluster,
        cluster.connect(codec="objects", resolver=latest, timeout_s=30) as features,
        ThreadPoolExecutor() as background,
    ):
        table = ray.data.range(USERS, override_num_blocks=10).map(features_of)
        job = background.submit(dynamo_ray.write_dataset, table, "features", **TABLE)

        while not (job.done() or list(features.keys("user:", limit=1))):
            time.sleep(0.1)
        cluster.kill_node("n2")
        print("killed the storage node n2 after the first rows")
        print(f"wrote {job.result().objects:,} rows")

        print("one user:", features.get("user:7").value)

        stored = dynamo_ray.read_dataset("features", siblings=latest, **TABLE).materialize()
        print(stored.schema())
        print(f"{sum(map(is_right, stored.iter_rows())):,} of {USERS:,} rows came back unchanged")


if __name__ == "__main__":
    main()
