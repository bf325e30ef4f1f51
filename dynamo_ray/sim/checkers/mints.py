"""Compares what the nodes have minted with what the clients have told their callers.

Such a mint is a fault even if it replaces nothing, so this checker finds it far sooner than a read
does. It follows every put of every client, also of the keys that the history leaves out.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

from dynamo_ray.sim.black_box.calls import FAILED, FOREVER, SECOND, UNKNOWN, Put
from dynamo_ray.sim.black_box.limits import Limits
from dynamo_ray.sim.black_box.promises import EVIDENCE_MAX
from dynamo_ray.sim.checkers.ordinary_keys import Verdict

PutId = tuple[bytes, bytes]  # a key, and the id that the client gave its put


@dataclass(slots=True)
class SeenMint:
    node: str
    at: int
    put: PutId
    before: bytes | None
    is_undone: bool = False
    """True if the node could not log the version, and so took it back."""

    def __str__(self) -> str:
        return f"{self.node} minted it at {self.at / SECOND:.6f} s"


class Mints:
    """All puts and mints of a run. Calls that repeat an id count as one put."""

    def __init__(self) -> None:
        self.puts: dict[PutId, Put] = {}
        self.seen: list[SeenMint] = []
        self._maybe_applied: set[PutId] = set()

    def on_called(self, put_id: PutId, put: Put) -> None:
        known = self.puts.setdefault(put_id, put)
        if known is not put and known.outcome != FAILED:
            self._maybe_applied.add(put_id)
        known.ended, known.outcome = FOREVER, UNKNOWN

    def on_returned(self, put_id: PutId, at: int, outcome: str) -> None:
        is_unknown = outcome == FAILED and put_id in self._maybe_applied
        put = self.puts[put_id]
        put.ended, put.outcome = at, UNKNOWN if is_unknown else outcome

    def on_undone(self, node: str, changes: Collection[tuple[bytes, bytes | None]]) -> None:
        """Note that a node has taken back `changes`: each a key, and its state before."""
        for mint in self.seen:
            mint.is_undone |= mint.node == node and (mint.put[0], mint.before) in changes

    def verdicts(self, limits: Limits) -> tuple[Verdict, ...]:
        pairs = [(self.puts[mint.put], mint) for mint in self.seen if mint.put in self.puts]
        evidence = tuple(islice(no_failed_mints(pairs), EVIDENCE_MAX))
        return (Verdict(no_failed_mints.__name__, evidence),)


def no_failed_mints(pairs: Sequence[tuple[Put, SeenMint]]) -> Iterator[str]:
    """Check that no write is minted, at any time, if its error said that nothing was applied."""
    for put, mint in pairs:
        if put.outcome == FAILED and not mint.is_undone:
            yield f"{put} was reported as not applied, but {mint}"
