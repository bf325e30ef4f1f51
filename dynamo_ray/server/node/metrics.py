"""Metrics of a storage node: the latency and refusals of members' requests."""

from collections import Counter, defaultdict
from typing import Any

from dynamo_ray.core.messages.exact import FetchExact, Operate
from dynamo_ray.core.messages.messages import AllRefused, Code, Fetch, Frames, Merge, Mint, Refused
from dynamo_ray.core.messages.paxos import Accept, Vote
from dynamo_ray.core.messages.ranges import Range
from dynamo_ray.core.messages.watches import Notices
from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.metrics.histogram import Histogram
from dynamo_ray.native.node_path import CompiledNode
from dynamo_ray.process import runtime

MINT, MERGE, FETCH, OPERATE, VOTE = FAST = "mint", "merge", "fetch", "operate", "vote"
_KINDS = {Mint: MINT, Merge: MERGE, Fetch: FETCH}
_KINDS |= {Range: "range", Operate: OPERATE, Vote: VOTE, Accept: VOTE, FetchExact: FETCH}
DELIVERY, UPKEEP = "delivery", "upkeep"
# Export these refusal counters as 0 from the start, so that Prometheus sees the first increment.
_BASE_CODES = (Code.OVERLOADED, Code.EXPIRED, Code.NO_MEMORY, Code.READ_ONLY, Code.HINTS_FULL)


# A request being timed: (connection, call number, `kind` label or "" on the fast path, start time).
# A plain tuple, because creating a NamedTuple would double the cost of the metrics.
TimedRequest = tuple[Any, int, str, float]


class NodeMetrics:
    def __init__(self, compiled: CompiledNode | None) -> None:
        self._compiled = compiled
        self._latencies: defaultdict[str, Histogram] = defaultdict(Histogram)
        self._refused: Counter[int] = Counter()

    @staticmethod
    def asked(connection: Any, call: int, message: Any) -> TimedRequest:
        """Start timing a request. Pass the returned handle to `on_answer` with the reply."""
        return connection, call, _kind_of(message), runtime.monotonic()

    def on_answer(self, asked: TimedRequest, answer: Any) -> None:
        _, _, kind, began = asked
        took_s = runtime.monotonic() - began
        if isinstance(answer, Refused):
            self._refused[answer.code] += 1
        elif isinstance(answer, AllRefused):
            self._refused[answer.refused.code] += len(answer.calls)
        elif isinstance(answer, Frames):
            self.on_sent(answer.frames, took_s)
        elif not isinstance(answer, Notices):  # a long poll is slow on purpose
            self._latencies[kind].observe(took_s)

    def on_sent(self, frames: bytes, took_s: float) -> None:
        if self._compiled is not None:
            self._compiled.record_latency(frames, took_s)

    def metrics(self) -> dict[str, Rows]:
        took = dict(self._latencies)
        rows = self._compiled.latencies() if self._compiled else [((), 0.0)] * len(FAST)
        fast = {kind: Histogram(*row) for kind, row in zip(FAST, rows, strict=True)}
        for kind, one in fast.items():
            took[kind] = took.get(kind, Histogram()) + one
        refused = dict.fromkeys(_BASE_CODES, 0) | self._refused
        return {
            "dynamo_node_request_seconds": [
                [kind, one.to_row()] for kind, one in took.items() if one.count
            ],
            "dynamo_node_fast_path_requests_total": [
                [kind, one.count] for kind, one in fast.items()
            ],
            "dynamo_node_refused_total": [
                [Code(code).name.lower(), count] for code, count in refused.items()
            ],
        }


def _kind_of(message: Any) -> str:
    if message is None:
        return ""
    if isinstance(message, Merge) and message.durable:
        return DELIVERY  # deliveries of hints wait for an fsync, so they are timed separately
    return _KINDS.get(type(message), UPKEEP)
