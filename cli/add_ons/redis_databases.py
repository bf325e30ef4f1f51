"""The option --db, and the checks that keep commands from writing keys of no Redis database."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

from dynamo_ray.add_ons.keys import DATABASES_PREFIX, SETS_PREFIX
from dynamo_ray.add_ons.redis.logic.databases import DATABASES, PREFIXES, database_of
from dynamo_ray.add_ons.redis.logic.own_keys import is_in_database, may_be_own
from dynamo_ray.errors import BatchError

from ..exits import UsageError
from ..options import EXACT_KEYS, key_bytes, option

if TYPE_CHECKING:
    from dynamo_ray.client.async_client import AsyncClient
    from dynamo_ray.core.scan.listing import ExactRow

DB = option(
    "Use the exact keys of Redis database N, under the names that its clients use.",
    metavar="N",
    min=0,
    max=DATABASES - 1,
    rich_help_panel=EXACT_KEYS,
)
NUMBERED = range(1, DATABASES)  # the databases whose keys have a prefix
PAGE_KEYS = 100
NO_DATABASE = (
    "no Redis database has keys with this prefix, which is for exact keys of databases 1 to 15"
)
ONLY_EXACT = "this prefix is only for exact keys, those of Redis databases 1 to 15"
USE_DB = "leave it out, and select a database with --db N"
NOTHING_DELETED = (
    "this selects no Redis database, so nothing was deleted; pass --exact, with the prefix "
    f"{DATABASES_PREFIX.decode()}N: for databases 1 to 15, and without it for keys of database 0"
)
OWN_KEY = "the store keeps this key for itself, outside database 0; use --exact in place of --db"


def stored_prefix(database: int | None, prefix: str | None) -> bytes:
    """Return how the stored keys begin that --db and a prefix select."""
    return PREFIXES[database or 0] + key_bytes(prefix or "")


def is_outside_databases(start: bytes, exact: bool) -> bool:
    """Return whether keys that begin with `start` look like a database's, but cannot be."""
    if not start.startswith(DATABASES_PREFIX):
        return False
    return not exact or not (database_of(start) or any(x.startswith(start) for x in PREFIXES))


def why_outside(start: bytes) -> str:
    """Return why `is_outside_databases` holds for `start`."""
    return NO_DATABASE if is_outside_databases(start, True) else ONLY_EXACT


def check_prefix(prefix: str | None, exact: bool, database: int | None) -> None:
    """Raise UsageError if `prefix` is meant to select a database, but does not."""
    start = key_bytes(prefix or "")
    if database is not None and start.startswith(DATABASES_PREFIX):
        raise UsageError("--db already selects the database; leave its prefix out")
    if is_outside_databases(start, exact):
        raise UsageError(f"{why_outside(start)}; {USE_DB}")


def problem_of(key: bytes, exact: bool) -> str:
    """Return why no Redis client could reach a key that looks like a database's, or ""."""
    if not key.startswith(DATABASES_PREFIX):
        return ""
    if not database_of(key) or key in PREFIXES:
        return (
            f"no Redis client could reach this key; use {DATABASES_PREFIX.decode()}N:KEY for "
            "databases 1 to 15, and only KEY for database 0"
        )
    return "" if exact else "Redis clients can reach only exact keys; add --exact"


def check_key(key: str, exact: bool = True) -> None:
    """Raise UsageError if a command must not create `key`."""
    if problem := problem_of(key_bytes(key), exact):
        raise UsageError(problem)


def named_rows(database: int, rows: list[ExactRow]) -> list[ExactRow]:
    """Return the rows that belong to a database, with the keys that its clients use."""
    return [
        row._replace(key=row.key.removeprefix(PREFIXES[database]))
        for row in rows
        if is_in_database(database, row.key, row.value)
    ]


class Destination:
    """Decides under which key `load` stores each row.

    database  the database that gets the rows; None if each stays in the one that it came from
    prefix    the text that goes before each key, within that database
    origin    the database that the first row came from; 0 if its key has no database's prefix
    """

    def __init__(self, prefix: bytes, exact: bool = False, database: int | None = None) -> None:
        if database is None and exact and (typed := database_of(prefix)):
            database, prefix = typed, prefix.removeprefix(PREFIXES[typed])
        self.database, self.prefix, self._exact = database, prefix, exact
        self.origin: int | None = None

    def stored(self, key: bytes) -> bytes:
        if not self._exact or self.prefix.startswith(DATABASES_PREFIX):
            return PREFIXES[self.database or 0] + self.prefix + key
        origin = database_of(key)
        database = origin if self.database is None else self.database
        return PREFIXES[database] + self.prefix + key.removeprefix(PREFIXES[origin])

    def problem(self, key: bytes, value: bytes | None) -> str:
        """Return why a row must not be loaded, or ""."""
        stored = self.stored(key)
        if self.database is None:
            return problem_of(stored, self._exact)
        if problem := problem_of(key, True):
            return problem
        return "" if is_in_database(self.database, stored, value) else OWN_KEY

    def mixture(self, key: bytes) -> str:
        """Return why a row must not join those before it in one database, or ""."""
        if self.database is None:
            return ""
        if self.origin is None:
            self.origin = database_of(key)
        if database_of(key) == self.origin:
            return ""
        return (
            f"the input has keys of Redis databases {self.origin} and {database_of(key)}, which "
            "could replace each other in one; load the rows of one database, or pass only --exact "
            "to load each key into its own"
        )


class Listing:
    """The names of a database's keys, as its clients list them. Takes the options of `keys`.

    `degraded` says, after the iteration, whether keys may be missing.
    """

    def __init__(
        self,
        client: AsyncClient,
        database: int,
        prefix: bytes,
        after: bytes | None,
        limit: int | None,
        **options: Any,
    ) -> None:
        self.degraded = False
        self._exact, self._database, self._options = client.exact, database, options
        self._prefix, self._after, self._limit = prefix, after, limit

    async def __aiter__(self) -> AsyncIterator[bytes]:
        count = 0
        async for page in self._pages():
            for key in await self._in_database(page):
                yield key.removeprefix(PREFIXES[self._database])
                if (count := count + 1) == self._limit:
                    return

    async def _pages(self) -> AsyncIterator[list[bytes]]:
        start, page = PREFIXES[self._database], list[bytes]()
        after: bytes | None = start + (self._after or b"")
        while after is not None:
            found = self._exact.keys(start + self._prefix, after=after or None, **self._options)
            after = None
            async for key in found:
                self.degraded |= found.degraded
                if not self._database and key.startswith(SETS_PREFIX):
                    after = max(key, SETS_PREFIX + b"\xff")  # past all the other databases
                    break
                page.append(key)
                if len(page) == PAGE_KEYS:
                    yield page
                    page = []
            self.degraded |= found.degraded
        yield page

    async def _in_database(self, keys: list[bytes]) -> list[bytes]:
        unsure = list(filter(may_be_own, keys))
        try:
            found = await self._exact.get_many(unsure, timeout_s=self._options["timeout_s"])
        except BatchError as error:
            if not self._options["partial"]:
                raise
            found, self.degraded = error.results, True
            keys = [key for key in keys if key not in error.failures]
        values = {key: one.value for key, one in found.items()}
        return [key for key in keys if is_in_database(self._database, key, values.get(key))]
