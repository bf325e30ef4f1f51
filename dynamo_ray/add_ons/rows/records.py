"""Lists and removes the records of tables, whose contents are the business of catalog.py.

The clients import this module for `delete_prefix`, so it imports neither them nor pyarrow.
"""

import json
from contextlib import suppress
from typing import Any

from dynamo_ray.add_ons.keys import COLUMNS_PREFIX
from dynamo_ray.errors import ConditionFailedError

Client = Any  # an AsyncClient without a codec


def codec_in(record: bytes | None) -> str:
    """Return the codec that a table's record names, or "" if it is damaged or names none."""
    with suppress(ValueError, LookupError, TypeError, RecursionError):
        return str(json.loads(record or b"")["codec"])
    return ""


def columns_in(record: bytes | None) -> set[str]:
    """Return the names of the columns in a table's record, or none if it is damaged."""
    with suppress(ValueError, LookupError, TypeError, RecursionError):
        return set(json.loads(record or b"")["columns"])
    return set()


async def tables_within(client: Client, prefix: bytes) -> list[bytes]:
    """Return the prefixes of the recorded tables that begin with `prefix`."""
    # Ordinary keys must stay usable while some exact keys are unavailable.
    names = client.exact.keys(COLUMNS_PREFIX + prefix, partial=True)
    return [name.removeprefix(COLUMNS_PREFIX) async for name in names]


async def forget_if_empty(client: Client, table: bytes) -> None:
    """Remove the record of the table with the prefix `table`, unless it has rows."""
    found = await client.exact.get(COLUMNS_PREFIX + table)
    if found.found and not await has_rows(client, table):
        with suppress(ConditionFailedError):  # another job has written rows meanwhile
            await client.exact.delete(COLUMNS_PREFIX + table, if_version=found.version)


async def has_rows(client: Client, prefix: bytes) -> bool:
    # The prefix itself is the key of no row, unless of an enclosing table.
    return bool([key async for key in client.keys(prefix, limit=2) if key != prefix])
