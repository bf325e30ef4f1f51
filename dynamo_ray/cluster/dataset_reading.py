"""The Ray tasks of `read_dataset`, which turn a cluster's partitions into Arrow tables."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from dynamo_ray.add_ons.rows import catalog
from dynamo_ray.add_ons.rows.column_types import ColumnTypes
from dynamo_ray.add_ons.rows.row_codecs import row_converter
from dynamo_ray.admin.scan import Reader, open_reader
from dynamo_ray.client.results import shown_at
from dynamo_ray.client.transport.session import Session
from dynamo_ray.cluster.connecting import ConnectArguments, admin_session, iterate, open_async
from dynamo_ray.codecs import Codec, CodecLike, CodecName
from dynamo_ray.codecs import codec as codec_named
from dynamo_ray.codecs.add_ons import SHARED
from dynamo_ray.core.scan.partition_scan import lacking_writes
from dynamo_ray.errors import ConflictError, DynamoError, UnavailableError, WrongTypeError, reword
from dynamo_ray.resolvers import Sibling, conflict_of, resolved_bytes
from dynamo_ray.wire.keys import Credentials

if TYPE_CHECKING:  # it needs numpy, which only Ray Data brings
    from dynamo_ray.add_ons.rows.reading import TableBuilder

AnyCodec = CodecName | type[Any] | Codec[Any] | CodecLike[Any]
# With keys and values, these codecs pass bytes to a resolver, and let pyarrow choose the types.
BASIC_CODECS = (None, "bytes", "utf8", "json", "msgpack", "arrow", "cloudpickle")
JSON_ROWS = (None, "json")
TABLE_ROWS = 4096
TABLE_BYTES = 8 << 20
DRIVER_BLOCKS = 2  # so few rows are read sooner than a Ray job starts
ERROR, LIST = "error", "list"


@dataclass(frozen=True, slots=True)
class ReadSpec:
    arguments: ConnectArguments
    siblings: str | Callable[..., Any]
    codec: AnyCodec | None
    prefix: bytes = b""
    rows: TableBuilder | None = None  # for whole rows, instead of keys and values
    may_be_partial: bool = False

    @property
    def decodes(self) -> bool:
        return self.codec not in (None, "bytes")

    @property
    def schema(self) -> pa.Schema | None:
        if self.codec is not None or self.rows:
            return None
        value = pa.list_(pa.binary()) if self.siblings == LIST else pa.binary()
        return pa.schema([pa.field("key", pa.binary()), pa.field("value", value)])


async def for_whole_rows(read: ReadSpec, key: tuple[str, ...], given: ColumnTypes) -> ReadSpec:
    from dynamo_ray.add_ons.rows.reading import TableBuilder, json_row

    is_json = read.codec in JSON_ROWS
    async with await open_async(read.arguments) as client:
        await catalog.check_exists(client, read.prefix)
        recorded, prefixes, others = await catalog.recorded(client, read.prefix, key, is_json)
    codec = codec_named("json")._replace(decode=json_row) if is_json else read.codec
    rows = TableBuilder(key, prefixes, is_json, recorded, given, row_converter(codec, key), others)
    return replace(read, rows=rows, codec=codec)


def tables(read: ReadSpec, partitions: Sequence[int]) -> Iterator[pa.Table]:
    """Read these partitions of a cluster, and yield their keys and values as Arrow tables."""
    return iterate(_tables(read, partitions, _values, _table))


def with_one_schema(read: ReadSpec, partitions: int, in_tasks: Callable[..., Any]) -> ReadSpec:
    """Read all rows once, and return `read` with the column types that hold them all.

    The recorded types are not enough, because `put`, `update` and `load` do not change them.
    `in_tasks` makes a Dataset from a function like `tables`.
    """
    from dynamo_ray.add_ons.rows.inference import Found

    assert read.rows is not None
    found = None
    with suppress(UnavailableError):  # the tasks may reach nodes that the driver cannot
        first = list(islice(_found_types(read, range(partitions)), DRIVER_BLOCKS))
        if len(first) < DRIVER_BLOCKS:
            found = [row for table in first for row in table.to_pylist()]
    if found is None:
        found = in_tasks(partial(_found_types, read)).iter_rows()
    blocks = ({n: Found(*one) for n, one in json.loads(row["found"]).items()} for row in found)
    return replace(read, rows=replace(read.rows, columns=read.rows.columns_of(blocks)))


def _found_types(read: ReadSpec, partitions: Sequence[int]) -> Iterator[pa.Table]:
    """Yield one row for each block, which describes its columns.

    An unreadable row is left to the pass that returns it, since it may be mended by then.
    """

    def readable(*arguments: Any) -> list[Any]:
        with suppress(DynamoError, ValueError):
            return _values(*arguments)
        return []

    def describe(read: ReadSpec, keys: list[bytes], values: list[Any], _: bool) -> pa.Table:
        assert read.rows is not None
        return pa.table({"found": [json.dumps(read.rows.found_in(keys, values))]})

    return iterate(_tables(read, partitions, readable, describe))


@asynccontextmanager
async def _reader(
    read: ReadSpec, session: Session, credentials: Credentials
) -> AsyncIterator[Reader]:
    async with open_reader(session, credentials, must_be_whole=not read.may_be_partial) as reader:
        try:
            yield reader
        except UnavailableError as error:
            if reader.is_partial and not read.may_be_partial:
                why = f"the dataset {lacking_writes(reader.missing_names)}"
                reword(error, why, "start those nodes, or pass partial=True to accept that")
            raise


async def _tables(
    read: ReadSpec,
    partitions: Sequence[int],
    values_of: Callable[..., list[Any]],
    table_of: Callable[..., pa.Table],
) -> AsyncGenerator[pa.Table]:
    async with admin_session(read.arguments) as (session, credentials):
        async with _reader(read, session, credentials) as reader:
            keys: list[bytes] = []
            values: list[Any] = []
            size, has_shared, clock = 0, False, await reader.clock()
            for partition in partitions:
                async for rows in reader.states(partition, read.prefix):
                    now_ms = clock()
                    for key, state in zip(rows.keys, rows.states, strict=True):
                        if not (siblings := shown_at(state, now_ms)):
                            continue
                        if not _is_own(read, key, siblings):
                            continue
                        shared = sum(SHARED.matches(one.value) for one in siblings)
                        for value in values_of(read, key, siblings, shared):
                            keys.append(key)
                            values.append(value)
                        size += len(key) + sum(len(one.value) for one in siblings)
                        has_shared |= shared > 0
                    if len(keys) >= TABLE_ROWS or size >= TABLE_BYTES:
                        yield table_of(read, keys, values, has_shared)
                        keys, values, size, has_shared = [], [], 0, False
            if keys:
                yield table_of(read, keys, values, has_shared)


def _is_own(read: ReadSpec, key: bytes, siblings: Sequence[Sibling]) -> bool:
    # What may be another table's value is never unpickled, so only its key decides.
    decoded = dict if read.codec == "cloudpickle" else partial(_value, read, key, siblings[:1])
    return read.rows is None or read.rows.owns(key, decoded)


def _values(read: ReadSpec, key: bytes, siblings: Sequence[Sibling], shared: int) -> list[Any]:
    """Return one value for each Dataset row that `key` produces. Normally there is one row.

    `shared` is the number of CRDT states in `siblings`. More than one means that they could not be
    merged. All siblings are then returned undecoded: one per row, or as a list if `read` says so.
    """
    if shared > 1:  # they could not be merged, and a resolver would drop some of their changes
        stored = [one.value for one in siblings]
        return [stored] if read.siblings == LIST else stored
    return [_value(read, key, siblings)]


def _decoded(codec: AnyCodec, value: Any) -> Any:
    if not (isinstance(value, bytes) and SHARED.matches(value)):
        return codec_named(codec).decode(value)
    try:
        return SHARED.contents(value)
    except WrongTypeError:
        return value


def _value(read: ReadSpec, key: bytes, siblings: Sequence[Sibling]) -> Any:
    decode: Any = partial(_decoded, read.codec) if read.codec and read.decodes else bytes
    try:
        if read.siblings == LIST:
            return [decode(one.value) for one in siblings]
        if len(siblings) == 1:
            return decode(siblings[0].value)
        if callable(read.siblings) and (read.rows or read.codec not in BASIC_CODECS):
            if len({one.value for one in siblings}) == 1:
                return decode(siblings[0].value)
            return read.siblings([one._replace(value=decode(one.value)) for one in siblings])
        if callable(read.siblings):
            merged: Any = read.siblings(siblings)
            # Some codecs, such as JSON, can also decode text.
            is_text = read.decodes and isinstance(merged, str)
            return decode(merged if is_text else resolved_bytes(merged))
        raise conflict_of(siblings, key)
    except ConflictError as error:
        raise ConflictError(error.siblings, key) from None
    except Exception as error:
        error.add_note(f"This happened at the key {key[:100]!r}.")
        raise


def _table(read: ReadSpec, keys: list[bytes], values: list[Any], has_shared: bool) -> pa.Table:
    if read.rows:
        return read.rows.table(keys, values)
    if read.schema is not None:
        return pa.table([pa.array(keys, pa.binary()), values], schema=read.schema)
    if has_shared and read.decodes:
        # No Arrow type fits sets, dicts and flags beside each other, or beside plain values.
        from dynamo_ray.actors.ray_data.object_column import object_column

        return pa.table({"key": pa.array(keys, pa.binary()), "value": object_column(values)})
    if read.codec in BASIC_CODECS:
        with suppress(pa.ArrowException, OverflowError):
            return pa.table({"key": pa.array(keys, pa.binary()), "value": values})
    from dynamo_ray.add_ons.rows.inference import inferred_array

    return pa.table({"key": pa.array(keys, pa.binary()), "value": inferred_array(values)})
