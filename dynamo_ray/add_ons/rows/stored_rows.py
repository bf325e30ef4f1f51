"""Tells the codec and the columns of a stored row from its bytes. It runs no code of a pickle."""

import pickletools
import re
from collections.abc import Iterable, Set
from contextlib import suppress
from typing import Any

from dynamo_ray.add_ons.rows.records import Client, tables_within
from dynamo_ray.codecs import codec
from dynamo_ray.codecs.objects import MAGIC
from dynamo_ray.errors import DynamoError

SAMPLE_KEYS = 20
_STARTS = re.compile(
    rb"(?P<objects>%b)|(?P<json>\s*\{)|(?P<cloudpickle>\x80[\x02-\x05])|(?P<msgpack>[\x81-\x8f\xde])"
    % MAGIC
)


def codec_of(value: bytes) -> str:
    """Return the codec whose rows begin like `value`, or "". A class gives "objects"."""
    return (found.lastgroup or "") if (found := _STARTS.match(value)) else ""


def columns_of(value: bytes, known: Set[str]) -> Set[str]:
    """Return the names of a row's columns, or none if `value` is no row.

    A pickle counts as a row only if it mentions all the `known` columns.
    """
    name: Any = codec_of(value)
    with suppress(ValueError, TypeError, RecursionError, ImportError, DynamoError):
        if name == "cloudpickle":
            texts = {text for _, text, _ in pickletools.genops(value) if type(text) is str}
            return known if known <= texts else set()
        if name and isinstance(row := codec(name).decode(value), dict):
            return row.keys()
    return set()


def is_row(value: bytes, prefix: bytes, known: Set[str]) -> bool:
    """Return whether a value is a row of the table with `prefix` and the `known` columns."""
    names = columns_of(value, known)
    # A table without a prefix shares the cluster with all other keys.
    return 2 * len(names & known) > (0 if prefix else len(names))


async def first_codecs(
    client: Client, prefix: bytes, known: Set[str], others: Iterable[bytes] = ()
) -> set[str]:
    """Return the codecs that a table's first rows look like, for a record that does not tell.

    It skips the rows of nested tables: those that are recorded, and those among `others`.
    """
    tables = {*await tables_within(client, prefix), *others} - {prefix}
    inner = tuple(sorted(one for one in tables if one.startswith(prefix)))
    for after in prefix or None, *(one + b"\xff" for one in inner):
        rows = client.scan(prefix, after=after, limit=SAMPLE_KEYS, partial=True)
        values = [x async for key, one in rows if not key.startswith(inner) for x in one.values]
        if found := {codec_of(value) for value in values if is_row(value, prefix, known)}:
            return found
    return set()
