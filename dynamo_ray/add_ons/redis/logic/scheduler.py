"""The state machine that schedules the commands of all Redis connections of a coordinator.

A *job* is one connection's commands on one key. In general, a job reads the key and runs on a local
copy. Any change is written back by compare-and-set, and the job starts again on a conflict. Simple
writes, such as overwrites and increments, skip the read.

Jobs that write a key run one batch (a *turn*) at a time, so this coordinator's clients never
conflict with each other. Jobs that arrive meanwhile wait for a later turn. A turn shares one read
and one write among its jobs; if it skips the read, it may send several writes at once. A job is
answered only when its write is acknowledged (rule conditional-commands in
docs/internals/invariants.md).

To save CPU time, a single SET or increment of an idle key is sent without creating a job (see
PlainWrite). If it times out or fails, it is converted to a job and handled like any other.
"""

import math
from typing import NamedTuple
from zlib import crc32

from dynamo_ray.add_ons.redis.logic.batch_queues import (
    NO_WRITE,
    PlainSender,
    PlainWrite,
    Row,
    RowQueue,
    merged,
)
from dynamo_ray.add_ons.redis.logic.cell import KEEP, Cell, NeedsRead, Write
from dynamo_ray.add_ons.redis.logic.failures import CONTENDED, OVERLOADED, error_text
from dynamo_ray.add_ons.redis.logic.jobs import Job
from dynamo_ray.core.backoff import Backoff
from dynamo_ray.core.client.batching import SentBatch
from dynamo_ray.core.client.exact import (
    ExactClient,
    failures_of,
    is_id_refused,
    may_retry,
    read_request,
)
from dynamo_ray.core.messages.exact import ClientExact, ExactDone, Kind, Outcome
from dynamo_ray.core.messages.messages import Failure, Refused
from dynamo_ray.core.settings import Limits
from dynamo_ray.core.versions.expiry import KEEP_TTL

MAX_JOBS_PER_TURN = 128
MAX_SHORTCUTS = 3
BACKOFF = Backoff(0.001, 0.05)
IMMEDIATE_RETRIES = 2  # after a conflict
DONE, ADD = Outcome.DONE, Kind.ADD


class Request(NamedTuple):
    """A batch of reads or writes for the coordinator. Pass its reply to `Scheduler.on_reply`."""

    queue: RowQueue
    batch: SentBatch[Row | PlainWrite]
    message: ClientExact


class KeyQueue:
    """The Redis commands waiting to write one key, and the number of operations in flight on it."""

    __slots__ = ("jobs", "open_rows")

    def __init__(self) -> None:
        self.jobs: list[Job] = []
        self.open_rows = 0


