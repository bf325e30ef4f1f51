"""Makes a retried put act as one write at a node (rule one-event).

    the node is asked to                          it
    mint a put that it knows                      creates no version      `result_of_retry`
    mint a put that another node may mint too     marks it in the clock   `marked`
    merge a duplicate of an overwritten put       hides the duplicate     `outdated_puts`
                                                  and tells the owners    `Corrections`

versions/duplicate_puts.py explains the marks.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from dynamo_ray.core.membership.ring import Ring
from dynamo_ray.core.messages.effects import Effect, Send
from dynamo_ray.core.messages.messages import Code, Merge
from dynamo_ray.core.replica.mint_results import UNKNOWN, MintedRow
from dynamo_ray.core.replica.unpersisted import WriteQueue
from dynamo_ray.core.versions.clock import Dot, join
from dynamo_ray.core.versions.duplicate_puts import (
    cannot_close_circle,
    normalize_marks,
    replaced_puts,
    with_mark,
)
from dynamo_ray.core.versions.mint import (
    MintResult,
    retry_context,
)
from dynamo_ray.core.versions.version import clock_of, decode

MAX_CORRECTIONS = 1_000  # anti-entropy repairs the keys beyond this limit


def result_of_retry(held: bytes | None, earlier: Dot, context: bytes) -> MintedRow:
    """Return the result of a put that has already been minted, with the dot `earlier`."""
    # This node may have deleted the key since, and then received it again without the put.
    if held is None or not decode(clock_of(held)).clock.covers(earlier):
        return UNKNOWN
    return MintedRow(Code.OK, held, retry_context(earlier, context))


def marked(minted: MintResult, mark: Dot) -> MintResult:
    """Return `minted` with the mark that says that its put may have a duplicate.

    A stand-in marks even a first attempt, because its version may be overwritten before any owner
    sees it. Only the mark can then tell the owners that a retry of the put is outdated.
    """
    # Without normalizing, a chain of puts would add one mark to its context with each put.
    return minted._replace(
        state=normalize_marks(with_mark(minted.state, mark)),
        delta=normalize_marks(with_mark(minted.delta, mark)),
    )


def outdated_puts(held: bytes, state: bytes, remembered: Mapping[bytes, Dot]) -> set[bytes]:
    """Return the ids of the puts in the incoming `state` that `held` overwrote under another dot.

    `remembered` has the incoming puts of which this node has removed a version, each with its dot.
    """
    here = decode(held)
    incoming = decode(state)
    # A remembered put was not always overwritten: its copy may have left and come back.
    present = {version.put_id for version in here.versions} | replaced_puts(here.clock)
    incoming_dots = {version.dot for version in incoming.versions}
    outdated = {
        put_id
        for put_id, dot in remembered.items()
        if put_id not in present and dot not in incoming_dots and here.clock.covers(dot)
    }
    if cannot_close_circle(outdated, join(here.clock, incoming.clock)):
        return outdated
    # If only outdated puts arrive, and they overwrite a value, hiding them would lose both.
    arriving = {version.put_id for version in incoming.versions}
    only_here = (version.dot for version in here.versions if version.put_id not in arriving)
    if arriving - present <= outdated and any(map(incoming.clock.covers, only_here)):
        return set()
    return outdated


class Correction(NamedTuple):
    partition: int
    position: int  # in the log, of the change that hid the duplicate


class Corrections:
    """The keys in which this node has hidden a duplicate or erased items, as the others must.

    A key waits until its change is logged, and is then sent once. Anti-entropy makes up for a loss.
    """

    def __init__(
        self, node: bytes, maps: Sequence[Mapping[bytes, bytes]], queue: WriteQueue
    ) -> None:
        self._node = node
        self._maps = maps
        self._queue = queue
        self.waiting: dict[bytes, Correction] = {}

    def add(self, key: bytes, partition: int, position: int) -> None:
        """Note a key whose change has this log position."""
        if len(self.waiting) < MAX_CORRECTIONS:
            self.waiting[key] = Correction(partition, position)

    def send(
        self, ring: Ring, owned: frozenset[int], unreachable: frozenset[bytes]
    ) -> list[Effect]:
        effects: list[Effect] = []
        logged = self._queue.logged_states() if self.waiting else {}
        for key, (partition, position) in list(self.waiting.items()):
            if not self._queue.is_persisted(position):
                continue
            del self.waiting[key]
            state = logged.get(key, self._maps[partition].get(key))
            if state is not None and partition in owned:
                merge = Merge([key], [partition], [state])
                others = [owner for owner in ring.owners(partition) if owner != self._node]
                effects += [Send(owner, merge) for owner in others if owner not in unreachable]
        return effects
