"""Simulated clients that change and read shared sets, dicts and flags through the real client.

Each call is recorded for crdt/sim/checks.py. Its gets and puts also go into the history of
ordinary keys, so all checkers of sim/checkers/ordinary_keys.py apply to them too.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from itertools import count
from typing import Any, cast

from dynamo_ray.add_ons.crdt.change_queue import ChangeQueue, QueuedChange
from dynamo_ray.add_ons.crdt.logic.entries import Edit
from dynamo_ray.add_ons.crdt.logic.header import BODY_AT
from dynamo_ray.add_ons.crdt.logic.value import Entry
from dynamo_ray.add_ons.crdt.sim.checks import check_shared
from dynamo_ray.add_ons.crdt.sim.history import Assigned, Fact, Put, SharedCall, lasting_additions
from dynamo_ray.add_ons.crdt.sim.observed import observed
from dynamo_ray.client.arguments import Key, Row
from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.results import CONCURRENT, Found, Written
from dynamo_ray.client.transport.batching import BatchOptions
from dynamo_ray.errors import (
    DynamoError,
    OperationTimeoutError,
    TooManySiblingsError,
    WrongTypeError,
)
from dynamo_ray.process import runtime
from dynamo_ray.sim.black_box.calls import Calls, Change
from dynamo_ray.sim.checkers.history import FAILED, OK, UNKNOWN, Read, Write
from dynamo_ray.sim.checkers.ordinary_keys import Verdict
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.workloads.clients import Worker

FIRST_NUMBER = 1_000_000  # above those of the other writes of ordinary keys
TASKS = 2  # concurrent calls in each process
BURST_CALLS = 3, 6
POPULAR = (-1, -2)  # items that are added again and again; all others are added once
FIELDS = ("a", "b")
BACK_OFF_S = 0.3
FINAL_TRIES = 5
PROBE_S = 30.0
Action = Callable[[AsyncClient], Awaitable[Any]]
Draw = Callable[[Worker, SharedCall], Action]


class RecordingClient(AsyncClient):
    """A simulated client that records the gets and puts made by CRDT calls, for the checkers."""

    def __init__(self, client: AsyncClient, worker: Worker, call: SharedCall) -> None:
        self.__dict__.update(client.__dict__)
        self._worker, self._call = worker, call
        self.begin([call])

    def begin(self, batch: Sequence[SharedCall]) -> None:
        """Start recording this client's gets and puts on every call in `batch`, for the checkers.

        `batch` holds CRDT calls that are executed together as one update, oldest first.
        """
        self._batch, self._is_reserved = tuple(batch), False
        for call in batch:
            call.read, call.batch = None, self._batch

    async def get(self, key: Key, **options: Any) -> Found:
        worker, request = self._worker, self._get_options.request
        r = options.get("r") or request.quorum
        read = Read(worker.name, self._call.key, r, request.strict, worker.now_us)
        worker.history.reads.append(read)
        try:
            found = await super().get(key, **options)
        finally:
            read.ended, read.outcome = worker.now_us, FAILED
        read.outcome, read.state, read.degraded = OK, found._state, found.degraded
        read.token = found.context
        for call in self._batch:
            call.read = read
        return found

    async def _write(self, row: Row, options: BatchOptions) -> Written:
        write = self._worker.history.by_put_id.get((row[0], row[3])) or self._record(row, options)
        try:
            written = await super()._write(row, options)
        except DynamoError as error:
            self._worker.end_write(write, error)
            self._call.found_no_room |= isinstance(error, TooManySiblingsError)
            raise
        self._worker.end_write(write, written)
        self._is_reserved = self._is_reserved or _is_reservation(write)
        return written

    def _record(self, row: Row, options: BatchOptions) -> Write:
        worker, call, request = self._worker, self._call, options.request
        number = FIRST_NUMBER + len(worker.history.writes)
        key, value, context, put_id, ttl_ms = row
        terms = request.quorum, request.strict, worker.now_us
        write = Write(number, worker.name, key, value, context, put_id, ttl_ms, *terms)
        worker.history.add_write(write)
        # Once the change is acknowledged, a further put only confirms its compaction.
        is_done = any(put.has_change and put.write.outcome == OK for put in call.puts)
        replaces_nothing = value is None and context == CONCURRENT  # see client/rewriting.py
        if not _is_reservation(write) and not is_done and not replaces_nothing:
            is_compaction = call.read is not None and write.context == call.read.token
            # A compaction before the reservation only makes room for it.
            has_change = self._is_reserved or not lasting_additions(self._batch)
            repeats = _unsettled(call.puts) if is_compaction else None
            put = Put(write, call.read, is_compaction, has_change, self._batch, repeats)
            for one in self._batch:
                one.puts.append(put)
                if repeats is not None:  # a removal undoes only what its first read has found
                    one.read = repeats.read
        return write


class RecordingQueue(ChangeQueue):
    """A change queue that records which simulated calls each batched write belongs to."""

    async def _write(
        self, changes: Sequence[QueuedChange], edit: Edit, timeout_s: float | None
    ) -> Collection[Entry]:
        clients = [cast(RecordingClient, change.target.client) for change in changes]
        clients[0].begin(sorted((client._call for client in clients), key=lambda call: call.number))
        return await super()._write(changes, edit, timeout_s)


def _unsettled(puts: Sequence[Put]) -> Put | None:
    """Return the put with an unknown outcome that a call has yet to write again, if any."""
    if not puts or puts[-1].write.outcome == OK:
        return None
    return puts[-1].repeats or (puts[-1] if puts[-1].write.outcome == UNKNOWN else None)


def _is_reservation(write: Write) -> bool:
    """Return whether a put to a CRDT carries only metadata, and no items."""
    return write.value is not None and write.value[BODY_AT:] in (b"", b"\xdc\x00\x00")


class SharedWorkload:
    def __init__(self, cluster: SimCluster) -> None:
        self._cluster, self._plan = cluster, cluster.plan
        kinds = self._plan.shared_kinds if self._plan.shared_clients else ()
        self._kinds = {b"s%d-%b" % (i, kind.encode()): kind for i, kind in enumerate(kinds)}
        self.keys = list(self._kinds)
        self.clients: list[Worker] = []
        self.calls: list[SharedCall] = []
        self._items = count()
        self._resting = 0
        self._failures: list[str] = []

    def begin(self) -> None:
        for i in range(self._plan.shared_clients):
            worker = Worker(self._cluster, f"shared{i + 1}")
            worker.is_embedded = i < self._plan.embedded
            self.clients.append(worker)
            worker.start(self._run(worker))

    def final_check(self) -> None:
        """Check that every CRDT accepts reads, additions and removals after the faults end."""
        if not self.clients:
            return
        worker = Worker(self._cluster, "shared reader")
        worker.start(self._probe(worker))
        self._cluster.run(PROBE_S * len(self.keys), lambda: not worker.is_busy)
        if worker.is_busy or worker.error():
            self._failures.append(f"{worker.name} did not finish: {worker.error()!r}")

    def verdicts(self) -> tuple[Verdict, ...]:
        if not self.clients:
            return ()
        return check_shared(self._cluster.history, self.calls, self._failures)

    def add_calls_to(self, calls: Calls) -> None:
        for call in self.calls:
            seen = observed(call)
            if isinstance(seen, Change):
                calls.changes.append(seen)
            else:
                calls.shared_reads.append(seen)

    async def _probe(self, worker: Worker) -> None:
        # A call makes up to three puts, and on the slowest disks each can take a second.
        client = worker.client.with_options(r=self._plan.n, w=self._plan.n, timeout_s=4.0)
        for key in self.keys:
            for draw in (self._reading, self._adding, self._removing, self._reading):
                for tries in range(1, FINAL_TRIES + 1):  # a slow disk can exceed a short time-out
                    call = SharedCall(worker.name, key, self._kinds[key], is_final=True)
                    if not (error := await self._make(worker, client, call, draw)):
                        break
                    if tries == FINAL_TRIES:
                        self._failures.append(f"{call} failed after all faults had ended: {error}")
                    await asyncio.sleep(BACK_OFF_S)

    async def _run(self, worker: Worker) -> None:
        shared_queue = RecordingQueue()
        rounds = 3 if self._plan.reaps else 1
        for done in range(rounds):
            if done:
                await self._rest(done)
            calls = self._plan.operations // rounds
            # Without bursts, the tasks stand for separate clients that share their connections.
            is_shared = self._plan.burst_share > 0
            queues = [shared_queue if is_shared else RecordingQueue() for _ in range(TASKS)]
            await asyncio.gather(*(self._work(worker, calls, queue) for queue in queues))

    async def _rest(self, rounds_done: int) -> None:
        """Wait for the other clients, then stay idle long enough for vector clocks to be pruned."""
        self._resting += 1
        while self._resting < rounds_done * len(self.clients):
            await asyncio.sleep(self._plan.tick_s)
        times = self._cluster.settings.times
        await asyncio.sleep(times.grace_s + times.max_message_lifetime_s + 1)

    async def _work(self, worker: Worker, calls: int, queue: ChangeQueue) -> None:
        rng, plan = worker.rng, self._plan
        for _ in range(calls):
            await worker.think()
            key = self.keys[0] if rng.random() < 0.6 else rng.choice(self.keys)
            is_odd = rng.random() < plan.odd_quorums
            r, w = (rng.randint(1, plan.n), rng.randint(1, plan.n)) if is_odd else (plan.r, plan.w)
            client = worker.client.with_options(r=r, w=w, strict=rng.random() < plan.strict_share)
            client._changes = queue
            is_burst = plan.burst_share and rng.random() < plan.burst_share
            at_once = rng.randint(*BURST_CALLS) if is_burst else 1
            draws = rng.choices((self._reading, self._adding, self._removing), (3, 4, 3), k=at_once)
            new_call = partial(SharedCall, worker.name, key, self._kinds[key])
            made = [self._make(worker, client, new_call(), one) for one in draws]
            if any(await asyncio.gather(*made)) if is_burst else await made[0]:
                await asyncio.sleep(BACK_OFF_S)  # or one outage would use up all calls

    async def _make(
        self, worker: Worker, client: AsyncClient, call: SharedCall, draw: Draw
    ) -> DynamoError | None:
        """Run one simulated CRDT operation and record its outcome. Return its error, if any."""
        action = draw(worker, call)
        self.calls.append(call)
        reading, writing = client._get_options.request, client._put_options.request
        call.r, call.w, call.strict = reading.quorum, writing.quorum, writing.strict
        call.number, call.invoked, failure = len(self.calls), worker.now_us, None
        try:
            call.result = await action(RecordingClient(client, worker, call))
            call.outcome = OK
        except WrongTypeError:
            raise
        except DynamoError as error:
            is_unknown = isinstance(error, OperationTimeoutError) and error.maybe_applied
            call.outcome, failure = UNKNOWN if is_unknown else FAILED, error
            call.error = repr(error)
        call.ended = worker.now_us
        return failure

    # ---- each of these describes a random call in `call`, and returns the function that makes it

    def _reading(self, worker: Worker, call: SharedCall) -> Action:
        key = call.key
        if call.kind == "flag":
            return lambda client: client.shared_flag(key).is_set()
        if call.kind == "set":
            return lambda client: client.shared_set(key).read()
        return lambda client: client.shared_dict(key).read()

    def _adding(self, worker: Worker, call: SharedCall) -> Action:
        rng, key = worker.rng, call.key
        if call.kind == "flag":
            call.adds = (Fact("", True),)
            return lambda client: client.shared_flag(key).set()
        items = {
            rng.choice(POPULAR) if rng.random() < 0.3 else next(self._items)
            for _ in range(rng.choice((1, 1, 3)))
        }
        if call.kind == "set":
            call.adds = tuple(Fact("", item) for item in items)
            return lambda client: client.shared_set(key).update(items)
        field, how = rng.choice(FIELDS), rng.random()
        call.adds = tuple(Fact(field, item) for item in (None, *items))
        if how < 0.4:
            return lambda client: client.shared_dict(key).set(field).update(items)
        call.removes = lambda fact: fact.field == field
        if how < 0.5:
            return lambda client: client.shared_dict(key).update({field: items})
        value = next(self._items)
        call.adds = (Fact(field, Assigned(runtime.wall_ms(), value)),)
        return lambda client: client.shared_dict(key).update({field: value})

    def _removing(self, worker: Worker, call: SharedCall) -> Action:
        rng, key = worker.rng, call.key
        if call.kind == "flag" or rng.random() < 0.2:
            call.removes = lambda _: True
            return lambda client: getattr(client, f"shared_{call.kind}")(key).clear()
        field = rng.choice(FIELDS) if call.kind == "dict" else ""
        if field and rng.random() < 0.5:
            call.removes = lambda fact: fact.field == field
            return lambda client: client.shared_dict(key).discard(field)
        # Recent items are the ones whose duplicates may still be on their way.
        newest = next(self._items)
        items = {rng.choice(POPULAR), *(newest - rng.randint(1, 12) for _ in range(5))}
        call.removes = lambda fact: fact.field == field and fact.content in items
        if field:
            return lambda client: client.shared_dict(key).set(field).difference_update(items)
        return lambda client: client.shared_set(key).difference_update(items)
