"""Ray Data integration: read a cluster into a Dataset, or write a Dataset to a cluster."""

import functools
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import fields, replace
from numbers import Integral
from typing import Any, Unpack, cast

import pyarrow as pa

from dynamo_ray.add_ons.rows import catalog
from dynamo_ray.add_ons.rows.column_types import types_of
from dynamo_ray.add_ons.rows.row_codecs import row_converter
from dynamo_ray.add_ons.rows.writing import key_columns
from dynamo_ray.admin.scan import warn_of_partial_result
from dynamo_ray.admin.status import status
from dynamo_ray.client.arguments import Key, bool_of, key_bytes, quorum_of, timeout_of, ttl_ms_of
from dynamo_ray.client.bulk_write import Tally, WriteOptions
from dynamo_ray.client.options import PutOptions
from dynamo_ray.cluster.connecting import (
    ConnectArguments,
    admin_session,
    connect_args,
    open_async,
    run_in_thread,
    with_address,
)
from dynamo_ray.cluster.connecting.arguments import hint_of
from dynamo_ray.cluster.dataset_reading import (
    BASIC_CODECS,
    ERROR,
    LIST,
    AnyCodec,
    ReadSpec,
    for_whole_rows,
    tables,
    with_one_schema,
)
from dynamo_ray.cluster.dataset_writing import WriteSpec, missing_column, sum_counts, write_tables
from dynamo_ray.codecs import CodecName
from dynamo_ray.codecs import codec as codec_named
from dynamo_ray.errors import BadRequestError, DynamoError, WrongTypeError

KEY_AND_VALUE = ("key", "value")
BYTES = frozenset(("binary", "large_binary", "binary_view", "fixed_size_binary"))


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
    partial: bool = False,
) -> Any:
    """Return a Ray Dataset that reads a cluster's data.

    By default, the columns are `key` and `value`, as bytes. If the values are table rows, pass
    `key`, the name of the key column (or several). The columns then have the types that
    `write_dataset` recorded. For rows that `load` or a client wrote, `schema` can give the types.
    With `key`, this call reads the rows once, to find one schema that holds them all. It raises
    BadRequestError if there is no table with that `prefix`.

    Identify the cluster by name, or by address and token. Deleted and expired keys are skipped.
    `siblings` says what to do with concurrent values: "error" raises ConflictError, "list" makes
    `value` a list, and a resolver merges them. `codec` decodes the values, as for `connect`.
    `prefix` selects the keys that begin with it. `tasks` is the number of read tasks; the default
    is chosen by Ray Data, or is one per CPU if `prefix` is given.

    The dataset contains each key once, and includes every write that W nodes acknowledged before
    the read began, even if nodes fail or join. With W or more nodes down, a pass raises
    UnavailableError. With `partial`, it goes on unless W owners of a partition are down, and
    may lack writes and deletes that were not strict. The dataset is lazy: each pass over it reads
    the cluster again. Errors from a codec or resolver name the key. Needs
    `pip install 'ray[data]'`.

    A shared set, dict or flag (a CRDT) is read as one bytes value, which `write_dataset` can copy.
    With a codec other than "bytes", it becomes a frozenset, dict or bool. If the CRDT is damaged or
    too new, its siblings are returned as bytes, one per row unless `siblings` is "list".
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
    partial = bool_of("partial", partial)
    arguments = arguments_for_tasks(cluster, address, token)
    read = ReadSpec(arguments, siblings, codec, key_prefix, may_be_partial=partial)
    from dynamo_ray.actors.ray_data.datasets import dataset_of

    given = types_of(schema or ())
    partitions = run_in_thread(_partitions(read))

    def in_tasks(task: Any) -> Any:
        return dataset_of(task, partitions, read.schema, blocks, bool(key_prefix), cluster)

    if names:
        read = run_in_thread(for_whole_rows(read, names, given))
        read = with_one_schema(read, partitions, in_tasks)
    return in_tasks(functools.partial(tables, read))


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
    from dynamo_ray.actors.ray_data.datasets import write_to

    if names:
        run_in_thread(_prepare_prefix(writing))
    tally = sum_counts(write_to(dataset, functools.partial(write_tables, writing)))
    if names and not tally.objects:
        run_in_thread(_record_empty_table(writing))
    return tally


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


async def _prepare_prefix(writing: WriteSpec) -> None:
    async with await open_async(writing.arguments) as client:
        name = writing.codec_name
        shape = "objects" if name == "custom" and row_converter(writing.codec) else name
        await catalog.prepare(client, writing.prefix, name, shape, writing.key)


async def _record_empty_table(writing: WriteSpec) -> None:
    """Record a table that has got no rows, so that it is read as empty and not as missing."""
    async with await open_async(writing.arguments) as client:
        if writing.prefix not in await catalog.formats(client, writing.prefix):
            await catalog.record(client, writing.prefix, {}, writing.codec_name)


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

    Values must be bytes, unless a codec will encode them (`is_coded`). If `key` is given, `columns`
    is ignored, and the dataset only needs the columns named in `key`.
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
    if not (key or is_coded) and _cannot_be_bytes(value):
        raise WrongTypeError(
            f"the value column {columns[1]!r} has type {value}, but values must be bytes; convert"
            " the column, or pass codec= to encode it"
        )


def _cannot_be_bytes(kind: Any) -> bool:
    if not isinstance(kind, pa.DataType) or isinstance(kind, pa.BaseExtensionType):
        return False
    if pa.types.is_dictionary(kind):
        kind = kind.value_type
    return not pa.types.is_null(kind) and str(kind).partition("[")[0] not in BYTES


def arguments_for_tasks(
    cluster: str | None, address: str | Sequence[str] | None, token: str | None
) -> ConnectArguments:
    arguments = connect_args(cluster, address, token, None, "server", "wire", {})
    if arguments.address and arguments.token:  # the tasks get it sealed, even if no profile has it
        return replace(arguments, token_hint=hint_of(arguments.token))
    return with_address(arguments)


async def _partitions(read: ReadSpec) -> int:
    async with admin_session(read.arguments) as (session, credentials):
        if read.may_be_partial:  # the tasks warn too, but their logs may not reach the caller
            with suppress(DynamoError):
                known = await status(session, credentials)
                is_in_reach = any(one.pid for one in known.nodes)
                if is_in_reach and len(known.absent.nodes) >= known.w:
                    warn_of_partial_result(known.absent.nodes)
        return session.config.settings.partitions
