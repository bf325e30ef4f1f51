"""The result of minting each key of a message, and the limits on siblings that can refuse a key."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from dynamo_ray.core.messages.messages import Code, Minted
from dynamo_ray.core.settings import Limits
from dynamo_ray.core.versions.version import SIMPLE_HEAD, clock_of, siblings


class MintedRow(NamedTuple):
    """The result of minting one key. Unless the code is OK, the other fields are None."""

    code: int
    state: bytes | None = None  # for the other owners: the delta, or after a retry the whole state
    context: bytes | None = None  # for the client's next put


UNKNOWN = MintedRow(int(Code.UNKNOWN))
TOO_MANY_SIBLINGS = MintedRow(Code.TOO_MANY_SIBLINGS)
INVALID_CONTEXT = MintedRow(Code.INVALID_CONTEXT)


def minted_reply(rows: Sequence[MintedRow]) -> Minted:
    """Return the reply with these results, without the columns that its receiver can derive."""
    codes = [row.code for row in rows]
    states = [row.state for row in rows]
    contexts = [row.context for row in rows]
    if any(codes):
        return Minted(states, contexts, codes)
    are_clocks = contexts == [clock_of(state or b"") for state in states]
    return Minted(states, () if are_clocks else contexts)


def has_too_many_siblings(held: bytes | None, state: bytes, limits: Limits) -> bool:
    """Return whether a put that turns `held` into `state` grows the siblings beyond a limit.

    Merges ignore the limits, so `held` may exceed them already. A put may then leave it as large.
    """
    if state.startswith(SIMPLE_HEAD) or (count := siblings(state)) == 1:
        return False
    is_large = len(state) > max(limits.sibling_bytes, len(held or b""))
    return is_large or count > max(limits.siblings, siblings(held) if held else 0)
