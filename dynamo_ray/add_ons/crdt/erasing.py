"""Takes removed items out of the siblings of a shared value, for the nodes (rule erased-values).

A removal is a sibling of its own, so the item stays in an older sibling, and on the disks. A
compaction would erase it too, but is a new write, which could undo a concurrent delete. So a node
edits the older sibling, which keeps its dot. The siblings merge to the same value as before, but an
expired one that has stayed only for its removals may then go.

Of two copies of one version, a merge keeps the payload that sorts first (core/versions/merge.py).
That is the edited one, because 0 and 1 sort before the booleans in msgpack, and a shorter array
before a longer one.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from dynamo_ray.add_ons.crdt.encoding import decode, encode
from dynamo_ray.add_ons.crdt.logic.header import is_shared
from dynamo_ray.add_ons.crdt.logic.value import Part, Value, merge
from dynamo_ray.errors import WrongTypeError


def without_removed_items(payloads: Sequence[bytes]) -> Iterator[dict[bytes, bytes]]:
    """Yield {sibling: edited sibling} for each of a key's `payloads` that holds a removed entry.

    An empty dict is yielded after other work on a sibling, so that the node can serve requests.
    """
    siblings, whole = {}, Value()
    for payload in sorted(filter(is_shared, payloads), key=len):  # or each merge would be long
        with suppress(WrongTypeError):  # a damaged sibling stays as it is
            siblings[payload] = decode(payload)
            whole = merge([whole, siblings[payload]])
        yield {}
    for payload, sibling in siblings.items():
        edited = {
            writer: Part(part.seen, {at: one for at, one in part.entries.items() if at in live})
            for writer, part in sibling.parts.items()
            if not part.entries.keys() <= (live := whole.parts[writer].entries.keys())
        }
        erased = replace(sibling, parts=sibling.parts | edited, erased=sibling.erased.union(edited))
        yield {payload: encode(erased)} if edited else {}
