"""The Ray tasks of `write_dataset`, which write Arrow tables to a cluster and count the rows."""

import asyncio
import warnings
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import pyarrow as pa

from dynamo_ray.add_ons.rows import catalog
from dynamo_ray.add_ons.rows.column_types import ColumnTypes, types_of
from dynamo_ray.add_ons.rows.encoding import Unreadable
from dynamo_ray.add_ons.rows.row_codecs import recorded_name, row_encoder
from dynamo_ray.add_ons.rows.writing import key_columns, keys_of, python_cells, row_items
from dynamo_ray.client.arguments import value_bytes
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.bulk_write import (
    MAX_REFUSALS,
    RETRY_FOR_S,
    Failure,
    Item,
    Tally,
    WriteOptions,
    write_all,
)
from dynamo_ray.cluster.connecting import ConnectArguments, open_async
from dynamo_ray.cluster.dataset_reading import BASIC_CODECS, JSON_ROWS, TABLE_ROWS, AnyCodec
from dynamo_ray.codecs.add_ons import SHARED
from dynamo_ray.errors import BadRequestError, BatchError, DynamoError, WrongTypeError, steps


@dataclass(frozen=True, slots=True)
class WriteSpec:
    arguments: ConnectArguments
    columns: tuple[str, str]
    codec: AnyCodec | None
    options: WriteOptions
    prefix: bytes = b""
    key: tuple[str, ...] = ()  # for whole rows, instead of `columns`

    @property
    def codec_name(self) -> str:
        """The name of the codec in the table's record."""
        return "json" if self.codec in JSON_ROWS else recorded_name(self.codec)


def write_tables(writing: WriteSpec, given: Iterable[pa.Table]) -> Tally:
    """Write the rows of Arrow tables to the cluster, and count the written and failed rows."""

    async def write() -> Tally:
        async with await open_async(writing.arguments) as client:
            if writing.key:
                return await _write_rows(client, writing, given)
            items = _items(writing, given)
            return await write_all(client, items, writing.options, lambda tally: None)

    tally = asyncio.run(write())
    if tally.stopped is not None:
        raise _batch_error(tally) from tally.stopped
    return tally


def sum_counts(parts: Iterable[Tally]) -> Tally:
    """Add up the counts of all write tasks. Raises BatchError if any row failed."""
    total = Tally()
    for tally in parts:
        total.objects += tally.objects
        total.bytes += tally.bytes
        total.retried += tally.retried
        total.refused += tally.refused
        total.degraded += tally.degraded
        for key, error in tally.failures.items():
            if len(total.failures) < MAX_REFUSALS:
                total.failures[key] = error
    if total.degraded:
        warnings.warn(
            f"{total.degraded:,} writes were degraded: fewer owners than W took them, so older"
            " values may return when the others are back; strict=True refuses such writes",
            RuntimeWarning,
            stacklevel=3,
        )
    if total.refused:
        raise _batch_error(total)
    return total


async def _write_rows(client: AsyncClient, writing: WriteSpec, given: Iterable[pa.Table]) -> Tally:
    key, prefix, is_json = writing.key, writing.prefix, writing.codec in JSON_ROWS
    encode = None if is_json else row_encoder(writing.codec, key)
    codec = writing.codec_name
    recorded: list[ColumnTypes] = []

    async def parts() -> AsyncIterator[Iterable[Item | Failure]]:
        from dynamo_ray.add_ons.rows.ray_lists import with_lists  # it needs numpy

        for block in filter(len, given):
            table = block if writing.codec == "cloudpickle" else with_lists(block, is_json)
            names = table.column_names
            try:
                if problem := missing_column("row", names, key_columns(key, names)):
                    raise WrongTypeError(problem)
                # The types go first, so that no row is ever stored without them.
                if (types := types_of(table.schema)) not in recorded:
                    await catalog.record(client, prefix, types, codec)
                    recorded.append(types)
            except WrongTypeError as error:
                for batch in table.to_batches(TABLE_ROWS):
                    keys = keys_of(batch, key, prefix)
                    yield [Failure(one if type(one) is bytes else None, error) for one in keys]
            else:
                inner = await catalog.nested(client, prefix)
                steps.note("began to write rows")
                yield map(partial(_unless_within, inner), row_items(table, key, prefix, encode))

    with steps.reported():
        tally = await write_all(client, parts(), writing.options, lambda tally: None)
        # Another job may have deleted the types, if it found no rows yet.
        for types in recorded if tally.stopped is None else ():
            await catalog.record(client, prefix, types, codec)
    return tally


