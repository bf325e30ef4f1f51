"""The storage format of a LangGraph thread: a log of checkpoints and task writes.

The newest entries are in a root record (the *head*), and every commit is a compare-and-set of it.
Batches of older entries (*pages*) and chunks of large values (*pieces*) are immutable and have
their own keys. Any change to the encoding needs a new FORMAT and an update of
docs/internals/formats.md, and earlier formats must stay readable.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import msgpack

from dynamo_ray.langgraph.errors import UnreadableDataError

# A record is written in the lowest format that can hold it, so that a downgrade can read it.
# The exception is a head with over 2 KiB of entries, which is always compressed (heads.py).
FORMAT, UNORDERED_FORMAT, SPLIT_FORMAT, COMPRESSED_FORMAT = 1, 2, 3, 4
ROOT = ""  # the namespace of the outermost graph


class BlobRef(NamedTuple):
    """A reference to a large value that is stored in chunks under separate keys.

    `epoch` identifies the graph run that wrote the value, and `number` the value within that run.
    """

    epoch: int
    number: int
    size: int


class SplitValue(NamedTuple):
    """A serialized list, split into `header`, `parts` and `tail`. Checkpoints can share parts."""

    header: bytes
    parts: tuple[bytes | BlobRef, ...]  # bytes only until they are committed
    digests: tuple[bytes, ...]  # of the parts
    tail: bytes


Body = bytes | BlobRef | SplitValue


class CheckpointEntry(NamedTuple):
    """A stored LangGraph checkpoint. Large state values are in `channels`, the rest in `body`."""

    number: int  # the position in the thread's log, from 1
    namespace: str
    id: str
    parent: str | None
    metadata: Body
    body: Body
    channels: Mapping[str, Body]
    replays: tuple[str, ...] = ()  # the delta channels that are rebuilt from its ancestors
    is_hidden: bool = False  # deleted, but a delta channel of a descendant still needs it
    is_unordered: bool = False  # put again or imported, so its number is not its place in history


class WritesEntry(NamedTuple):
    """A log entry for one `put_writes` call: the output of a task at the checkpoint `id`."""

    number: int
    namespace: str
    id: str
    task_id: str
    task_path: str
    body: Body
    epoch: int = 0  # of the run that wrote them


Entry = CheckpointEntry | WritesEntry


class Paged(NamedTuple):
    """A summary of the old checkpoints that were moved out of a LangGraph thread's root record.

    They are stored in groups (pages), each under its own key. `total` counts the pages. The other
    fields are the highest checkpoint id and the highest sequence number in any of them.
    """

    total: int = 0
    highest_id: str = ""
    highest_number: int = 0

    def plus(self, other: Paged) -> Paged:
        return Paged(
            self.total + other.total,
            max(self.highest_id, other.highest_id),
            max(self.highest_number, other.highest_number),
        )


class Head(NamedTuple):
    """The root record of a LangGraph thread, which every commit replaces by compare-and-set.

    The `*_area` fields are random key prefixes, never reused, under which the thread's data is
    stored. `epoch` is a fencing token: at most one graph run may write in each epoch.
    """

    thread_id: str
    value_area: str  # changes only if the thread is deleted
    page_area: str  # changes whenever entries are removed
    ttl_s: float | None = None
    staging_area: str = ""  # where a prune or a copy is preparing the thread's next contents
    has_garbage: bool = False  # a deletion, prune or copy has not yet deleted its garbage
    turn: str = ""  # the token of the latest turn, which is in force while its lease lasts
    epoch: int = 0
    writer: str = ""  # the run of this epoch, if there is one
    has_large_values: bool = False  # set before the first one is written
    value_count: int = 0  # the large values that this epoch has committed
    ended: tuple[tuple[int, int], ...] = ()  # (epoch, value_count) of the latest earlier runs
    entry_count: int = 0
    flush_count: int = 0
    root_pages: Paged = Paged()
    nested_pages: Paged = Paged()  # of all other namespaces together
    entries: tuple[Entry, ...] = ()
    is_unordered: bool = False  # it has had such a checkpoint
    # It has had a SplitValue. Releases that do not know them must not read or clean up the thread.
    has_split_values: bool = False

    @property
    def is_empty(self) -> bool:
        return not self.entries and not self.flush_count

    @property
    def areas(self) -> tuple[str, ...]:
        return self.value_area, self.page_area, self.staging_area


def large_values(entry: Entry) -> list[BlobRef]:
    bodies = [entry.body]
    if isinstance(entry, CheckpointEntry):
        bodies += [entry.metadata, *entry.channels.values()]
    return references(bodies)


def references(bodies: Iterable[Body]) -> list[BlobRef]:
    """Return all references to separately stored blobs in the serialized values `bodies`."""
    return [
        part
        for body in bodies
        for part in (body.parts if isinstance(body, SplitValue) else (body,))
        if isinstance(part, BlobRef)
    ]


def length_of(body: Body) -> int:
    """Return the size in bytes of the serialized value that `body` holds or refers to."""
    if isinstance(body, SplitValue):
        return len(body.header) + sum(map(length_of, body.parts)) + len(body.tail)
    return body.size if isinstance(body, BlobRef) else len(body)


def with_bodies(entry: Entry, change: Callable[[Body], Body], **fields: Any) -> Entry:
    """Copy a log entry, applying `change` to each serialized value and overriding `fields`."""
    if isinstance(entry, WritesEntry):
        return entry._replace(body=change(entry.body), **fields)
    channels = {name: change(body) for name, body in entry.channels.items()}
    return entry._replace(
        metadata=change(entry.metadata), body=change(entry.body), channels=channels, **fields
    )


def pack(fields: Any) -> bytes:
    try:  # an error handler would make msgpack copy every string
        packed: bytes = msgpack.packb(fields)
    except UnicodeEncodeError:
        packed = msgpack.packb(fields, unicode_errors="surrogatepass")
    return packed


def unpack(packed: bytes) -> Any:
    return msgpack.unpackb(packed, use_list=False, unicode_errors="surrogatepass")


def encode_page(entries: Sequence[Entry]) -> bytes:
    number = UNORDERED_FORMAT if has_unordered(entries) else FORMAT
    if has_split_values(entries):
        number = SPLIT_FORMAT
    return pack((number, [fields_of(entry) for entry in entries]))


def size_of(entries: Entry | Sequence[Entry]) -> int:
    """Return the encoded size in bytes of a log entry or a list of entries."""
    if isinstance(entries, CheckpointEntry | WritesEntry):
        return len(pack(fields_of(entries)))
    return len(pack([fields_of(entry) for entry in entries]))


def has_unordered(entries: Iterable[Entry]) -> bool:
    return any(isinstance(entry, CheckpointEntry) and entry.is_unordered for entry in entries)


def has_split_values(entries: Iterable[Entry]) -> bool:
    return any(
        isinstance(body, SplitValue)
        for entry in entries
        if isinstance(entry, CheckpointEntry)
        for body in entry.channels.values()
    )


def decode_page(packed: bytes) -> list[Entry]:
    return [entry_from(fields) for fields in contents_of(packed)[1]]


def check_format(number: Any, newest: int) -> None:
    if number not in range(FORMAT, newest + 1):
        raise UnreadableDataError(
            f"the data has format {number!r}, but this release reads only up to {newest};"
            " upgrade dynamo-ray"
        )


def contents_of(packed: bytes) -> tuple[int, Any]:
    try:
        number, contents, *_ = unpack(packed)
    except (ValueError, TypeError) as error:
        raise UnreadableDataError(
            "a key under the checkpointer's prefix holds other data; choose another prefix"
        ) from error
    check_format(number, COMPRESSED_FORMAT)
    return number, contents


def fields_of(entry: Entry) -> tuple[Any, ...]:
    return entry[:-1] if isinstance(entry, CheckpointEntry) and not entry.is_unordered else entry


def entry_from(fields: tuple[Any, ...]) -> Entry:
    """Decode a CheckpointEntry or a WritesEntry. The number of fields tells which it is."""
    entry: Entry
    if len(fields) == len(WritesEntry._fields):
        entry = WritesEntry(*fields)
        is_inline = isinstance(entry.body, bytes)
    else:
        entry = CheckpointEntry(*fields)
        is_inline = type(entry.body) is type(entry.metadata) is bytes and not entry.channels
    return entry if is_inline else with_bodies(entry, _body_from)


def _body_from(body: Any) -> Body:
    if isinstance(body, bytes):
        return body
    if len(body) == len(BlobRef._fields):
        return BlobRef._make(body)
    header, parts, digests, tail = body
    return SplitValue(header, tuple(map(BlobRef._make, parts)), digests, tail)
