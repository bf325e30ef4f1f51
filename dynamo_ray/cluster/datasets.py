"""Ray Data integration: read a cluster into a Dataset, or write a Dataset to a cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from functools import partial
from numbers import Integral
from typing import TYPE_CHECKING, Any, Unpack, cast

import pyarrow as pa

from dynamo_ray.admin.scan import open_reader
from dynamo_ray.client.arguments import (
    Key,
    bool_of,
    key_bytes,
    quorum_of,
    timeout_of,
    ttl_ms_of,
    value_bytes,
)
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
from dynamo_ray.client.options import PutOptions
from dynamo_ray.client.results import shown_at
from dynamo_ray.cluster.connecting import (
    ConnectArguments,
    admin_session,
    connect_args,
    iterate,
    open_async,
    run_in_thread,
    with_address,
)
from dynamo_ray.codecs import Codec, CodecLike, CodecName
from dynamo_ray.codecs import codec as codec_named
from dynamo_ray.codecs.add_ons import SHARED
from dynamo_ray.errors import (
    BadRequestError,
    BatchError,
    ConflictError,
    DynamoError,
    WrongTypeError,
)
from dynamo_ray.resolvers import Sibling, conflict_of, resolved_bytes
from dynamo_ray.rows import catalog
from dynamo_ray.rows.column_types import ColumnTypes, types_of
from dynamo_ray.rows.encoding import Unreadable
from dynamo_ray.rows.row_codecs import row_converter, row_encoder
from dynamo_ray.rows.writing import key_columns, keys_of, python_cells, row_items

if TYPE_CHECKING:  # it needs numpy, which only Ray Data brings
    from dynamo_ray.rows.reading import TableBuilder

AnyCodec = CodecName | type[Any] | Codec[Any] | CodecLike[Any]
# With keys and values, these codecs pass bytes to a resolver, and let pyarrow choose the types.
BASIC_CODECS = (None, "bytes", "utf8", "json", "msgpack", "arrow", "cloudpickle")
JSON_ROWS = (None, "json")
KEY_AND_VALUE = ("key", "value")
TABLE_ROWS = 4096
TABLE_BYTES = 8 << 20
ERROR, LIST = "error", "list"
BYTES = frozenset(("binary", "large_binary", "binary_view", "fixed_size_binary"))


@dataclass(frozen=True, slots=True)
class ReadSpec:
    arguments: ConnectArguments
    siblings: str | Callable[..., Any]
    codec: AnyCodec | None
    prefix: bytes = b""
    rows: TableBuilder | None = None  # for whole rows, instead of keys and values

    @property
    def decodes(self) -> bool:
        return self.codec not in (None, "bytes")

    @property
    def schema(self) -> pa.Schema | None:
        if self.codec is not None or self.rows:
            return None
        value = pa.list_(pa.binary()) if self.siblings == LIST else pa.binary()
        return pa.schema([pa.field("key", pa.binary()), pa.field("value", value)])


@dataclass(frozen=True, slots=True)
class WriteSpec:
    arguments: ConnectArguments
    columns: tuple[str, str]
    codec: AnyCodec | None
    options: WriteOptions
    prefix: bytes = b""
    key: tuple[str, ...] = ()  # for whole rows, instead of `columns`


def read_dataset(
    cluster: str | None = None,
    *,
    address: str | Sequence[str] | None = None,
    token: str | None = None,
    siblings: str | Callable[..., Any] = ERROR,
    codec: AnyCodec | None = None,
    tasks: int | None = None,
    prefix: Key = b"",
    key: str | Sequence[str] | None = None,
    schema: pa.Schema | None = None,
) -> Any:
    """Return a Ray Dataset of a cluster's whole rows, or of its keys and values.

    With `key`, the name of the key column (or several), each value is a row, whose columns have the
    types that `write_dataset` recorded. `schema` gives the types of any columns, for rows of `load`
    or of a client. Without `key`, the columns are `key` and `value`, as bytes.

    Identify the cluster by name, or by address and token. Deleted and expired keys are skipped.
    `siblings` says what to do with concurrent values: "error" raises ConflictError, "list" makes
    `value` a list, and a resolver merges them. `codec` decodes the values, as for `connect`.
    `prefix` selects the keys that begin with it. `tasks` is the number of read tasks; the default
    is chosen by Ray Data, or is one per CPU if `prefix` is given.

    The dataset contains each key once, and includes every write that W nodes acknowledged before
    the read began, even if nodes fail or join. If too few nodes answer to guarantee that,
    UnavailableError is raised. The dataset is lazy: each pass over it reads the cluster again.
    Errors from a codec or resolver name the key. Needs `pip install 'ray[data]'`.

    A shared set, dict or flag is one encoded value, which `write_dataset` can copy. Any codec but
    "bytes" decodes it into a frozenset, dict or bool. If it is damaged or has a newer format, its
    siblings stay bytes, and each gets a row of its own unless `siblings` is "list".
    """
    if siblings not in (ERROR, LIST) and not callable(siblings):
        raise BadRequestError(
            f'siblings must be "error", "list" or a resolver function, not {siblings!r}'
        )
    codec = _resolved(codec)
    if tasks is not None and (not isinstance(tasks, Integral) or tasks < 1):
        raise BadRequestError(f"tasks must be an integer of at least 1, not {tasks!r}")
    blocks, key_prefix = None if tasks is None else int(tasks), key_bytes(prefix)
    names = _key_names(key)
    if names and siblings == LIST:
        raise BadRequestError('a row cannot hold siblings="list"; pass a resolver, or omit key=')
    if schema is not None and not (names and isinstance(schema, pa.Schema)):
        raise BadRequestError("schema must be a pyarrow.Schema, and needs key= to read whole rows")
    read = ReadSpec(
        arguments := arguments_for_tasks(cluster, address, token), siblings, codec, key_prefix
    )
    from dynamo_ray.actors.datasets import dataset_of

    if names:
        read = run_in_thread(_of_rows(read, names, types_of(schema or ())))
    partitions = run_in_thread(_partitions(arguments))
    return dataset_of(
        partial(tables, read), partitions, read.schema, blocks, bool(key_prefix), cluster
    )


def write_dataset(
    dataset: Any,
    cluster: str | None = None,
    *,
    address: str | Sequence[str] | None = None,
    token: str | None = None,
    columns: tuple[str, str] = KEY_AND_VALUE,
    key: str | Sequence[str] | None = None,
    prefix: Key = b"",
    codec: AnyCodec | None = None,
    **manner: Unpack[PutOptions],
) -> Tally:
    """Write every row of a Ray Dataset to a cluster; return the counts of objects and bytes.

    With `key`, the name of the key column (or several), each whole row is stored: as JSON, like
    `dynamo-ray load` does, or encoded by `codec`. The column types are recorded for `read_dataset`.
    Without `key`, `columns` names the key column and the value column (bytes, or objects for
    `codec` to encode). Keys such as numbers and dates become text, and `prefix` is put before them.

    `manner` takes the write options ttl_s, w, strict and timeout_s. Existing values are
    overwritten. If several rows have the same key, any of them may win. Transient errors are
    retried. If Ray reruns a task whose process died, its rows are written again.

    If rows fail, for example because of a null, the others are still written. BatchError then lists
    the first thousand failed keys, and its `results["objects"]` counts the rows written. If the
    cluster accepts nothing for 20 s, BatchError is raised and the remaining rows are skipped.
    """
    codec = _resolved(codec)
    if not isinstance(columns, list | tuple) or [*map(type, columns)] != [str, str]:
        raise WrongTypeError(
            'columns must be the names of the key column and the value column, such as ("id",'
            f' "blob"), not {columns!r}; to store whole rows, pass key="id"'
        )
    columns, options = (columns[0], columns[1]), _options(dict(manner))
    names, key_prefix = _key_names(key), key_bytes(prefix)
    if names and columns != KEY_AND_VALUE:
        raise BadRequestError("pass key= to store whole rows, or columns= for one column, not both")
    check_dataset(dataset, columns, codec is not None, names)
    arguments = arguments_for_tasks(cluster, address, token)
    writing = WriteSpec(arguments, columns, codec, options, key_prefix, names)
    from dynamo_ray.actors.datasets import write_to

    if names:
        run_in_thread(_forget_unused_types(writing))
    return sum_counts(write_to(dataset, partial(write_tables, writing)))


def _resolved(codec: AnyCodec | None) -> AnyCodec | None:
    """Resolve `codec` in the driver, since Ray tasks may be unable to evaluate type annotations."""
    if codec is None:
        return None
    found = codec_named(codec)
    name = cast(CodecName, found.name)
    return name if name in BASIC_CODECS and found == codec_named(name) else found


def _key_names(key: Any) -> tuple[str, ...]:
    names = tuple(key) if isinstance(key, list | tuple) else (key,)
    if key is not None and not (names and all(isinstance(name, str) for name in names)):
        raise WrongTypeError(f"key must be the name of a column, or a list of names, not {key!r}")
    return () if key is None else tuple(dict.fromkeys(names))


async def _forget_unused_types(writing: WriteSpec) -> None:
    async with await open_async(writing.arguments) as client:
        await catalog.forget_if_unused(client, writing.prefix)


async def _of_rows(read: ReadSpec, key: tuple[str, ...], given: ColumnTypes) -> ReadSpec:
    from dynamo_ray.rows.reading import TableBuilder, json_row

    is_json = read.codec in JSON_ROWS
    async with await open_async(read.arguments) as client:
        recorded, prefixes = await catalog.recorded(client, read.prefix, key, is_json)
    codec = codec_named("json")._replace(decode=json_row) if is_json else read.codec
    rows = TableBuilder(key, prefixes, is_json, recorded, given, row_converter(codec))
    return replace(read, rows=rows, codec=codec)


def sum_counts(parts: Iterable[Tally]) -> Tally:
    """Add up the counts of all write tasks. Raises BatchError if any row failed."""
    total = Tally()
    for tally in parts:
        total.objects += tally.objects
        total.bytes += tally.bytes
        total.retried += tally.retried
        total.refused += tally.refused
        for key, error in tally.failures.items():
            if len(total.failures) < MAX_REFUSALS:
                total.failures[key] = error
    if total.refused:
        raise _batch_error(total)
    return total


def tables(read: ReadSpec, partitions: Sequence[int]) -> Iterator[pa.Table]:
    """Read these partitions of a cluster, and yield their keys and values as Arrow tables."""
    return iterate(_tables(read, partitions))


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


async def _write_rows(client: AsyncClient, writing: WriteSpec, given: Iterable[pa.Table]) -> Tally:
    key, prefix, is_json = writing.key, writing.prefix, writing.codec in JSON_ROWS
    encode = None if is_json else row_encoder(writing.codec, key)
    recorded: list[ColumnTypes] = []

    async def parts() -> AsyncIterator[Iterable[Item | Failure]]:
        for table in filter(len, given):
            names = table.column_names
            try:
                if problem := missing_column("row", names, key_columns(key, names)):
                    raise WrongTypeError(problem)
                # The types go first, so that no row is ever stored without them.
                if (types := types_of(table.schema)) not in recorded:
                    await catalog.record(client, prefix, types, is_json)
                    recorded.append(types)
            except WrongTypeError as error:
                for batch in table.to_batches(TABLE_ROWS):
                    keys = keys_of(batch, key, prefix)
                    yield [Failure(one if type(one) is bytes else None, error) for one in keys]
            else:
                yield row_items(table, key, prefix, encode)

    tally = await write_all(client, parts(), writing.options, lambda tally: None)
    # Another job may have deleted the types, if it found no rows yet.
    for types in recorded if tally.stopped is None else ():
        await catalog.record(client, prefix, types, is_json)
    return tally


def _batch_error(tally: Tally) -> BatchError:
    attempted = tally.objects + tally.refused
    text = f"{tally.refused:,} of {attempted:,} keys failed"
    if tally.stopped is not None:
        text = f"nothing could be written for {RETRY_FOR_S:.0f} s, and the rest was not tried"
    return BatchError(tally.failures, {"objects": tally.objects}, text)


def _options(given: dict[str, Any]) -> WriteOptions:
    known = [one.name for one in fields(WriteOptions)]
    for name in given:
        if name not in known:
            raise WrongTypeError(
                f"write_dataset has no option {name!r}; its options are {', '.join(known)}"
            )
    options = WriteOptions(**given)
    ttl_ms_of(options.ttl_s)
    if options.timeout_s is not None:
        timeout_of(options.timeout_s)
    if options.w is not None:
        quorum_of("w", options.w)
    return replace(options, strict=bool_of("strict", options.strict))


def check_dataset(
    dataset: Any, columns: tuple[str, str], is_coded: bool, key: Sequence[str] = ()
) -> None:
    """Raise BadRequestError unless `dataset` is a Ray Dataset with usable key and value `columns`.

    Values must be bytes, unless a codec will encode them (`is_coded`). For whole rows, only the
    columns of the `key` are checked.
    """
    if not hasattr(dataset, "write_datasink"):
        raise WrongTypeError(
            f"write_dataset takes a Ray Dataset, not {type(dataset).__name__};"
            " create one with ray.data.from_pandas, from_arrow or from_items"
        )
    schema = dataset.schema(fetch_if_missing=False)
    if schema is None:
        return
    wanted = key_columns(key, schema.names) or columns
    if problem := missing_column("dataset", schema.names, wanted):
        raise BadRequestError(problem + "; to store whole rows, pass key=" * (not key))
    value = dict(zip(schema.names, schema.types, strict=True)).get(columns[1])
    if not (key or is_coded) and _is_wrong_type(value, BYTES):
        raise WrongTypeError(
            f"the value column {columns[1]!r} has type {value}, but values must be bytes; convert"
            " the column, or pass codec= to encode it"
        )


def missing_column(what: str, names: Sequence[str], wanted: Sequence[str]) -> str:
    name = next((name for name in wanted if name not in names), None)
    return "" if name is None else f"the {what} has no column {name!r}; it has {', '.join(names)}"


def _is_wrong_type(kind: Any, wanted: frozenset[str]) -> bool:
    if not isinstance(kind, pa.DataType) or isinstance(kind, pa.BaseExtensionType):
        return False
    if pa.types.is_dictionary(kind):
        kind = kind.value_type
    return not pa.types.is_null(kind) and str(kind).partition("[")[0] not in wanted


def arguments_for_tasks(
    cluster: str | None, address: str | Sequence[str] | None, token: str | None
) -> ConnectArguments:
    arguments = connect_args(cluster, address, token, None, "server", "wire", {})
    return with_address(arguments) if arguments.address is None else arguments


async def _partitions(arguments: ConnectArguments) -> int:
    async with admin_session(arguments) as (session, _):
        return session.config.settings.partitions


async def _tables(read: ReadSpec, partitions: Sequence[int]) -> AsyncGenerator[pa.Table, None]:
    async with admin_session(read.arguments) as (session, credentials):
        async with open_reader(session, credentials) as reader:
            keys: list[bytes] = []
            values: list[Any] = []
            size, has_shared = 0, False
            for partition in partitions:
                async for rows in reader.states(partition, read.prefix):
                    now_ms = time.time_ns() // 1_000_000
                    for key, state in zip(rows.keys, rows.states, strict=True):
                        if not (siblings := shown_at(state, now_ms)):
                            continue
                        shared = sum(SHARED.matches(one.value) for one in siblings)
                        for value in _values(read, key, siblings, shared):
                            keys.append(key)
                            values.append(value)
                        size += len(key) + sum(len(one.value) for one in siblings)
                        has_shared |= shared > 0
                    if len(keys) >= TABLE_ROWS or size >= TABLE_BYTES:
                        yield _table(read, keys, values, has_shared)
                        keys, values, size, has_shared = [], [], 0, False
            if keys:
                yield _table(read, keys, values, has_shared)


def _values(read: ReadSpec, key: bytes, siblings: Sequence[Sibling], shared: int) -> list[Any]:
    """Return one value per dataset row of a key. `shared` counts its siblings that are CRDTs."""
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
        from dynamo_ray.actors.object_column import object_column

        return pa.table({"key": pa.array(keys, pa.binary()), "value": object_column(values)})
    if read.codec in BASIC_CODECS:
        with suppress(pa.ArrowException, OverflowError):
            return pa.table({"key": pa.array(keys, pa.binary()), "value": values})
    from dynamo_ray.rows.arrays import inferred_array

    return pa.table({"key": pa.array(keys, pa.binary()), "value": inferred_array(values)})


def _items(writing: WriteSpec, given: Iterable[pa.Table]) -> Iterator[Item | Failure]:
    key_column, value_column = writing.columns
    encode = row_encoder(writing.codec) if writing.codec is not None else value_bytes
    previous = None
    for table in given:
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
