"""Simulated clients for exact keys, and the recording and checking of their operations."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from operator import add
from typing import TYPE_CHECKING, Any, NamedTuple

from dynamo_ray.client.exact import Writes
from dynamo_ray.core.membership.ring import partition_of
from dynamo_ray.core.messages.exact import End, Kind
from dynamo_ray.errors import (
    BatchError,
    ConditionFailedError,
    DynamoError,
    NotANumberError,
    OperationTimeoutError,
)
from dynamo_ray.sim.checkers import Verdict
from dynamo_ray.sim.clients import Program
from dynamo_ray.sim.linearizable import Finding, NoEnd, Operation, judge
from dynamo_ray.virtual.times import MILLISECOND

if TYPE_CHECKING:
    from dynamo_ray.sim.cluster import Cluster

# The step limit of the linearizability check (a few seconds). Keys that exceed it are undecided.
WORK = 100_000
PATIENCE_S = 30.0


@dataclass(slots=True)
class OwnerRequest:
    client: str
    key: bytes
    kind: Kind
    value: bytes | None = None
    condition: int | None = None
    ttl_ms: int = 0
    called: int = 0
    answered: int | None = None
    end: End | NoEnd = NoEnd.UNKNOWN
    version: int | None = None
    shown: bytes | None = None

    @property
    def is_done(self) -> bool:
        return self.end is End.DONE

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
        )


class Counts(NamedTuple):
    operations: int = 0
    done: int = 0
    undecided: int = 0
    """The number of keys for which the linearizability check reached its step limit."""
    lost: int = 0
    """The number of partitions in which a majority of owners lost their votes on exact keys."""

    def plus(self, other: Iterable[int]) -> Counts:
        return Counts(*map(add, self, other))

    def __str__(self) -> str:
        if not self.operations:
            return ""
        text = f", {self.done} of {self.operations} operations on exact keys done"
        text += f", {self.undecided} exact keys too complex to check" if self.undecided else ""
        return text + (f", votes of {self.lost} partitions lost" if self.lost else "")


NO_COUNTS = Counts()


@dataclass(slots=True)
class ExactHistory:
    of: dict[bytes, list[OwnerRequest]] = field(default_factory=dict)
    lost: set[int] = field(default_factory=set)
    """The partitions in which a majority of owners lost their votes, so that data may be lost."""
    silent: list[str] = field(default_factory=list)
    """Error messages from the final check that every exact key can be read and written."""
    is_promised: bool = True
    """Whether linearizability must hold. False only if N = 1 and a node has lost its data."""
    undecided: int = 0
    wrong: list[bytes] = field(default_factory=list)

    def verdicts(self) -> tuple[Verdict, ...]:
        evidence = []
        for key, requests in self.of.items() if self.is_promised else ():
            history = [one.operation() for one in requests if _is_informative(one)]
            judgement = judge(history, WORK)
            self.undecided += judgement.finding is Finding.UNDECIDED
            if judgement.finding is Finding.WRONG:
                self.wrong.append(key)
                evidence.append(f"{key!r}: {judgement.text}")
        silent = Verdict("exact_answers", tuple(self.silent))
        return Verdict("linearizable", tuple(evidence)), silent

    @property
    def counts(self) -> Counts:
        """Statistics of the operations on exact keys, complete only after the final check."""
        ends = [one.end for requests in self.of.values() for one in requests]
        done = sum(isinstance(end, End) for end in ends)
        return Counts(len(ends), done, self.undecided, len(self.lost))


def _is_informative(request: OwnerRequest) -> bool:
    return request.kind is not Kind.GET or request.is_done


class ExactProgram(Program):
    def __init__(self, cluster: Cluster, name: str, exact: ExactHistory) -> None:
        super().__init__(cluster, name)
        self.exact = exact

    async def operate(self, operations: Sequence[OwnerRequest]) -> None:
        for one in operations:
            one.called = self.now_us
            self.exact.of.setdefault(one.key, []).append(one)
        results = await self._results(operations)
        for one, result in zip(operations, results, strict=True):
            self._end(one, result)

    async def _results(self, operations: Sequence[OwnerRequest]) -> Sequence[Any]:
        first, exact = operations[0], self.client.exact
        keys = [one.key for one in operations]
        try:
            if first.kind is Kind.GET and len(keys) > 1:
                found = await exact.get_many(keys, timeout_s=self.timeout_s)
                return [found[key] for key in keys]
            if first.kind is Kind.GET:
                return [await exact.get(first.key, timeout_s=self.timeout_s)]
            if len(keys) > 1:
                writes = Writes(
                    first.kind,
                    keys,
                    [one.value for one in operations],
                    [one.condition for one in operations],
                    first.ttl_ms,
                )
                return await exact._write_many(writes, self.timeout_s)
            row = first.key, first.value, int(first.kind), first.condition, first.ttl_ms
            return [await exact._write(row, self.timeout_s, is_repeated=self.repeats > 0)]
        except BatchError as error:
            return [error.results.get(key, error.failures.get(key)) for key in keys]
        except DynamoError as error:
            return [error]

    def _end(self, one: OwnerRequest, result: Any) -> None:
        one.answered = self.now_us
        if isinstance(result, ConditionFailedError | NotANumberError):
            is_refused = isinstance(result, ConditionFailedError)
            one.end = End.REFUSED if is_refused else End.NO_NUMBER
            one.version, one.shown = result.version, result.value
        elif isinstance(result, OperationTimeoutError) and result.maybe_applied:
            one.end = NoEnd.UNKNOWN
        elif isinstance(result, DynamoError):
            one.end = NoEnd.NOT_DONE
        else:
            one.end, one.version, one.shown = End.DONE, result.version, result.value


class ExactWork:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self.plan = cluster, cluster.plan
        self.history = ExactHistory()
        self.keys = [b"x%d" % number for number in range(self.plan.exact_keys)]
        self.clients: list[ExactProgram] = []
        self._known: dict[tuple[str, bytes], int] = {}
        self._last = 0

    def begin(self) -> None:
        for i in range(self.plan.exact_clients):
            program = ExactProgram(self._cluster, f"exact{i + 1}", self.history)
            program.coordinates = i < self.plan.embedded
            self.clients.append(program)
            program.start(self._run(program))

    async def _run(self, program: ExactProgram) -> None:
        for _ in range(self.plan.operations):
            await program.rest()
            chance = program.chance
            keys = [self.keys[0] if chance.random() < 0.6 else chance.choice(self.keys)]
            if len(self.keys) > 1 and chance.random() < self.plan.many_share:
                keys = chance.sample(self.keys, chance.randint(2, len(self.keys)))
            kind = Kind.GET
            if chance.random() >= 0.3:
                kind = chance.choice((Kind.PUT, Kind.PUT, Kind.PUT, Kind.ADD, Kind.DELETE))
            operations = [self._operation(program, key, kind) for key in keys]
            for one in operations:
                one.ttl_ms = operations[0].ttl_ms
            await program.operate(operations)
            for one in operations:
                if one.version is not None:
                    self._known[program.name, one.key] = one.version

    def _operation(self, program: ExactProgram, key: bytes, kind: Kind) -> OwnerRequest:
        chance, one = program.chance, OwnerRequest(program.name, key, kind)
        if kind is Kind.GET:
            return one
        self._last += 1
        if kind is Kind.ADD:
            one.value = b"%d" % chance.randint(1, 9)
        elif kind is Kind.PUT:
            one.value = b"%d" % (self._last * 1000)
            if chance.random() < self.plan.exact_ttl_share:
                one.ttl_ms = chance.randint(1, 2000)
        if kind is not Kind.ADD and chance.random() < 0.5:
            one.condition = self._known.get((program.name, key), 0)
            if kind is Kind.PUT and chance.random() < 0.3:
                one.condition = 0
        return one

    def verdicts(self) -> tuple[Verdict, ...]:
        return self.history.verdicts() if self.clients else ()

    def look(self) -> None:
        """Check that every exact key can be read and written once the faults have stopped."""
        if not self.clients:
            return
        cluster, history = self._cluster, self.history
        if not self._wait_for(cluster.has_votes):
            history.silent.append(
                f"some owners cannot vote {PATIENCE_S:g} s after the faults ended"
            )
        nodes_lost = sum(node.has_lost_votes for node in cluster.nodes)
        history.is_promised = self.plan.n > 1 or not nodes_lost
        history.lost = cluster.lost_votes()
        if history.lost and nodes_lost < self.plan.n // 2 + 1:
            lost = sorted(history.lost)
            text = f"partitions {lost} lost most votes, but only {nodes_lost} nodes lost their data"
            history.silent.append(text)
        if history.lost:
            cluster.accept_losses()
            if not self._wait_for(lambda: not cluster.lost_votes() and cluster.has_votes()):
                text = f"some owners still cannot vote {PATIENCE_S:g} s after `accept-loss`"
                history.silent.append(text)
        reader = ExactProgram(cluster, "exact reader", history)
        reader.timeout_s, reader.repeats = 1.5, 4
        reader.start(self._probe_keys(reader))
        if not self._wait_for(lambda: not reader.is_busy):
            history.silent.append("the final reads and writes of exact keys did not finish in time")

    async def _probe_keys(self, reader: ExactProgram) -> None:
        for key in self.keys:
            # Data loss was accepted for such a key, so its earlier history no longer applies.
            is_lost = partition_of(key, self.plan.partitions) in self.history.lost
            reader.exact = ExactHistory() if is_lost else self.history
            for kind, value in ((Kind.GET, None), (Kind.PUT, b"1"), (Kind.ADD, b"1")):
                one = OwnerRequest(reader.name, key, kind, value)
                await reader.operate([one])
                if not one.is_done:
                    text = f"{kind.name} of {key!r} failed with {one.end} after all faults ended"
                    self.history.silent.append(text)
                    self.history.wrong.append(key)
                    break

    def _wait_for(self, is_done: Callable[[], bool]) -> bool:
        return self._cluster.run(PATIENCE_S, is_done)
