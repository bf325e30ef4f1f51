"""Records the trace of one request at a coordinator: every message to a node, and every reply.

Recording continues until the last reply, even after the client has its answer, and never affects
the request. Times are passed in as monotonic seconds, and reported in ms since the request arrived.

The trace is JSON, whose unknown fields clients ignore. client/tracing/traces.py explains the
fields, except `ended_ms`, which is the time at which the reply was sent.
"""

from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass
from typing import Any

from dynamo_ray.core.coordination.combined_reply import CallResult, Failed
from dynamo_ray.core.coordination.get import States, merge_columns
from dynamo_ray.core.messages.exact import FetchedExact
from dynamo_ray.core.messages.messages import Code, Fetched, Minted, Refused
from dynamo_ray.core.messages.read_replies import has_value
from dynamo_ray.core.messages.unions import CoordinatorRequest
from dynamo_ray.core.versions.digests import emptied

# How long after the answer the trace waits for late replies, stand-ins and read repairs. This is
# long enough to suspect a node that hangs and to send its copy to a stand-in.
HOLD_S = 1.0


@dataclass(slots=True)
class TracedCall:
    node: bytes
    is_owner: bool
    group: Hashable
    kind: str
    message: CoordinatorRequest
    sent_at: float
    is_needed: bool = True
    suspected_at: float | None = None
    ended_at: float | None = None
    result: CallResult | None = None


class TraceRecorder:
    def __init__(self, now: float) -> None:
        self._began = now
        self._answered: float | None = None
        self._all_calls: list[TracedCall] = []
        self._open_calls: dict[int, TracedCall] = {}
        self._suspected_owners: dict[bytes, None] = {}
        self._open_groups: set[Hashable] = set()

    @property
    def is_over(self) -> bool:
        return not self._open_groups

    def on_begun(self, group: Hashable, suspected: Iterable[bytes] = ()) -> None:
        self._open_groups.add(group)
        self._suspected_owners |= dict.fromkeys(suspected)

    def on_sent(self, number: int, call: TracedCall) -> None:
        self._open_calls[number] = call
        self._all_calls.append(call)

    def on_end(self, number: int, result: CallResult, now: float) -> None:
        call = self._open_calls.pop(number, None)
        if call is not None:
            call.result, call.ended_at = result, now

    def on_unneeded(self, number: int) -> None:
        self._open_calls[number].is_needed = False

    def on_suspected(self, nodes: frozenset[bytes], now: float) -> None:
        for call in self._open_calls.values():
            if call.node in nodes and call.suspected_at is None:
                call.suspected_at = now

    def on_answer(self, now: float) -> None:
        self._answered = now

    def on_closed(self, group: Hashable) -> None:
        self._open_groups.discard(group)

    def to_dict(self, name: Callable[[bytes], str], now: float) -> dict[str, Any]:
        latest = self._latest()
        called = {call.node for call in self._all_calls}
        return {
            "answered_ms": self._ms(now if self._answered is None else self._answered),
            "ended_ms": self._ms(now),
            "passed_by": [name(node) for node in self._suspected_owners if node not in called],
            "calls": [self._row(call, latest, name) for call in self._all_calls],
        }

    def _row(
        self, call: TracedCall, latest: dict[Hashable, States], name: Callable[[bytes], str]
    ) -> dict[str, Any]:
        row: dict[str, Any] = {
            "node": name(call.node),
            "asks": call.kind,
            "keys": len(call.message.keys),
            "from_ms": self._ms(call.sent_at),
            "said": _outcome(call),
        }
        if not call.is_owner:
            row["stands_in"] = True
        if hint_for := getattr(call.message, "hint_for", b""):
            row["hint_for"] = name(hint_for)
        if call.suspected_at is not None:
            row["suspected_ms"] = self._ms(call.suspected_at)
        if call.ended_at is not None:
            row["until_ms"] = self._ms(call.ended_at)
        if isinstance(call.result, Refused):
            row["why"] = call.result.text or Code(call.result.code).name.lower().replace("_", " ")
        if isinstance(call.result, Fetched):
            pairs = list(zip(_comparable(call.result), latest[call.group], strict=True))
            row["found"] = sum(state is not None for state, _ in pairs)
            row["behind"] = sum(state != newest for state, newest in pairs)
        if isinstance(call.result, FetchedExact):
            row["found"] = sum(map(has_value, call.result.read_replies))
        return row

    def _latest(self) -> dict[Hashable, States]:
        columns: dict[Hashable, list[States]] = {}
        for call in self._all_calls:
            if isinstance(call.result, Fetched):
                columns.setdefault(call.group, []).append(_comparable(call.result))
        return {group: merge_columns(some) for group, some in columns.items()}

    def _ms(self, at: float) -> float:
        return round(1000 * (at - self._began), 3)


def _comparable(fetched: Fetched) -> States:
    return [state and emptied(state) for state in fetched.states]


def _outcome(call: TracedCall) -> str:
    result = call.result
    if result is None:
        if not call.is_needed:
            return "unneeded"
        return "sent" if call.kind == "repair" else "silent"  # no reply to a repair is awaited
    if isinstance(result, Failed):
        return "lost" if result.maybe_applied else "unreached"
    if isinstance(result, Minted) and result.codes and Code.OK not in result.codes:
        return "refused"
    if isinstance(result, FetchedExact):
        return "deferred" if None in result.read_replies else "fetched"
    return str(type(result).__name__).lower()
