"""Splits items into batches with a limited count and size."""

from collections.abc import Iterable, Iterator


def batches_of[T](
    sized: Iterable[tuple[T, int]], max_items: int, max_bytes: int
) -> Iterator[list[T]]:
    """Group (item, size) pairs into batches of items. An oversized item gets its own batch."""
    batch: list[T] = []
    total = 0
    for item, size in sized:
        if batch and (len(batch) >= max_items or total + size > max_bytes):
            yield batch
            batch, total = [], 0
        batch.append(item)
        total += size
    if batch:
        yield batch
