"""Record the result of each batch of rows exactly once, even though Ray tasks are killed.

    python examples/05_once_only.py

Ray retries failed tasks, so a batch may be processed twice. Each task stores its result with
`if_absent=True`. That single write also marks the batch as done, and only one attempt can succeed.
"""

from __future__ import annotations

import os
import tempfile
from contextlib import suppress

import ray

import dynamo_ray

ROWS, BATCH = 50_000, 1_000


def value_of(row: int) -> int:
    """Return a row's value. This is a placeholder for an expensive computation."""
    return row % 7


@ray.remote(num_cpus=0.5, max_retries=10, retry_exceptions=[dynamo_ray.DynamoError])
def work(client: dynamo_ray.Client, batch: int) -> None:
    """Sum one batch of rows and store the result, unless an earlier attempt already stored it."""
    result = sum(value_of(row) for row in range(batch * BATCH, (batch + 1) * BATCH))
    if batch == 7:
        die_once(client, f"before:{batch}")
    with suppress(dynamo_ray.ConditionFailedError):  # an earlier attempt has written the result
        client.exact.put(f"sum:{batch}", str(result).encode(), if_absent=True)
    if batch == 12:
        die_once(client, f"after:{batch}")


def die_once(client: dynamo_ray.Client, where: str) -> None:
    """Simulate a crash: exit the process the first time that any task reaches the point `where`."""
    with suppress(dynamo_ray.ConditionFailedError):
        client.exact.put(f"died:{where}", b"", if_absent=True)
        os._exit(1)


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        dynamo_ray.start("once", nodes=3, data_dir=folder) as cluster,
        cluster.connect(timeout_s=10) as client,
    ):
        batches = range(ROWS // BATCH)
        ray.get([work.remote(client, batch) for batch in batches])

        done = client.exact.get_many(f"sum:{batch}" for batch in batches)
        total = sum(int(found.value or 0) for found in done.values())
        expected = sum(map(value_of, range(ROWS)))
        print(f"{len(done)} batches of {BATCH:,} rows: {total:,}, and it should be {expected:,}")


if __name__ == "__main__":
    main()
