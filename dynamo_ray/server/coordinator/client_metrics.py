"""A coordinator's metrics of client requests: outcomes per key, and latencies per request.

The fast path keeps its own counts, which `metrics()` adds to those of the slow path. Every reply is
counted, so a request that the client retries is counted once per attempt. The read with which a
put without a context begins counts only if it fails, as a put that was not applied.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import product
from typing import Any, Protocol

from dynamo_ray.core.messages.exact import READS, ClientExact, ExactDone, Kind, Operate, Outcome
from dynamo_ray.core.messages.messages import (
    ClientClocks,
    ClientGet,
    ClientPut,
    Code,
    GetDone,
    PutDone,
    Refused,
)
from dynamo_ray.core.messages.ranges import ClientRange, RangeDone
from dynamo_ray.core.metrics.families import Rows
from dynamo_ray.core.metrics.histogram import Histogram
from dynamo_ray.process import runtime
from dynamo_ray.wire.options import ignore

OK, DEGRADED, CONFLICT = "ok", "degraded", "conflict"
REFUSED, FAILED, UNKNOWN, INVALID = "refused", "failed", "unknown", "invalid"
# The outcome for each error code. Codes that are not listed count as FAILED.
_OUTCOMES: dict[int, str] = {
    Code.UNKNOWN: UNKNOWN,
    **dict.fromkeys((Code.OVERLOADED, Code.EXPIRED, Code.NOT_READY), REFUSED),
    **dict.fromkeys((Code.NO_MEMORY, Code.READ_ONLY, Code.HINTS_FULL), REFUSED),
    **dict.fromkeys((Code.INVALID_CONTEXT, Code.KEY_SIZE, Code.VALUE_SIZE), INVALID),
    **dict.fromkeys((Code.TOO_MANY_SIBLINGS, Code.BAD_REQUEST, Code.TOO_LONG), INVALID),
}
_EXACT_OUTCOMES: dict[int, str] = {
    Outcome.DONE: OK,
    Outcome.REFUSED: CONFLICT,
    Outcome.NO_NUMBER: INVALID,
}
_EXACT: dict[int, str] = {kind: f"exact_{kind.name.lower()}" for kind in Kind}
_EXACT |= {Kind.SET: "exact_put", Kind.EXPIRE: "exact_put", Kind.INSPECT: "exact_get"}
# Export these counters as 0 from the start: Prometheus misses the first increment of a new series.
_BASE_OPS = ("get", "put", "delete")
_BASE_OUTCOMES = (OK, REFUSED, FAILED, UNKNOWN)
KEYS = "keys"  # one page of a key listing counts once, however many keys it has
OPERATIONS = {
    ClientGet.KIND: "get",
    ClientPut.KIND: "put",
    ClientExact.KIND: _EXACT[Kind.GET],
    Operate.KIND: _EXACT[Kind.PUT],
}
"""The Prometheus label `op` for each kind of request that the C fast path serves."""
_READS = frozenset({"get", KEYS, _EXACT[Kind.GET]})


class FastPathCounts(Protocol):
    @property
    def degraded(self) -> dict[str, int]: ...

    @property
    def deletes(self) -> int: ...
    def stats(self) -> Sequence[tuple[int, Any]]: ...
    def exact_outcomes(self) -> Sequence[tuple[int, int, int]]: ...


class ClientMetrics:
    """`on_answered` gets each request of the slow path, its client, its start and its duration."""

    def __init__(self, on_answered: Callable[[Any, Any, float, float], None] = ignore) -> None:
        self._on_answered = on_answered
        self._outcomes: Counter[tuple[str, str]] = Counter()
        self._latencies: defaultdict[str, Histogram] = defaultdict(Histogram)

    def instrument(
        self, message: Any, began: float, answer: Callable[[Any], Any], client: Any = None
    ) -> Callable[[Any], None]:
        """Wrap the reply callback `answer` so that it also records the request's metrics.

        `message` is the request, and `began` is the monotonic time at which it arrived.
        """
        if not isinstance(message, ClientPut | ClientGet | ClientExact | ClientRange):
            return answer
        return partial(self._on_reply, message, began, answer, client)

    def _on_reply(
        self, message: Any, began: float, answer: Callable[[Any], Any], client: Any, reply: Any
    ) -> None:
        if isinstance(message, ClientClocks):
            answer(reply)
            ends = (end for _, end in outcomes_of(message, reply) if end not in (OK, DEGRADED))
            self._outcomes.update(("put", end) for end in ends)
            return
        took_s = runtime.monotonic() - began
        self._latencies[op_label(message)].observe(took_s)
        instead, counts = answer(reply), self._outcomes
        self._on_answered(message, client, began, took_s)
        reply = instead if isinstance(instead, Refused) else reply  # the reply was too long to send
        if isinstance(reply, GetDone) and not (reply.failures or reply.degraded):
            counts["get", OK] += len(reply.states)
        elif isinstance(reply, PutDone) and not (reply.failures or reply.degraded):
            deletes = message.values.count(None)
            counts["put", OK] += len(message.values) - deletes
            counts["delete", OK] += deletes
        else:
            for end in outcomes_of(message, reply):
                counts[end] += 1

    def on_too_long(self, op: str, key_count: int) -> None:
        """Correct the metrics of the operation `op` after a reply turned out too long to send.

        The request's `key_count` keys had been counted as successful, and now count as failed.
        """
        self._outcomes[op, OK] -= key_count
        self._outcomes[op, _outcome(op, Code.TOO_LONG)] += key_count

    def metrics(self, fast_path: FastPathCounts | None) -> dict[str, Rows]:
        ends, took = self._outcomes.copy(), dict(self._latencies)
        ends.update(_fast_path_outcomes(fast_path))
        fast = fast_path.stats() if fast_path else ()
        for op, (_, row) in zip(OPERATIONS.values(), fast, strict=False):
            took[op] = took.get(op, Histogram()) + Histogram(*row)
        rows = dict.fromkeys(
            product(dict.fromkeys((*_BASE_OPS, *(op for op, _ in ends))), _BASE_OUTCOMES), 0
        )
        return {
            "dynamo_operations_total": [[*what, count] for what, count in (rows | ends).items()],
            "dynamo_request_seconds": [[op, one.to_row()] for op, one in took.items() if one.count],
        }


def fast_path_keys(fast_path: FastPathCounts | None) -> dict[str, int]:
    """Return the number of keys that the C fast path has served, by operation, such as "get"."""
    keys = dict.fromkeys((*_BASE_OPS, *OPERATIONS.values()), 0)
    for (op, _), count in _fast_path_outcomes(fast_path).items():
        keys[op] = keys.get(op, 0) + count
    return keys


def _fast_path_outcomes(fast_path: FastPathCounts | None) -> Counter[tuple[str, str]]:
    ends: Counter[tuple[str, str]] = Counter()
    if fast_path is not None:
        gets, puts, exact_gets, _ = (count for count, _ in fast_path.stats())
        ends["get", OK], ends["put", OK] = gets, puts - fast_path.deletes
        ends["delete", OK], ends[_EXACT[Kind.GET], OK] = fast_path.deletes, exact_gets
        for op, count in fast_path.degraded.items():
            ends[op, OK] -= count
            ends[op, DEGRADED] = count
        for kind, outcome, count in fast_path.exact_outcomes():
            ends[_EXACT[kind], _EXACT_OUTCOMES[outcome]] += count
    return +ends  # without the zeros


def op_label(message: Any) -> str:
    """Return the `op` label, such as "get" or "put", for this request in the latency metrics."""
    if isinstance(message, ClientExact):
        return _EXACT[Kind.GET if READS.issuperset(message.kinds) else Kind.PUT]
    if isinstance(message, ClientRange):
        return KEYS
    return "get" if isinstance(message, ClientGet) else "put"


def fast_path_op(kind: int, operation: int) -> str:
    """Return what `ops_of` gives for a key that the C fast path has served.

    `kind` is that of its request. `operation` is the Kind of an exact write, or 1 for a delete.
    """
    if kind == Operate.KIND:
        return _EXACT[operation]
    return "delete" if operation else OPERATIONS[kind]


def outcomes_of(message: Any, reply: Any) -> Iterable[tuple[str, str]]:
    ops = ops_of(message)
    ends = [OK] * len(ops)
    if isinstance(reply, Refused):
        ends = [_outcome(op, reply.code) for op in ops]
    elif isinstance(reply, ExactDone):
        ends = [_EXACT_OUTCOMES.get(end, FAILED) for end in reply.outcomes]
    elif isinstance(reply, RangeDone):
        ends = [FAILED if reply.incomplete else OK]
    elif isinstance(reply, GetDone) and reply.degraded:
        ends = [DEGRADED if flag else OK for flag in reply.flags]
    elif isinstance(reply, PutDone):
        ends = [DEGRADED if flag else OK for flag in reply.degraded_flags]
    for failure in getattr(reply, "failures", ()):
        row = failure.index
        ends[row] = _outcome(ops[row], failure.code)
    return list(zip(ops, ends, strict=True))


def ops_of(message: Any) -> list[str]:
    """Return the operation on each key of a request, such as "delete" or "exact_add"."""
    if isinstance(message, ClientPut):
        return ["delete" if one is None else "put" for one in message.values]
    if isinstance(message, ClientExact):
        return [_EXACT.get(kind, "exact_get") for kind in message.kinds]
    if isinstance(message, ClientRange):
        return [KEYS]
    return ["get"] * len(message.keys)


def _outcome(op: str, code: int) -> str:
    outcome = _OUTCOMES.get(code, FAILED)
    return FAILED if outcome == UNKNOWN and op in _READS else outcome
