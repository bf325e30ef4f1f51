"""The replies to a get that have digests, until another owner has sent their values.

A digest counts only if the owners' states at hand contain all that it shows (rule digest-reads).
"""

from collections.abc import Sequence, Set

from dynamo_ray.core.messages.messages import Fetched
from dynamo_ray.core.versions.digests import adds_nothing, digest_of, is_digest


class DigestReplies:
    """The owners of one get, by whether they send values or digests.

        asked for digests ──► `held` ─┬─ the values are at hand ──────────► `resolved`
                                      └─ no timely owner will send them ──► `senders`

    `senders` are the owners that were asked for their values, and have not been late with them.
    """

    __slots__ = ("held", "resolved", "senders")

    def __init__(self) -> None:
        self.senders: set[bytes] = set()
        self.held: dict[bytes, Fetched] = {}
        self.resolved: set[bytes] = set()

    def hold(self, node: bytes, fetched: Fetched) -> bool:
        """Keep a reply if it has a digest, and return whether it has."""
        if not any(map(is_digest, fetched.states)):
            return False
        self.senders.discard(node)
        self.held[node] = fetched
        return True

    def resolve(self, node: bytes, known: Sequence[bytes | None]) -> Fetched | None:
        """Return a held reply with states for its digests, or None if it shows more than `known`.

        A stale copy is given as absent, which leads to the same answer and the same repair.
        """
        fetched = self.held[node]
        states = list(fetched.states)
        for row, (digest, state) in enumerate(zip(fetched.states, known, strict=True)):
            if digest is None or not is_digest(digest):
                continue
            if state is not None and digest == digest_of(state):
                states[row] = state
            elif state is not None and adds_nothing(digest, state):
                states[row] = None
            else:
                return None
        del self.held[node]
        self.resolved.add(node)
        return Fetched(states, fetched.complete)

    def next_sender(self, pending: Set[bytes]) -> bytes | None:
        """Choose a held owner to ask for its values, unless a timely sender is still `pending`."""
        if not self.held or not self.senders.isdisjoint(pending):
            return None
        node = next(iter(self.held))
        del self.held[node]
        return node

    def forget(self, node: bytes) -> None:
        self.held.pop(node, None)
        self.resolved.discard(node)
