"""Pure functions that decide which stored data of a LangGraph thread can be deleted.

Data keys contain a random prefix, and those of large values also contain the writer's epoch (a
fencing token). The thread's root record, `head`, holds the current prefixes and epoch. Neither is
ever reused, so an unused key stays unused, and no decision needs a clock.

Callers must list the keys *before* they read `head`, or a newly written key could look unused.
"""

from collections.abc import Callable, Iterable, Sequence

from dynamo_ray.langgraph.layout import ThreadKeys, parse_piece
from dynamo_ray.langgraph.threads import ordering
from dynamo_ray.langgraph.threads.records import (
    CheckpointEntry,
    Entry,
    Head,
    has_unordered,
    large_values,
)


def unreferenced_keys(
    listed: Iterable[bytes], head: Head, entries: Iterable[Entry], keys: ThreadKeys
) -> list[bytes]:
    """Return the `listed` keys of a LangGraph thread that are unused and safe to delete.

    `entries` must be the thread's whole history. Keys that a run may still commit are kept.
    """
    referenced = {(one.epoch, one.number) for entry in entries for one in large_values(entry)}
    next_value = head.epoch, head.value_count  # the current run may be writing this and later ones

    def is_garbage(key: bytes) -> bool:
        if key.startswith(keys.values(head.value_area)):
            value = parse_piece(key)
            return value not in referenced and value < next_value
        if key.startswith(keys.pages(head.value_area)):  # a copy stores both kinds in one area
            return head.value_area != head.page_area
        return keys.area_of(key) not in head.areas

    return [key for key in listed if is_garbage(key)]


def abandoned_pieces(pieces: Iterable[bytes], head: Head) -> list[bytes]:
    """Return the keys of uncommitted value chunks left behind by graph runs that have ended."""
    committed = dict(head.ended)

    def is_abandoned(key: bytes) -> bool:
        epoch, number = parse_piece(key)
        return epoch in committed and number >= committed[epoch]

    return [key for key in pieces if is_abandoned(key)]


def latest_only(entries: Sequence[Entry]) -> list[Entry]:
    """Prune a LangGraph thread's history to the latest checkpoint of each namespace."""
    puts = {(one.namespace, one.id): one for one in entries if isinstance(one, CheckpointEntry)}
    visible = [one for one in puts.values() if not one.is_hidden]
    visible.sort(key=lambda one: one.number)
    if has_unordered(entries):
        rank = ordering.ranks(entries)
        visible.sort(key=lambda one: rank[one.namespace, one.id])
    latest = {one.namespace: one.number for one in visible}
    return survivors(entries, lambda checkpoint: latest[checkpoint.namespace] == checkpoint.number)


def survivors(entries: Sequence[Entry], keeps: Callable[[CheckpointEntry], bool]) -> list[Entry]:
    """Return the log entries that survive a prune, in their original order.

    These are the checkpoints that `keeps` selects, with their writes. Ancestors that LangGraph
    needs to rebuild a `DeltaChannel` survive too, but are hidden from users (`is_hidden`).
    """
    checkpoints = {
        (entry.namespace, entry.id): entry
        for entry in entries
        if isinstance(entry, CheckpointEntry)
    }
    kept = {name: one for name, one in checkpoints.items() if not one.is_hidden and keeps(one)}
    needed: dict[tuple[str, str], set[str]] = {}  # ancestor -> the channels that are read from it
    for checkpoint in kept.values():
        channels = set(checkpoint.replays)
        while channels and checkpoint.parent is not None:
            name = checkpoint.namespace, checkpoint.parent
            if name not in checkpoints:
                break
            channels -= needed.setdefault(name, set())  # an earlier walk has followed these
            needed[name] |= channels
            checkpoint = checkpoints[name]
            channels &= set(checkpoint.replays)
    for name in needed.keys() - kept.keys():
        ancestor = checkpoints[name]
        seeds = {one: body for one, body in ancestor.channels.items() if one in needed[name]}
        kept[name] = ancestor._replace(is_hidden=True, channels=seeds)

    remaining: list[Entry] = []
    for entry in entries:
        owner = kept.get((entry.namespace, entry.id))
        if owner is not None and not isinstance(entry, CheckpointEntry):
            remaining.append(entry)
        elif owner is not None and owner.number == entry.number:
            remaining.append(owner)
    return remaining
