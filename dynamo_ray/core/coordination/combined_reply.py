"""Combines the replies to a message that was split across several nodes after a ring change."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from dynamo_ray.core.coordination.rerouting import Part
from dynamo_ray.core.messages.messages import Fetched, Merged, Send
from dynamo_ray.core.values import value


@value
class Failed:
    """The result of a call that got no reply."""

    maybe_applied: bool


class CombinedReply:
    __slots__ = ("_ends", "_open", "send")

    def __init__(self, send: Send) -> None:
        self.send = send
        self._open = 1
        self._ends: list[tuple[Part, Any]] = []

    def add(self, parts: Sequence[Part]) -> None:
        self._open += len(parts) - 1

    def on_end(self, part: Part, result: Any) -> Any:
        """Record the reply or failure of one part of a message that was split across nodes.

        Returns the combined result once all parts have finished, and None before that.
        """
        self._ends.append((part, result))
        self._open -= 1
        if self._open:
            return None
        bad = [result for _, result in self._ends if not isinstance(result, Merged | Fetched)]
        if bad:
            return bad[0] if len(bad) == len(self._ends) else Failed(True)
        if isinstance(self._ends[0][1], Merged):
            return Merged()
        return self._fetched(len(self.send.message.keys))

    def _fetched(self, count: int) -> Fetched:
        states: list[bytes | None] = [None] * count
        for part, end in self._ends:
            for row, state in zip(part.rows or (), end.states, strict=True):
                states[row] = state
        return Fetched(states, all(end.complete for _, end in self._ends))