def _unless_within(prefixes: tuple[bytes, ...], item: Item | Failure) -> Item | Failure:
    """Refuse a row whose key belongs to one of the tables with these prefixes."""
    if not (isinstance(item, Item) and item.key[:-1].startswith(prefixes)):
        return item
    other = max(filter(item.key.startswith, prefixes))
    why = f"the key belongs to the table with the prefix {other!r}; {catalog.OVERLAP_ADVICE}"
    return Failure(item.key, BadRequestError(why))


def _batch_error(tally: Tally) -> BatchError:
    attempted = tally.objects + tally.refused
    text = f"{tally.refused:,} of {attempted:,} keys failed"
    if tally.stopped is not None:
        text = f"nothing could be written for {RETRY_FOR_S:.0f} s, and the rest was not tried"
    return BatchError(tally.failures, {"objects": tally.objects}, text)


def missing_column(what: str, names: Sequence[str], wanted: Sequence[str]) -> str:
    name = next((name for name in wanted if name not in names), None)
    return "" if name is None else f"the {what} has no column {name!r}; it has {', '.join(names)}"


def _items(writing: WriteSpec, given: Iterable[pa.Table]) -> Iterator[Item | Failure]:
    from dynamo_ray.add_ons.rows.ray_lists import with_lists  # it needs numpy

    key_column, value_column = writing.columns
    encode = row_encoder(writing.codec) if writing.codec is not None else value_bytes
    previous = None
    for block in given:
        is_kept = writing.codec in (None, "bytes", "cloudpickle")
        table = block if is_kept else with_lists(block, writing.codec in ("json", "msgpack"))
        # Blocks can have different schemas, so each one is checked.
        problem = missing_column("row", table.column_names, writing.columns)
        for batch in table.to_batches(TABLE_ROWS):
            keys = keys_of(batch, [key_column], writing.prefix, may_be_empty=True)
            values = _cells(batch, value_column, writing.codec)
            for key, value in zip(keys, values, strict=True):
                item = _item(key, value, encode, problem)
                if isinstance(item, Item) and SHARED.matches(item.value):
                    # These rows may be siblings that `read_dataset` could not merge.
                    item = item._replace(beside=key == previous or not _is_readable(item.value))
                previous = key
                yield item


def _cells(batch: pa.RecordBatch, column: str, codec: AnyCodec | None) -> list[Any]:
    if column not in batch.schema.names:
        return [None] * batch.num_rows
    array = batch[column]
    return list(array.to_pylist()) if codec in BASIC_CODECS else python_cells(column, array)


def _item(
    key: bytes | DynamoError, value: Any, encode: Callable[[Any], bytes], problem: str
) -> Item | Failure:
    try:
        if problem or type(value) is Unreadable:
            raise BadRequestError(problem or value.why)
        if isinstance(key, DynamoError):
            raise key
        if value is None and encode is value_bytes:
            raise WrongTypeError(
                f"the dataset's row with key {key[:100]!r} has a null value; drop the row, or"
                " set its value to bytes"
            )
        return Item(key, encode(value))
    except DynamoError as error:
        return Failure(key if isinstance(key, bytes) else None, error)


def _is_readable(shared: bytes) -> bool:
    try:
        SHARED.contents(shared)
    except WrongTypeError:
        return False
    return True
