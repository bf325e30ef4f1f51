"""The interface to Ray Data: a source and a sink that read and write blocks in Ray tasks."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import pyarrow as pa
import ray

from dynamo_ray.actors.ray_cluster.attaching import attach_ray
from dynamo_ray.actors.ray_cluster.process_state import wanted_address
from dynamo_ray.actors.ray_cluster.ray_selection import attach_to_ray_of, ensure
from dynamo_ray.profiles.files import LOCAL_ADDRESS

try:
    import ray.data as ray_data
    from ray.data.block import BlockAccessor, BlockMetadata
except ImportError as error:  # pandas and numpy are installed only with the extra
    raise ImportError(
        f"Ray Data cannot be imported ({error}); run `pip install 'ray[data]'`"
    ) from error

Read = Callable[[Sequence[int]], Iterator[pa.Table]]
Write = Callable[[Iterable[pa.Table]], Any]


class ClusterSource(ray_data.Datasource):
    def __init__(self, read: Read, partitions: int, schema: pa.Schema | None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._read = read
        self._partitions = partitions
        self._schema = schema

    def get_name(self) -> str:
        return "DynamoRay"

    def estimate_inmemory_data_size(self) -> int | None:
        return None

    def get_read_tasks(
        self, parallelism: int, per_task_row_limit: int | None = None, data_context: Any = None
    ) -> list[Any]:
        shares = max(1, min(parallelism, self._partitions))
        unknown = BlockMetadata(num_rows=None, size_bytes=None, input_files=None, exec_stats=None)
        return [
            ray_data.ReadTask(
                partial(self._read, range(i, self._partitions, shares)),
                unknown,
                schema=self._schema,
                per_task_row_limit=per_task_row_limit,
            )
            for i in range(shares)
        ]


class ClusterSink(ray_data.Datasink[Any]):
    def __init__(self, write: Write) -> None:
        super().__init__()
        self._write = write
        self.results: list[Any] = []

    def get_name(self) -> str:
        return "DynamoRay"

    def write(self, blocks: Iterable[Any], ctx: Any) -> Any:
        return self._write(BlockAccessor.for_block(block).to_arrow() for block in blocks)

    def on_write_complete(self, write_result: Any) -> None:
        self.results = list(write_result.write_returns)


def dataset_of(
    read: Read,
    partitions: int,
    schema: pa.Schema | None,
    tasks: int | None,
    is_small: bool,
    cluster: str | None = None,
) -> Any:
    """Return a Ray Dataset whose read tasks each call `read` on a share of the partitions.

    `tasks` is the number of read tasks. If it is None, there is one task per CPU when little data
    is expected (`is_small`); otherwise Ray Data chooses the number.
    """
    if wanted_address(None) == LOCAL_ADDRESS:  # the tasks can run in any Ray cluster
        ensure(None)
    elif cluster is not None and not ray.is_initialized():
        attach_to_ray_of(cluster, None)
    attach_ray()
    if tasks is None and is_small:
        resources: dict[str, float] = ray.cluster_resources()
        tasks = max(1, int(resources.get("CPU", 1)))
    source = ClusterSource(read, partitions, schema)
    return ray_data.read_datasource(source, override_num_blocks=tasks)


def write_to(dataset: Any, write: Write) -> list[Any]:
    sink = ClusterSink(write)
    dataset.write_datasink(sink)
    return sink.results
