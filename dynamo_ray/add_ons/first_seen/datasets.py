"""`drop_seen`: removes duplicates from a Ray Dataset, and stays correct if Ray reruns tasks.

1. Duplicates within the Dataset are removed, first per batch and then by a shuffle.
2. The rows are materialized, so that every read of the result has the same keys.
3. `first_seen` records the keys in the cluster. Rows whose keys an earlier call saw are dropped.

In step 3 all tasks share one call id, so that a rerun task does not take its own keys for
duplicates. That also hides duplicates between tasks, which is why step 1 is needed.
"""

import asyncio
from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from dynamo_ray.add_ons.first_seen.client import PreparedCall, digests_of, prepare_call
from dynamo_ray.client.arguments import Key
from dynamo_ray.client.bulk_write import RETRY_FOR_S
from dynamo_ray.client.retries import retried
from dynamo_ray.cluster.connecting import ConnectArguments, open_async
from dynamo_ray.cluster.dataset_writing import missing_column
from dynamo_ray.cluster.datasets import arguments_for_tasks
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.errors import BadRequestError, WrongTypeError

DIGEST, GROUP = "__dynamo_ray_digest", "__dynamo_ray_group"
PARTITION_BYTES = 64 << 20
PARTITION_ROWS = 250_000
GROUPS_PER_PARTITION = 8  # Ray hashes groups to partitions, and several even out their sizes
PAUSE_S = 0.2


def drop_seen(
    dataset: Any,
    cluster: str | None = None,
    *,
    column: str,
    name: Key = "default",
    call_id: Key | None = None,
    address: str | Sequence[str] | None = None,
    token: str | None = None,
) -> Any:
    """Deduplicate a Dataset by the key in `column`, also dropping keys that earlier calls saw.

    The cluster remembers the keys in the set `name`, which `exact.first_seen` also uses. The result
    has the same keys each time it is read, even if Ray reruns a task. If several rows have the
    same key, any one is kept. The order of the rows is not kept.

    This call computes and shuffles `dataset`, but keys are marked as seen only when the result is
    read. If the whole job may be rerun, pass a fixed `call_id`, so that a rerun gets the same keys.
    """
    if not hasattr(dataset, "map_batches"):
        raise WrongTypeError(f"drop_seen takes a Ray Dataset, not {type(dataset).__name__}")
    if not isinstance(column, str):
        raise WrongTypeError(f"column must be the name of one column, not {column!r}")
    call = prepare_call([], name, call_id)
    arguments = arguments_for_tasks(cluster, address, token)
    rows = dataset.materialize()
    if not (count := rows.count()):
        return rows
    if problem := missing_column("dataset", rows.columns(), [column]):
        raise BadRequestError(problem)
    partitions = 1 + max(rows.size_bytes() // PARTITION_BYTES, count // PARTITION_ROWS)
    groups = partitions * GROUPS_PER_PARTITION
    whole_blocks = {"batch_format": "pyarrow", "batch_size": None}
    distinct = (
        rows.map_batches(hashed_rows, fn_args=(column, groups), **whole_blocks)
        .groupby(GROUP, num_partitions=partitions)
        .map_groups(distinct_rows, batch_format="pyarrow")
        .materialize()
    )
    return distinct.map_batches(unseen_rows, fn_args=(arguments, call), **whole_blocks)


def hashed_rows(rows: pa.Table, column: str, groups: int) -> pa.Table:
    """Return one row per key, adding two columns: the key's hash, and a bucket to shuffle by."""
    if problem := missing_column("block", rows.column_names, [column]):
        raise BadRequestError(problem)
    digests = digests_of(rows[column])
    numbers = [int.from_bytes(digest[-4:], "big") % groups for digest in digests]
    rows = rows.append_column(DIGEST, pa.array(digests, pa.binary()))
    return distinct_rows(rows.append_column(GROUP, pa.array(numbers, pa.int64())))


def distinct_rows(rows: pa.Table) -> pa.Table:
    """Drop rows with duplicate keys. Sort by key hash, so that a rerun gives the same order."""
    digests = rows[DIGEST].to_pylist()
    places = {digest: at for at, digest in reversed(list(enumerate(digests)))}
    return rows.take(pa.array([places[digest] for digest in sorted(places)], pa.int64()))


def unseen_rows(rows: pa.Table, arguments: ConnectArguments, call: PreparedCall) -> pa.Table:
    """Mark the rows' keys as seen, and return the rows whose keys no other call saw earlier."""
    flags = asyncio.run(_add_keys(arguments, call._replace(digests=rows[DIGEST].to_pylist())))
    return rows.drop_columns([DIGEST, GROUP]).filter(pa.array(flags, pa.bool_()))


async def _add_keys(arguments: ConnectArguments, call: PreparedCall) -> list[bool]:
    client = await open_async(arguments)
    try:
        return await retried(
            lambda: client.exact._first_seen(call, None), Backoff(PAUSE_S), RETRY_FOR_S
        )
    finally:
        await client.close(0)
