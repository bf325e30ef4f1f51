"""Measure how stale reads can be, using probes and the coordinators' counters."""

import asyncio
import contextlib
import json
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import count, pairwise
from statistics import median
from typing import Any, Protocol

from dynamo_ray.client.results import CONCURRENT
from dynamo_ray.client.tracing.traces import Trace
from dynamo_ray.client.transport.channels import call_channel
from dynamo_ray.client.transport.session import Session
from dynamo_ray.core.coordination.staleness import (
    Observation,
    Pair,
    ProbeCall,
    Probes,
    share_above,
    stale_reads,
)
from dynamo_ray.core.messages.kinds import STATUS, STATUS_SUMMARY
from dynamo_ray.core.settings import Settings
from dynamo_ray.errors import BadRequestError, ClosedError, DynamoError, UnavailableError
from dynamo_ray.process import runtime

KEY = "dynamo-ray:staleness:%d"
KEYS = 32  # enough to cover many sets of owners; the keys are overwritten repeatedly
CONCURRENCY = 4
TTL_S = 60.0  # in case the program is killed before it deletes the keys
TIMEOUT_S = 2.0
TIMER_S = 0.002
AGES_MS = (0.1, 0.2, 0.5, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000)
ROWS = 6
RARE = 0.001


@dataclass(frozen=True, slots=True)
class Chance:
    """The probability that a read misses a write acknowledged `age_ms` earlier, for one R and W.

    - `predicted`: the probability computed from the measured latencies.
    - `reads`: how many test reads were made about `age_ms` after their write.
    - `missed`: how many of those reads missed the write.
    """

    age_ms: float
    r: int
    w: int
    predicted: float
    missed: int
    reads: int


@dataclass(frozen=True, slots=True)
class Staleness:
    """The result of a staleness measurement: how likely reads are to miss a recent write.

    - `n`, `r`, `w`: the cluster's configured N, R and W.
    - `probes`: how many probes (a test write followed by a read) the result is based on.
    - `left_out`: how many more probes were discarded because an owner did not answer in time.
    - `reads`: how many reads the coordinators have served in total, or None if that is unknown.
    - `missed`: how many of those reads missed an earlier write, as a histogram by the age of that
      write. Each dict key is the upper limit of an age bucket, in ms.
    """

    n: int
    r: int
    w: int
    probes: int
    left_out: int
    reads: int | None
    missed: Mapping[str, int]
    _ages: Mapping[Pair, Sequence[float]] = field(repr=False)
    _observations: Sequence[Observation] = field(repr=False)

    def probability(self, age_ms: float, *, r: int | None = None, w: int | None = None) -> float:
        """Return the probability that a read misses a write acknowledged `age_ms` earlier."""
        return round(share_above(self._ages_of(w, r), age_ms), 5)

    def age_ms(
        self, probability: float = RARE, *, r: int | None = None, w: int | None = None
    ) -> float:
        """Return how many ms after a write the chance of a stale read falls to `probability`."""
        ages = self._ages_of(w, r)
        return max(0.0, ages[min(len(ages) - 1, int((1 - probability) * len(ages)))])

    def _ages_of(self, w: int | None, r: int | None) -> Sequence[float]:
        pair = self.w if w is None else w, self.r if r is None else r
        if pair not in self._ages:
            text = f"r and w must be between 1 and {self.n}, the number of copies of a key"
            raise BadRequestError(text)
        return self._ages[pair]

    def table(self) -> list[Chance]:
        """Return the probability of a stale read at several delays after a write.

        Covers each R and W with R + W <= N, that is, those whose quorums need not overlap.
        """
        pairs = sorted((w + r, r, w) for w, r in self._ages if w + r <= self.n)
        last = max([self.age_ms(r=r, w=w) for _, r, w in pairs], default=0.0)
        first_above = next((at for at, age in enumerate(AGES_MS) if age > last), len(AGES_MS) - 1)
        ages = [0.0, *AGES_MS[max(0, first_above - ROWS + 2) : first_above + 1]]
        rows = []
        edges = [0.0, *((one + other) / 2 for one, other in pairwise(ages)), 1.5 * ages[-1]]
        for age, low, high in zip(ages, edges, edges[1:], strict=False):
            for _, r, w in pairs:
                missed, reads = stale_reads(self._observations, (w, r), low, high)
                chance = self.probability(age, r=r, w=w)
                rows.append(Chance(age, r, w, chance, missed, reads))
        return rows

    @property
    def sentence(self) -> str:
        """A human-readable summary of the result for the cluster's configured R and W."""
        own = f"R={self.r} and W={self.w}"
        if self.r + self.w > self.n:
            return (
                f"With {own} a read shows every write that was acknowledged before it began,"
                " because read and write quorums overlap, unless stand-ins replace owners."
            )
        share, after = self.probability(0.0), self.age_ms()
        return (
            f"With {own} a read misses a just-acknowledged write {share:.1%} of the time."
            f" Once a write is {after:.2g} ms old, fewer than one in"
            f" {min(1000, self.probes):,} reads misses it."
        )

    def to_dict(self) -> dict[str, Any]:
        """Return the measurement as a JSON-serializable dict."""
        names = ("n", "r", "w", "probes", "left_out", "reads")
        rows = [asdict(one) for one in self.table()]
        known = {name: getattr(self, name) for name in names} | {"sentence": self.sentence}
        return {**known, "missed_by_age_ms": dict(self.missed), "table": rows}


class ProbedClient(Protocol):
    """The methods of AsyncClient that `measure_staleness` needs."""

    @property
    def session(self) -> Session: ...
    @property
    def with_options(self) -> Callable[..., Any]: ...
    async def delete_many(self, keys: list[str], *, timeout_s: float) -> object: ...


