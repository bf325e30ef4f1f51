"""Decides which of a backup's keys a prefix selects, and describes them before a restore."""

from bisect import insort
from collections.abc import Iterator
from contextlib import contextmanager

from dynamo_ray.add_ons.keys import COLUMNS_PREFIX, composite_of_part, is_thread_or_set
from dynamo_ray.admin.add_ons import DATABASE_PREFIXES, is_in_database
from dynamo_ray.admin.backup import accessing
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.scan.listing import ExactColumns
from dynamo_ray.errors import BackupRefusedError
from dynamo_ray.storage import archive
from dynamo_ray.storage.archive import Backup
from dynamo_ray.storage.disk import Folder
from dynamo_ray.storage.errors import StorageError

EXAMPLES = 5


def own_prefix(key: bytes) -> bytes:
    """Return the prefix option that a user should give to restore the linearizable `key`.

    For a LangGraph thread or a deduplication set, this is the key plus a slash. As a special case,
    a restore takes `t1/` to include the key `t1`. Plain `t1` would also match `t10`.
    """
    return key + b"/" if is_thread_or_set(key) else key


def selects(prefix: bytes, key: bytes) -> bool:
    """Return whether a restore limited to `prefix` includes the linearizable key `key`."""
    return key.startswith(prefix) or (prefix[:-1] == key and prefix == own_prefix(key))


def has_types_of_rows(prefix: bytes, key: bytes) -> bool:
    """Return whether `key` is a table schema that a restore of `prefix` needs as an extra key.

    That is so if the table's rows may match `prefix`, but the schema's own key does not.
    """
    table = key.removeprefix(COLUMNS_PREFIX)
    overlaps = table != key and (table.startswith(prefix) or prefix.startswith(table))
    return overlaps and not selects(prefix, key)


def within_database(database: int | None, saved: ExactColumns) -> ExactColumns:
    """Return the exact keys of a Redis database, or all of them if `database` is None."""
    if database is None:
        return saved
    rows = zip(saved.keys, saved.values, strict=True)
    return saved.where([is_in_database(database, key, value) for key, value in rows])


def none_selected(backup: Backup, prefix: str | bytes | None, database: int | None) -> str:
    """Return the first half of the error for a selection that has no key."""
    terms = [f"is in Redis database {database}"] * (database is not None)
    terms += [f"begins with {prefix!r}"] * bool(prefix)
    beside = " (Redis databases 1 to 15 are selected by their number)" * (database is None)
    return f"no key in {backup.name} {' and '.join(terms)}{beside}, so nothing was restored"


def described(
    folder: Folder, backup: Backup, prefix: bytes, database: int | None = None
) -> tuple[str, str]:
    """Summarize which of the backup's keys `prefix` selects. Return (summary, warning or "").

    Raises BackupRefusedError if a backup file is damaged.
    """
    count, first = 0, list[bytes]()
    with _reading():
        for key in _selected(folder, backup, prefix, database):
            count += 1
            insort(first, key)
            del first[EXAMPLES:]
    names = ", ".join(map(quoted, first)) + ", …" * (count > EXAMPLES)
    text = f"the prefix selects {count:,} of the backup's keys{': ' * bool(count)}{names}"
    if count < 2 or first[0] != prefix or not is_thread_or_set(prefix):
        return text, ""
    # The user probably means one LangGraph thread or deduplication set, but `t1` selects `t10` too.
    advice = f"to restore only that one, use the prefix {quoted(own_prefix(prefix))}"
    return text, f"{quoted(prefix)} also selects threads or sets with longer names; {advice}"


def saved_under(
    folder: Folder, backup: Backup, key: bytes, database: int | None = None
) -> tuple[bytes | None, bytes | None]:
    """Return the state of the backup's ordinary key `key`, and the value of its exact key `key`.

    Raises BackupRefusedError if a backup file is damaged.
    """
    key = DATABASE_PREFIXES[database or 0] + key
    partition, state, value = partition_of(key, backup.origin.partitions), None, None
    with _reading():
        if database is None and partition in backup.files:
            columns = archive.read_file(folder, backup, partition)
            state = dict(zip(columns.keys, columns.states, strict=True)).get(key)
        if partition in backup.exact_files:
            saved = within_database(database, archive.read_exact_file(folder, backup, partition))
            value = dict(zip(saved.keys, saved.values, strict=True)).get(key)
    return state, value


@contextmanager
def _reading() -> Iterator[None]:
    try:
        with accessing():
            yield
    except StorageError as error:
        raise BackupRefusedError(str(error)) from error


def quoted(key: bytes) -> str:
    return repr(key.decode(errors="replace"))


def _selected(
    folder: Folder, backup: Backup, prefix: bytes, database: int | None
) -> Iterator[bytes]:
    start = DATABASE_PREFIXES[database or 0]
    for partition in backup.files if database is None else ():
        keys = archive.read_file(folder, backup, partition).keys
        yield from (key for key in keys if key.startswith(prefix))
    for partition in backup.exact_files:
        saved = archive.read_exact_file(folder, backup, partition)
        for key in within_database(database, saved).keys:
            if selects(start + prefix, key) and composite_of_part(key) is None:
                yield key.removeprefix(start)
