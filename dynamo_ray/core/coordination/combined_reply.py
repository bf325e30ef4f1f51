"""Combines the replies to a message that was split across several nodes after a ring change."""

from collections.abc import Sequence

from dynamo_ray.core.coordination.rerouting import Part
from dynamo_ray.core.messages.effects import Send
from dynamo_ray.core.messages.messages import Fetched, Merged
from dynamo_ray.core.messages.unions import DataRequest, NodeReply
from dynamo_ray.core.values import value


@value
class Failed:
    """The result of a call that got no reply."""

    maybe_applied: bool


CallResult = NodeReply | Failed


class CombinedReply:
    __slots__ = ("_open", "_results", "send")

    def __init__(self, send: Send[DataRequest]) -> None:
        self.send = send
        self._open = 1
        self._results: list[tuple[Part, CallResult]] = []

    def add(self, parts: Sequence[Part]) -> None:
        self._open += len(parts) - 1

    def on_end(self, part: Part, result: CallResult) -> CallResult | None:
        """Record one node's result for a split message. Return the combined result, if complete."""
        self._results.append((part, result))
        self._open -= 1
        assert self._open >= 0
        if self._open:
            return None
        bad = [result for _, result in self._results if not isinstance(result, Merged | Fetched)]
        if bad:
            return bad[0] if len(bad) == len(self._results) else Failed(True)
        if isinstance(self._results[0][1], Merged):
            return self._merged()
        return self._fetched(len(self.send.message.keys))

    def _merged(self) -> Merged:
        return Merged(max(one.now_ms for _, one in self._results if isinstance(one, Merged)))

    def _fetched(self, count: int) -> Fetched | Failed:
        states: list[bytes | None] = [None] * count
        is_complete = True
        for part, reply in self._results:
            if not isinstance(reply, Fetched):
                return Failed(True)
            is_complete = is_complete and reply.complete
            for row, state in zip(part.rows or (), reply.states, strict=True):
                states[row] = state
        return Fetched(states, is_complete)