async def measure_staleness(client: ProbedClient, for_s: float) -> Staleness:
    """Measure read staleness by probing for `for_s` seconds. Raises if no probe succeeds."""
    settings = client.session.settings
    probes = _Probes(client, settings)
    try:
        await probes.run(for_s)
    finally:
        with contextlib.suppress(DynamoError):
            await client.delete_many(probes.keys, timeout_s=TIMEOUT_S)
    observations = probes.found.observations
    if not observations:
        raise probes.problem or UnavailableError(
            settings.n,
            0,
            "cannot measure staleness, because no test write and read reached all owners of its"
            " key; check with `dynamo-ray status` that all nodes are up",
        )
    ages = probes.found.misses()
    reads, missed = await _read_counters(client)
    return Staleness(
        n=settings.n,
        r=settings.r,
        w=settings.w,
        probes=len(observations),
        left_out=probes.left_out,
        reads=reads,
        missed=missed,
        _ages=ages,
        _observations=observations,
    )


class _Probes:
    def __init__(self, client: ProbedClient, settings: Settings) -> None:
        self.keys = [KEY % at for at in range(KEYS)]
        self.found = Probes()
        self.left_out = 0
        self.problem: DynamoError | None = None
        self._client = client.with_options(r=settings.n, w=settings.n, strict=True)
        self._n = settings.n
        # Timings of recent probes: the time until the first owner's acknowledgement, the time from
        # the first to the last one, and the time until the coordinator forwarded the read.
        self._timings: deque[tuple[float, float, float]] = deque(maxlen=20)
        self._turn = count()
        self._contexts = dict.fromkeys(self.keys, CONCURRENT)

    async def run(self, for_s: float) -> None:
        ends_at = asyncio.get_running_loop().time() + for_s
        parts = [self.keys[at::CONCURRENCY] for at in range(CONCURRENCY)]
        await asyncio.gather(*(self._work(keys, ends_at) for keys in parts))

    async def _work(self, keys: Sequence[str], ends_at: float) -> None:
        loop = asyncio.get_running_loop()
        for turn in count():
            await self._probe(keys[turn % len(keys)])
            # One stall can spoil all probes of a short run, so try each key before giving up.
            is_known = self.found.observations or self.problem or turn + 1 >= len(keys)
            if (is_known and loop.time() >= ends_at) or isinstance(self.problem, ClosedError):
                return

    async def _probe(self, key: str) -> None:
        traces: list[Trace] = []
        traced = self._client.with_options(trace=traces.append)
        turn, now = next(self._turn), asyncio.get_running_loop().time()
        put = asyncio.ensure_future(_error_of(self._put(traced, key, b"%d" % turn)))
        await _sleep_until(now + self._delay_ms(turn) / 1000)
        problems = [await _error_of(traced.get(key)), await put]
        self.problem = next(filter(None, problems), self.problem)
        self._take({trace.operation: trace for trace in traces})

    async def _put(self, client: Any, key: str, value: bytes) -> None:
        # Without a context, the put would begin with a read, and the get could not be timed.
        written = await client.put(key, value, self._contexts.pop(key, None), ttl_s=TTL_S)
        self._contexts[key] = written.context

    def _delay_ms(self, turn: int) -> float:
        # Time the test get so that it overlaps the replication of the preceding put.
        if len(self._timings) < CONCURRENCY:
            return 0.0
        first_ms, spread_ms, way_ms = (float(median(ms)) for ms in zip(*self._timings, strict=True))
        return first_ms - way_ms + (turn % 8) / 5 * spread_ms

    def _take(self, traces: Mapping[str, Trace]) -> None:
        put, get = traces.get("put"), traces.get("get")
        copies = _calls_of(put, {"mint": "minted", "merge": "merged"}, put)
        reads = _calls_of(get, {"fetch": "fetched"}, put)
        if {len(copies), len(reads)} != {self._n}:
            self.left_out += 1
            return
        self.found.add(copies, reads)
        answered = sorted(copy.answered for copy in copies)
        way_ms = get.attempts[0].steps[0].from_ms if get else 0.0
        self._timings.append((answered[0], answered[-1] - answered[0], way_ms))


def _calls_of(trace: Trace | None, ends: Mapping[str, str], first: Trace | None) -> list[ProbeCall]:
    if trace is None or first is None or len(trace.attempts) != 1:
        return []
    steps = [step for step in trace.attempts[0].steps if step.asks in ends]
    if any(one.said != ends[one.asks] or one.hint_for or one.stands_in for one in steps):
        return []
    later = trace.at_ms - first.at_ms
    return [
        ProbeCall(step.node, later + step.from_ms, later + (step.until_ms or 0.0), step.behind > 0)
        for step in steps
    ]


async def _error_of(work: Awaitable[Any]) -> DynamoError | None:
    try:
        await work
    except DynamoError as error:
        return error
    return None


async def _sleep_until(deadline: float) -> None:
    # Spin at the end, because timers have only 1 ms precision.
    loop = asyncio.get_running_loop()
    while (left_s := deadline - loop.time()) > 0:
        await runtime.sleep(left_s - TIMER_S if left_s > 2 * TIMER_S else 0)


async def _read_counters(client: ProbedClient) -> tuple[int | None, Counter[str]]:
    reads: int | None = None
    missed: Counter[str] = Counter()
    channels = client.session.channels
    for channel in filter(None, await asyncio.gather(*map(channels.reach, channels.all_names()))):
        answer = await call_channel(channel, STATUS, (STATUS_SUMMARY,), TIMEOUT_S)
        counts = json.loads(answer[0]).get("missed") if answer else None  # a node has none
        if counts is not None:
            reads = (reads or 0) + counts["reads"]
            missed.update(counts["missed_by_age_ms"])
    return reads, missed
