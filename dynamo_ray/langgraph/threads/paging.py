"""Pure functions that spread a LangGraph thread's checkpoint log over several keys.

New entries go into one mutable record, the *head*. If the head is full, a commit first moves older
entries to immutable keys, the *pages*. Pages are computed from the head alone, so writers that race
or retry always store identical pages. For that, all releases must use the same limits, so the
constants below are part of the stored format.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from dynamo_ray.langgraph.layout import ThreadKeys
from dynamo_ray.langgraph.threads.records import (
    ROOT,
    BlobRef,
    Body,
    CheckpointEntry,
    Entry,
    Head,
    Paged,
    SplitValue,
    WritesEntry,
    encode_page,
    has_split_values,
    has_unordered,
    size_of,
    with_bodies,
)

INLINE_BYTES = 8 * 1024  # a longer body is a large value
FLUSH_BYTES = 16 * 1024  # older entries leave the head when they exceed this together
RETAINED_BYTES = 32 * 1024  # the latest checkpoint and its writes stay if they fit in this
PAGE_BYTES = 256 * 1024
COMMIT_BYTES = 256 * 1024  # a commit takes no further entry once it has this much


class Appended(NamedTuple):
    head: Head
    entries: list[Entry]  # the new entries, numbered and with references to their large values
    values: dict[BlobRef, bytes]  # must be written before the head


def append(head: Head, drafts: Iterable[Entry]) -> Appended:
    """Prepare a commit that appends entries to a LangGraph thread's checkpoint log.

    `head` is the record that holds the log's newest entries. The commit takes as many of `drafts`
    as fit its size limit, and at least one.
    """
    entries: list[Entry] = []
    values: dict[BlobRef, bytes] = {}

    def refer_to(body: bytes | BlobRef) -> BlobRef:
        if isinstance(body, BlobRef):
            return body
        large = BlobRef(head.epoch, head.value_count + len(values), len(body))
        values[large] = body
        return large

    def place(body: Body) -> Body:
        if isinstance(body, SplitValue):
            return body._replace(parts=tuple(map(refer_to, body.parts)))
        return body if isinstance(body, bytes) and len(body) <= INLINE_BYTES else refer_to(body)

    size = 0
    for draft in drafts:
        if entries and (size := size + size_of(entries[-1])) >= COMMIT_BYTES:
            break
        number = head.entry_count + len(entries) + 1
        if isinstance(draft, WritesEntry):
            entries.append(with_bodies(draft, place, number=number, epoch=head.epoch))
        else:
            entries.append(with_bodies(draft, place, number=number))
    grown = head._replace(
        entries=(*head.entries, *entries),
        entry_count=head.entry_count + len(entries),
        value_count=head.value_count + len(values),
        is_unordered=head.is_unordered or has_unordered(entries),
        has_split_values=head.has_split_values or has_split_values(entries),
    )
    return Appended(grown, entries, values)


def divide(head: Head) -> tuple[tuple[Entry, ...], list[Entry]]:
    """Decide which checkpoint log entries to move out of a LangGraph thread's main record.

    Return (entries to keep, entries to archive). Nothing moves until the record grows too large.
    """
    retained = _retained(head.entries)
    numbers = {entry.number for entry in retained}
    leaving = [entry for entry in head.entries if entry.number not in numbers]
    return (retained, leaving) if size_of(leaving) > FLUSH_BYTES else (head.entries, [])


def flush(head: Head, keys: ThreadKeys) -> tuple[Head, dict[bytes, bytes]]:
    """Archive a checkpoint log's older entries if its mutable record (`head`) has grown too large.

    Return (the new record, {key: encoded batch of archived entries}) for the caller to write.
    """
    retained, leaving = divide(head)
    if not leaving:
        return head, {}
    by_namespace: dict[str, list[Entry]] = {}
    for entry in leaving:
        by_namespace.setdefault(entry.namespace, []).append(entry)
    pages, root, nested = {}, head.root_pages, head.nested_pages
    for namespace, entries in by_namespace.items():
        for page in batches(entries, size_of, PAGE_BYTES):
            ids = [entry.id for entry in page]
            own = Paged(1, max(ids), page[-1].number)
            if namespace == ROOT:
                so_far = root = root.plus(own)
            else:
                so_far = nested = nested.plus(own)
            key = keys.page(head.page_area, namespace, own.highest_number, ids, so_far)
            pages[key] = encode_page(page)
    flushed = head._replace(
        entries=retained, flush_count=head.flush_count + 1, root_pages=root, nested_pages=nested
    )
    return flushed, pages


def rebuild(
    head: Head, area: str, entries: Sequence[Entry], keys: ThreadKeys
) -> tuple[Head, dict[bytes, bytes]]:
    """Rewrite a checkpoint log to hold only `entries`. Return (main record, other keys to put)."""
    unpaged = head._replace(
        page_area=area,
        entries=tuple(entries),
        flush_count=0,
        root_pages=Paged(),
        nested_pages=Paged(),
    )
    return flush(unpaged, keys)


def _retained(entries: Sequence[Entry]) -> tuple[Entry, ...]:
    """Return the latest top-level checkpoint and its writes, or () if they are too large.

    They stay in the LangGraph thread's main record, so that one read gets the current state.
    """
    root = [entry for entry in entries if entry.namespace == ROOT]
    ids = [entry.id for entry in root if isinstance(entry, CheckpointEntry)]
    latest = tuple(entry for entry in root if ids and entry.id == ids[-1])
    return latest if size_of(latest) <= RETAINED_BYTES else ()


def batches[T](
    items: Iterable[T], size: Callable[[T], int], full_bytes: int, max_count: int | None = None
) -> list[list[T]]:
    """Split `items` into batches. A batch ends on reaching `full_bytes` or `max_count` items."""
    found: list[list[T]] = []
    total = 0
    for item in items:
        if not found or len(found[-1]) == max_count or total >= full_bytes:
            found.append([])
            total = 0
        found[-1].append(item)
        total += size(item)
    return found
