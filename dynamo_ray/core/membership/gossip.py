"""Gossip, which spreads changes of the membership view to all members (Dynamo §4.8.1).

For speed, a member pushes new entries to a few random peers, which forward those they did not have.
To make up for lost messages, members also compare views periodically: A sends one digest per hash
bucket, B replies with its entries in the buckets that differ, and A sends back those that B lacks.

The messages are these (server/gossip_driver.py):

- NEWS has the new entries. A member pushes it to four nodes, and to four of the members that are
  connected to it, or up to 256 if it has published new owners itself. A push gets no reply, and the
  receiver may collect pushes for 30 ms. NEWS with a call id is applied before the reply HEARD.
- DIGESTS has, for each of 64 buckets, the 8-byte XOR of the BLAKE2b digests of its entries
  (`_texts`). A member sends it once a second to a random node, on new connections to nodes (eight
  at a time), after a refusal with OTHER_EPOCH, and to nodes that lack a slot's new owner.
- KNOWN is the reply, with the numbers of the buckets that differ and all rows in them.

A client that asks for changes with VIEW gets a longer digest: 16 bytes for the config, then those
of the 64 buckets. A member that has recently served the client's view replies with the new entries,
and any other with the buckets that differ. The config is nil if it is unchanged.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import fields
from functools import lru_cache
from hashlib import blake2b
from typing import Any

from dynamo_ray.core.membership.membership import Key, View, merge_views
from dynamo_ray.core.values import value

BUCKETS = 64
DIGEST_BYTES = 8
FAN_OUT = 4
"""The number of members to which each member forwards new view entries."""
_PARTS = tuple(part.name for part in fields(View))


@value
class News:
    view: View


@value
class Digests:
    """Gossip request that asks a peer for the parts of its view that differ from the sender's."""

    digests: bytes


@value
class BucketEntries:
    """Gossip reply with the parts of the sender's view that differ from the requester's.

    Views are compared in hash buckets. `buckets` has the numbers of the differing buckets, one per
    byte, and `view` has the sender's entries in those buckets.
    """

    buckets: bytes
    view: View


def missing_entries(view: View, other: View) -> View:
    """Return the entries of `other` that `view` does not have."""
    return View(*(_missing_entries(getattr(view, part), getattr(other, part)) for part in _PARTS))


def unknown_rows(view: View, rows: Iterable[Any]) -> list[Any]:
    """Return the gossiped `rows` without the ownership and transfer entries already in `view`.

    This saves parsing duplicates. Raises ValueError or TypeError if `rows` is malformed.
    """
    records, slots, requests, removals = list(rows) or ([], [], [], [])
    slot_of, request_of = view.slots.get, view.transfer_requests.get
    return [
        records,
        [(at, number, owner) for at, number, owner in slots if slot_of(at) != (number, owner)],
        [
            (at, number, stamp, target)
            for at, number, stamp, target in requests
            if request_of(at) != (number, stamp, target)
        ],
        removals,
    ]


class Gossip:
    def __init__(self, view: View) -> None:
        self._view = View()
        self._digests = [0] * BUCKETS
        self._news = View()
        self.on_view(view)
        self._news = View()  # the initial view is not news; comparing digests spreads it

    def on_view(self, view: View) -> None:
        added, removed = missing_entries(self._view, view), missing_entries(view, self._view)
        for bucket, digest in (*_rows(added), *_rows(removed)):
            self._digests[bucket] ^= digest
        self.digests = Digests(b"".join(one.to_bytes(DIGEST_BYTES, "big") for one in self._digests))
        self._view = view
        self._news = merge_views(self._news, added)

    def take_news(self) -> News | None:
        news, self._news = self._news, View()
        return News(news) if news != View() else None

    def on_digests(self, shown: Digests) -> BucketEntries:
        differ = differing_buckets(self.digests.digests, shown.digests)
        return BucketEntries(bytes(differ), within(self._view, differ))

    def on_entries(self, entries: BucketEntries) -> News | None:
        """Handle a peer's gossip reply, and return the view entries that the peer lacks, or None.

        Before calling this, merge the peer's entries into the view and pass that view to `on_view`.
        """
        missing = missing_entries(entries.view, within(self._view, entries.buckets))
        return News(missing) if missing != View() else None


def differing_buckets(mine: bytes, theirs: bytes) -> list[int]:
    """Return the numbers of the buckets whose digests differ."""
    return [
        at // DIGEST_BYTES
        for at in range(0, BUCKETS * DIGEST_BYTES, DIGEST_BYTES)
        if mine[at : at + DIGEST_BYTES] != theirs[at : at + DIGEST_BYTES]
    ]


def within(view: View, buckets: Iterable[int]) -> View:
    """Return the entries of `view` in these buckets."""
    wanted = frozenset(buckets)
    if not wanted:
        return View()
    parts: list[dict[Any, Any]] = []
    for name in _PARTS:
        of = getattr(view, name)
        parts.append({key: entry for key, entry in of.items() if _bucket(key) in wanted})
    return View(*parts)


def _missing_entries(view: Mapping[Any, Any], other: Mapping[Any, Any]) -> dict[Any, Any]:
    if view is other:
        return {}
    return {
        key: entry
        for key, entry in other.items()
        if (held := view.get(key)) is not entry and held != entry
    }


def _texts(view: View) -> Iterator[tuple[Key | int | bytes, str]]:
    """Yield (key, text to hash) for each entry of a view. All releases must use the same text."""
    for key, record in view.records.items():
        yield key, repr(("records", key, record.to_row()))
    for slot, (generation, owner) in view.slots.items():
        yield slot, f"('slots', {slot}, Slot(generation={generation}, owner={owner!r}))"
    for slot, (generation, stamp, target) in view.transfer_requests.items():
        request = f"TransferRequest(generation={generation}, stamp={stamp!r}, receiver={target!r})"
        yield slot, f"('transfer_requests', {slot}, {request})"
    for node, replacement in view.removals.items():
        yield node, repr(("ends", node, replacement))


def _rows(view: View) -> Iterator[tuple[int, int]]:
    for key, text in _texts(view):
        hashed = blake2b(text.encode(), digest_size=DIGEST_BYTES).digest()
        yield _bucket(key), int.from_bytes(hashed, "big")


@lru_cache(maxsize=1 << 16)
def _bucket(key: Key | int | bytes) -> int:
    if isinstance(key, int):
        return key % BUCKETS  # a slot and its transfer request share a bucket
    return blake2b(repr(key).encode(), digest_size=1).digest()[0] % BUCKETS
