"""Simulated clients of linearizable keys, and the recording and checking of their operations."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from operator import add
from typing import Any, NamedTuple

from dynamo_ray.core.client.exact import ExactWrite
from dynamo_ray.core.exact.requests import TOO_OLD
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.exact import Kind, Outcome
from dynamo_ray.errors import (
    BatchError,
    ConditionFailedError,
    DynamoError,
    NotANumberError,
    OperationTimeoutError,
)
from dynamo_ray.sim.checkers.healed import check_healing
from dynamo_ray.sim.checkers.linearizable import Finding, NoResult, Operation, check_history
from dynamo_ray.sim.checkers.ordinary_keys import Verdict
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.virtual.times import MILLISECOND
from dynamo_ray.sim.workloads.clients import Worker

# The step limit of the linearizability check (a few seconds). Keys that exceed it are undecided.
STEPS_MAX = 100_000
SETTLE_S = 30.0


@dataclass(slots=True)
class ExactCall:
    client: str
    key: bytes
    kind: Kind
    value: bytes | None = None
    condition: int | None = None
    ttl_ms: int = 0
    called: int = 0
    answered: int | None = None
    end: Outcome | NoResult = NoResult.UNKNOWN
    version: int | None = None
    shown: bytes | None = None
    expected: bytes | None = None
    is_too_old: bool = field(default=False, repr=False, kw_only=True)
    is_redis: bool = False
    watched: int | None = None
    """For a Redis transaction, the time at which its WATCH was answered."""

    @property
    def is_done(self) -> bool:
        return self.end is Outcome.DONE

    def operation(self) -> Operation:
        return Operation(
            self.client,
            self.kind,
            self.called,
            self.answered,
            self.value,
            self.condition,
            self.ttl_ms * MILLISECOND,
            self.end,
            self.version,
            self.shown,
            self.expected,
            self.is_redis,
        )


class ExactCounts(NamedTuple):
    operations: int = 0
    done: int = 0
    undecided: int = 0
    """The number of keys for which the linearizability check reached its step limit."""
    lost: int = 0
    """The number of partitions in which a majority of owners lost their Paxos votes."""
    by_redis: int = 0
    """The number of completed operations that were Redis commands."""
    # Only the workload `exact` counts the following.
    compiled_rounds: int = 0
    """The number of bulk rounds that the C code proposed."""
    expired: int = 0
    """The number of times that an owner replaced an expired value with a tombstone."""
    removed: int = 0
    """The number of times that an owner removed a tombstone."""

    def plus(self, other: Iterable[int]) -> ExactCounts:
        return ExactCounts(*map(add, self, other, strict=False))

    def __str__(self) -> str:
        if not self.operations:
            return ""
        text = f", {self.done} of {self.operations} operations on exact keys done"
        text += f" ({self.by_redis} by Redis clients)" if self.by_redis else ""
        text += f", {self.compiled_rounds} bulk rounds in C" if self.compiled_rounds else ""
        text += f", {self.expired} copies expired" if self.expired else ""
        text += f", {self.removed} tombstones removed" if self.removed else ""
        text += f", {self.undecided} exact keys too complex to check" if self.undecided else ""
        return text + (f", votes of {self.lost} partitions lost" if self.lost else "")


NO_COUNTS = ExactCounts()


@dataclass(slots=True)
class ExactHistory:
    of: dict[bytes, list[ExactCall]] = field(default_factory=dict)
    lost: set[int] = field(default_factory=set)
    """The partitions in which a majority of owners lost their votes, so that data may be lost."""
    failures: list[str] = field(default_factory=list)
    """Error messages from the final check that every linearizable key can be read and written."""
    must_hold: bool = True
    """Whether linearizability must hold. False only if N = 1 and a node has lost its data."""
    undecided: int = 0
    wrong: list[bytes] = field(default_factory=list)

    def verdicts(self, steps: int = STEPS_MAX) -> tuple[Verdict, ...]:
        evidence = []
        for key, requests in self.of.items() if self.must_hold else ():
            informative = (one for one in requests if one.kind is not Kind.GET or one.is_done)
            result = check_history(map(ExactCall.operation, informative), steps)
            self.undecided += result.finding is Finding.UNDECIDED
            if result.finding is Finding.WRONG:
                self.wrong.append(key)
                evidence.append(f"{key!r}: {result.text}")
        failures = Verdict("exact_answers", tuple(self.failures))
        return Verdict("linearizable", tuple(evidence)), failures

    @property
    def counts(self) -> ExactCounts:
        """Statistics of the operations on linearizable keys, complete only once the run ends."""
        calls = [one for requests in self.of.values() for one in requests]
        done = [one for one in calls if isinstance(one.end, Outcome)]
        by_redis = sum(one.is_redis for one in done)
        return ExactCounts(len(calls), len(done), self.undecided, len(self.lost), by_redis)


class ExactWorker(Worker):
    def __init__(self, cluster: SimCluster, name: str, exact: ExactHistory) -> None:
        super().__init__(cluster, name)
        self.exact = exact

    async def operate(
        self, operations: Sequence[ExactCall], history: ExactHistory | None = None
    ) -> None:
        for one in operations:
            one.called = self.now_us
            (history or self.exact).of.setdefault(one.key, []).append(one)
        results = await self._results(operations)
        for one, result in zip(operations, results, strict=True):
            self._end(one, result)

    async def _results(self, operations: Sequence[ExactCall]) -> Sequence[Any]:
        first, exact = operations[0], self.client.exact
        keys = [one.key for one in operations]
        try:
            if first.kind is Kind.GET and len(keys) > 1:
                found = await exact.get_many(keys, timeout_s=self.timeout_s)
                return [found[key] for key in keys]
            if first.kind is Kind.GET:
                return [await exact.get(first.key, timeout_s=self.timeout_s)]
            writes: dict[Any, ExactWrite] = {
                one.key: ExactWrite(one.key, one.value, one.kind, one.condition, first.ttl_ms)
                for one in operations
            }
            if len(keys) > 1:
                return await exact._write_all(writes, self.timeout_s)
            return [await exact._write(writes[first.key], self.timeout_s, self.repeats > 0)]
        except BatchError as error:
            return [error.results.get(key, error.failures.get(key)) for key in keys]
        except DynamoError as error:
            return [error]

    def _end(self, one: ExactCall, result: Any) -> None:
        one.answered = self.now_us
        if isinstance(result, ConditionFailedError | NotANumberError):
            is_refused = isinstance(result, ConditionFailedError)
            one.end = Outcome.REFUSED if is_refused else Outcome.NO_NUMBER
            one.version, one.shown = result.version, result.value
        elif isinstance(result, OperationTimeoutError) and result.maybe_applied:
            one.end, one.is_too_old = NoResult.UNKNOWN, TOO_OLD in str(result)
        elif isinstance(result, DynamoError):
            one.end = NoResult.NOT_DONE
        else:
            one.end, one.version, one.shown = Outcome.DONE, result.version, result.value


class ExactWorkload:
    max_ttl_ms = 2000

    def __init__(self, cluster: SimCluster) -> None:
        self._cluster, self.plan = cluster, cluster.plan
        self.history = ExactHistory()
        self.is_used = self.plan.exact_clients + self.plan.redis_clients > 0
        self.keys = [b"x%d" % number for number in range(self.plan.exact_keys)]
        self.clients: list[ExactWorker] = []
        self._known: dict[tuple[str, bytes], int] = {}
        self._last = 0

    def begin(self) -> None:
        for i in range(self.plan.exact_clients):
            worker = ExactWorker(self._cluster, f"exact{i + 1}", self.history)
            worker.is_embedded = i < self.plan.embedded
            self.clients.append(worker)
            worker.start(self._run(worker))

    async def _run(self, worker: ExactWorker) -> None:
        for _ in range(self.plan.operations):
            await worker.think()
            rng = worker.rng
            keys = [self.keys[0] if rng.random() < 0.6 else rng.choice(self.keys)]
            if len(self.keys) > 1 and rng.random() < self.plan.many_share:
                keys = rng.sample(self.keys, rng.randint(2, len(self.keys)))
            kind = Kind.GET
            if rng.random() >= 0.3:
                kind = rng.choice(self._write_kinds())
            await self._call(worker, keys, kind)

    async def _call(self, worker: ExactWorker, keys: Sequence[bytes], kind: Kind) -> None:
        operations = [self._operation(worker, key, kind) for key in keys]
        for one in operations:
            one.ttl_ms = operations[0].ttl_ms
        await worker.operate(operations)
        for one in operations:
            if one.version is not None:
                self._known[worker.name, one.key] = one.version

    def _write_kinds(self) -> tuple[Kind, ...]:
        return Kind.PUT, Kind.PUT, Kind.PUT, Kind.ADD, Kind.DELETE

    def _operation(self, worker: ExactWorker, key: bytes, kind: Kind) -> ExactCall:
        rng, one = worker.rng, ExactCall(worker.name, key, kind)
        if kind is Kind.GET:
            return one
        self._last += 1
        if kind is Kind.ADD:
            one.value = b"%d" % rng.randint(1, 9)
        elif kind is Kind.PUT:
            one.value = b"%d" % (self._last * 1000)
            if rng.random() < self.plan.exact_ttl_share:
                one.ttl_ms = rng.randint(1, self.max_ttl_ms)
        if kind is not Kind.ADD and rng.random() < 0.5:
            one.condition = self._known.get((worker.name, key), 0)
            if kind is Kind.PUT and rng.random() < 0.3:
                one.condition = 0
        return one

    def verdicts(self) -> tuple[Verdict, ...]:
        return self.history.verdicts() if self.is_used else ()

    def final_check(self) -> None:
        """Check that every linearizable key can be read and written after the faults end."""
        if not self.is_used:
            return
        cluster, history = self._cluster, self.history
        if not self._wait_for(cluster.has_votes):
            history.failures.append(
                f"some owners cannot vote {SETTLE_S:g} s after the faults ended"
            )
        nodes_lost = sum(node.has_lost_votes for node in cluster.nodes)
        history.must_hold = self.plan.n > 1 or not nodes_lost
        history.lost = cluster.lost_votes()
        if history.lost and nodes_lost < self.plan.n // 2 + 1:
            lost = sorted(history.lost)
            text = f"partitions {lost} lost most votes, but only {nodes_lost} nodes lost their data"
            history.failures.append(text)
        if history.lost:
            cluster.accept_losses()
            if not self._wait_for(lambda: not cluster.lost_votes() and cluster.has_votes()):
                text = f"some owners still cannot vote {SETTLE_S:g} s after `accept-loss`"
                history.failures.append(text)
        acknowledged = {
            key: {(x.version, x.kind is not Kind.DELETE) for x in calls if x.is_done}
            for key, calls in history.of.items()
        }
        history.failures += check_healing(cluster, acknowledged, SETTLE_S)
        reader = ExactWorker(cluster, "exact reader", history)
        reader.timeout_s, reader.repeats = 1.5, 4
        reader.start(self._probe_keys(reader))
        if not self._wait_for(lambda: not reader.is_busy):
            history.failures.append(
                "the final reads and writes of exact keys did not finish in time"
            )

    def history_of(self, key: bytes) -> ExactHistory:
        """Return the history in which to record operations on `key` for the linearizability check.

        If the key's partition has lost data, returns a throwaway history that is never checked.
        """
        # If data loss was accepted for the key, its earlier history no longer applies.
        is_lost = partition_of(key, self.plan.partitions) in self.history.lost
        return ExactHistory() if is_lost else self.history

    async def _probe_keys(self, reader: ExactWorker) -> None:
        for key in self.keys:
            await self._probe(reader, key)

    async def _probe(self, reader: ExactWorker, key: bytes) -> None:
        history = self.history_of(key)
        for kind, value in ((Kind.GET, None), (Kind.PUT, b"1"), (Kind.ADD, b"1")):
            one = ExactCall(reader.name, key, kind, value)
            await reader.operate([one], history)
            is_skewed = self.plan.skew_ms > self.plan.tombstone_ms
            if one.end is NoResult.UNKNOWN and one.is_too_old and is_skewed:
                # A new client's first id may be too old to remember, so contention leaves the
                # outcome unknown. The reply has corrected the client's clock.
                one = ExactCall(reader.name, key, kind, value)
                await reader.operate([one], history)
            if not one.is_done:
                text = f"{kind.name} of {key!r} failed with {one.end} after all faults ended"
                self.history.failures.append(text)
                self.history.wrong.append(key)
                break

    def _wait_for(self, is_done: Callable[[], bool]) -> bool:
        return self._cluster.run(SETTLE_S, is_done)