class Scheduler:
    """Batches Redis commands into reads and writes, and lists completed commands in `finished`."""

    def __init__(self, client_id: bytes, limits: Limits) -> None:
        self.finished: list[Job] = []
        self.applied: list[tuple[PlainSender, bytes | None]] = []
        """The senders of the plain writes that have succeeded, with each increment's result."""
        self._client_id = client_id
        self._limits = limits
        self._client = ExactClient(client_id, keeps_own_time=True)
        self._gets = RowQueue(limits)
        self._inspections = RowQueue(limits)
        self._writes = RowQueue(limits, has_writes=True)
        # Writes to keys that demand another time in their ids, because a client's clock is wrong.
        self._corrected = RowQueue(limits, has_writes=True)
        self._batch_queues = self._gets, self._inspections, self._writes, self._corrected
        self._readers: dict[bytes, list[Job]] = {}  # not yet in `_gets`
        self._writers: dict[bytes, KeyQueue] = {}
        # A key is in at most one of `_writers` and these two.
        self._new_plain: dict[bytes, PlainWrite] = {}  # not yet in `_writes`
        self._plain_keys: set[bytes] = set()  # whose plain write is queued or in flight
        self._with_invalid_key: list[Job] = []
        self._due_keys: list[bytes] = []  # those whose next turn can begin
        self._paused: list[tuple[float, Row]] = []
        self._now, self._wall_ms = 0.0, 0

    def on_limits(self, limits: Limits) -> None:
        self._limits = limits
        for queue in self._gets, self._inspections, self._writes, self._corrected:
            queue.limits = limits

    def add(self, job: Job, writes: bool) -> None:
        """Queue one connection's commands on one key. `writes` is True if any may change it."""
        key = job.steps[0].key
        if not 0 < len(key) <= self._limits.key_bytes:
            self._with_invalid_key.append(job)
        elif not writes:
            self._readers.setdefault(key, []).append(job)
        else:
            self._queue_of(key).jobs.append(job)

    def add_plain(self, plain: PlainWrite) -> None:
        key = plain.key
        if key in self._writers or key in self._plain_keys or key in self._new_plain:
            self._queue_of(key).jobs.append(plain.sender.as_job())
        else:
            self._new_plain[key] = plain

    def advance(self, now: float, wall_ms: int) -> list[Request]:
        """Turn queued Redis commands into read and write batches, and return those ready to send.

        Call this after adding commands or handling a reply, and at the time `self.wakes_at`.
        """
        self._set_time(now, wall_ms)
        while self._with_invalid_key:
            # Such a key cannot exist, so reads find nothing, and the cell refuses writes.
            job = self._with_invalid_key.pop()
            cell = Cell.inspected(job.steps[0].key, self._limits, wall_ms, None, 0)
            job.run(cell)
            self.finished.append(job)
        if self._paused:
            due = [row for at, row in self._paused if at <= now]
            self._paused = [one for one in self._paused if one[0] > now]
            for row in due:
                self._requeue(row)
        if self._new_plain:
            self._plain_keys.update(self._new_plain)
            self._writes.rows.extend(self._new_plain.values())
            self._new_plain = {}
        gets = self._gets
        if self._readers and gets.opens_at <= now:
            gets.rows.extend(map(Row, self._readers, self._readers.values(), strict=False))
            self._readers = {}
        requests: list[Request] = []
        while True:
            while self._due_keys:
                keys, self._due_keys = self._due_keys, []
                for key in keys:
                    self._begin_turn(key)
            for queue in self._batch_queues:
                while queue.rows and queue.opens_at <= now:
                    requests += self._send(queue)
            if not self._due_keys:
                return requests

    def wakes_at(self) -> float | None:
        times = [at for at, _ in self._paused]
        for queue in self._batch_queues:
            if queue.rows or (queue is self._gets and self._readers):
                times.append(queue.opens_at)
        return min((at for at in times if at < math.inf), default=None)

    def on_reply(
        self, request: Request, reply: ExactDone | Refused, now: float, wall_ms: int
    ) -> None:
        self._set_time(now, wall_ms)
        queue, rows = request.queue, request.batch.rows
        queue.on_reply(request.batch, now)
        queue.measure(reply)
        if queue.has_writes:
            self._client.finish(request.message.ids, reply, wall_ms)
        for failure in failures_of(reply, len(rows)):
            row = self._as_row(rows[failure.index])
            if queue.has_writes and isinstance(reply, ExactDone) and is_id_refused(failure):
                for job in row.jobs:
                    job.needs_cluster_time = True
            self._on_failure(row, failure, queue.has_writes)
        if isinstance(reply, ExactDone):
            self._on_results(request, reply)

    def _set_time(self, now: float, wall_ms: int) -> None:
        self._client.on_time(wall_ms)
        self._now, self._wall_ms = now, wall_ms

    # ---- turns

    def _queue_of(self, key: bytes) -> KeyQueue:
        """Get or create the queue of Redis commands that wait to write `key`.

        A lone SET or increment runs without a queue. If `advance` has already picked one up, the
        new queue waits for its reply. One added since then becomes the first in the queue.
        """
        queue = self._writers.get(key)
        if queue is not None:
            return queue
        queue = self._writers[key] = KeyQueue()
        if key in self._plain_keys:
            self._plain_keys.remove(key)
            queue.open_rows = 1
        else:
            self._due_keys.append(key)
            if key in self._new_plain:  # so that it can share a write with the next commands
                queue.jobs.append(self._new_plain.pop(key).sender.as_job())
        return queue

    def _as_row(self, row: Row | PlainWrite) -> Row:
        """Move a fast-path write to the slow path, which handles time-outs, errors and retries."""
        if isinstance(row, Row):
            return row
        self._queue_of(row.key)
        write = Write(*row.write)
        return Row(row.key, [row.sender.as_job()], True, write, is_shortcut=write.kind == ADD)

    def _begin_turn(self, key: bytes) -> None:
        queue = self._writers[key]
        assert queue.jobs and not queue.open_rows  # turns on one key never overlap
        jobs, queue.jobs = queue.jobs[:MAX_JOBS_PER_TURN], queue.jobs[MAX_JOBS_PER_TURN:]
        rows = self._all_without_read(key, jobs)
        if rows is None:
            queue.open_rows = 1
            self._gets.rows.append(Row(key, jobs, True))
            return
        queue.open_rows = len(rows)
        for row in rows:
            if row.write is NO_WRITE:  # the job was refused for its arguments alone
                self._finish(row)
            else:
                self._queue_write(row)

    def _all_without_read(self, key: bytes, jobs: list[Job]) -> list[Row] | None:
        """Translate the Redis commands in `jobs` into writes that need no prior read of `key`.

        Returns None if reading the key first is necessary or cheaper.
        """
        rows: list[Row] = []
        # One read and one write cost less than many shortcuts, as long as they meet no conflict.
        prefers_read = len(jobs) > MAX_SHORTCUTS and not jobs[0].tries
        for job in jobs:
            row = self._without_read(key, job)
            if row is None or (prefers_read and row.is_shortcut and row.write.kind != Kind.ADD):
                return None
            rows.append(row)
        if len(rows) > 1 and (row := merged(rows)) is not None:
            return [row]
        return None if prefers_read and any(row.is_shortcut for row in rows) else rows

    def _without_read(self, key: bytes, job: Job) -> Row | None:
        """Return an operation that runs `job`'s commands without first reading `key`, or None."""
        cell = Cell(key, self._limits, self._wall_ms)
        try:
            job.run(cell)
        except NeedsRead as needed:
            if needed.shortcut is None or job.must_read or len(job.steps) > 1:
                return None
            return Row(key, [job], True, needed.shortcut, is_shortcut=True)
        return Row(key, [job], True, cell.write()) if cell.is_changed else Row(key, [job], True)

    def _finish(self, row: Row) -> None:
        self.finished += row.jobs
        if row.holds_key:
            self._release(row.key)

    def _release(self, key: bytes) -> None:
        queue = self._writers[key]
        assert queue.open_rows > 0
        queue.open_rows -= 1
        if queue.open_rows:
            return
        if queue.jobs:
            self._due_keys.append(key)
        else:
            del self._writers[key]

    # ---- requests

    def _queue_write(self, row: Row) -> None:
        for job in row.jobs:
            if job.needs_cluster_time:
                self._corrected.rows.append(row)
                return
        self._writes.rows.append(row)

    def _send(self, queue: RowQueue) -> list[Request]:
        rows, now = queue.next_batch(), self._now
        for late in [row for row in rows if row.deadline < now]:
            row = self._as_row(late)
            if queue.has_writes:  # its value may include the changes of the late jobs
                rows.remove(late)
                self._retry(row, OVERLOADED, is_immediate=True)
            elif not self._drop_late(row, OVERLOADED):
                rows.remove(late)
        if not rows:
            return []
        batch = queue.on_sent(rows, now)
        if not queue.has_writes:
            kind = Kind.GET if queue is self._gets else Kind.INSPECT
            return [Request(queue, batch, read_request([row.key for row in rows], kind))]
        keys, wall_ms = [row.key for row in rows], self._wall_ms
        kinds, values, conditions, expiries = zip(*[row.write for row in rows], strict=True)
        ttls_ms = [expiry_ms and _ttl_ms(expiry_ms, wall_ms) for expiry_ms in expiries]
        ids = self._client.begin(len(rows), wall_ms, queue is self._corrected)
        message = self._client.request((keys, values, kinds, conditions, ttls_ms, ids))
        return [Request(queue, batch, message)]

    def _on_results(self, request: Request, reply: ExactDone) -> None:
        queue, limits, wall_ms = request.queue, self._limits, self._wall_ms
        results = zip(
            request.batch.rows,
            reply.outcomes,
            reply.versions,
            reply.values,
            reply.left_ms,
            strict=True,
        )
        failed = {request.batch.rows[failure.index] for failure in reply.failures}
        for sent, outcome, version, value, left_ms in results:
            if failed and sent in failed:
                continue
            if type(sent) is PlainWrite and outcome == DONE:
                self.applied.append((sent.sender, value if sent.write[0] is ADD else None))
                if sent.key in self._plain_keys:
                    self._plain_keys.remove(sent.key)
                else:
                    self._release(sent.key)
                continue
            row = self._as_row(sent)
            if queue is self._gets:
                self._on_read(row, Cell(row.key, limits, wall_ms, value, version, left_ms))
            elif queue is self._inspections:
                self._on_read(row, Cell.inspected(row.key, limits, wall_ms, value, left_ms))
            elif row.is_shortcut:
                self._on_shortcut(row, outcome, value)
            elif outcome == DONE:
                self._finish(row)
            else:
                self._retry(row, CONTENDED, row.jobs[0].tries < IMMEDIATE_RETRIES)

    def _on_read(self, row: Row, cell: Cell) -> None:
        try:
            for job in row.jobs:
                job.run(cell)
        except NeedsRead:  # the cell has been read, so it needs what only INSPECT shows
            self._inspections.rows.append(row)
            return
        if cell.is_changed:
            row.write = cell.write()
            self._queue_write(row)
        else:
            self._finish(row)

    def _on_shortcut(self, row: Row, outcome: int, value: bytes | None) -> None:
        is_add, is_done = row.write.kind == Kind.ADD, outcome == Outcome.DONE
        if is_add and is_done:
            assert value is not None
            total = int(value) - sum(row.amounts)
            for job, amount in zip(row.jobs, row.amounts or (0,), strict=True):
                total += amount
                job.replies = [total]
        elif not is_add:
            (job,) = row.jobs
            job.replies = [int(is_done)]
        else:  # each command itself knows the right reply, which is usually an error
            for job in row.jobs:
                job.must_read = True
            self._retry(row, OVERLOADED, is_immediate=True)
            return
        self._finish(row)

    # ---- failures

    def _on_failure(self, row: Row, failure: Failure, is_write: bool) -> None:
        text = error_text(failure, is_write)
        if may_retry(failure.code, is_write):
            self._retry(row, text, is_immediate=False)
            return
        for job in row.jobs:
            job.fail(text)
        self._finish(row)

    def _retry(self, row: Row, error_if_late: str, is_immediate: bool) -> None:
        """Retry the Redis commands of a read or write (`row`) that failed without taking effect."""
        if not self._drop_late(row, error_if_late):
            return
        for job in row.jobs:
            job.tries += 1
        if is_immediate:
            self._requeue(row)
            return
        # Deterministic jitter: different at each coordinator, reproducible in the simulator.
        jitter = crc32(self._client_id + self._wall_ms.to_bytes(8, "big")) / 2**32
        pause_s = BACKOFF.nth_s(row.jobs[0].tries)
        self._paused.append((self._now + pause_s * jitter, row))

    def _drop_late(self, row: Row, text: str) -> bool:
        """Fail the timed-out jobs in `row` with the error `text`. Return whether jobs remain."""
        late = [job for job in row.jobs if job.deadline < self._now]
        for job in late:
            job.fail(text)
        if len(late) == len(row.jobs):
            self._finish(row)
            return False
        self.finished += late
        row.jobs = [job for job in row.jobs if job.deadline >= self._now]
        return True

    def _requeue(self, row: Row) -> None:
        if row.holds_key:
            self._writers[row.key].jobs[:0] = row.jobs
            self._release(row.key)
        else:
            self._gets.rows.append(row)


def _ttl_ms(expiry_ms: int, wall_ms: int) -> int:
    if expiry_ms == KEEP:
        return KEEP_TTL
    ttl_ms = max(1, expiry_ms - wall_ms)
    return ttl_ms + (ttl_ms == KEEP_TTL)
