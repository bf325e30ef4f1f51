"""Runs Redis commands on the cluster's linearizable keys, through the local coordinator."""

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from itertools import chain, islice
from typing import Any

from dynamo_ray.add_ons.keys import DATABASES_PREFIX, SETS_PREFIX
from dynamo_ray.add_ons.redis.logic.batch_queues import PlainWrite
from dynamo_ray.add_ons.redis.logic.budget import Budget, Budgets
from dynamo_ray.add_ons.redis.logic.cell import Cell, CommandError
from dynamo_ray.add_ons.redis.logic.databases import PREFIXES, database_of
from dynamo_ray.add_ons.redis.logic.failures import NO_MAJORITY, error_text
from dynamo_ray.add_ons.redis.logic.jobs import ClusterError, InternalError, Job, Step, Words
from dynamo_ray.add_ons.redis.logic.listings import ListingTrace
from dynamo_ray.add_ons.redis.logic.ordered_reads import OrderedReads
from dynamo_ray.add_ons.redis.logic.own_keys import is_own, may_be_own
from dynamo_ray.add_ons.redis.logic.scheduler import Request, Scheduler
from dynamo_ray.add_ons.redis.replies import Reply
from dynamo_ray.core.client.exact import may_retry
from dynamo_ray.core.client.ids import CLIENT_BYTES
from dynamo_ray.core.membership.cluster_time import TOLERANCE_S
from dynamo_ray.core.messages.messages import Failure, Refused
from dynamo_ray.core.messages.ranges import NOTHING, TTLS, ClientRange, RangeDone
from dynamo_ray.core.settings import MIB, Settings
from dynamo_ray.process import runtime

Ask = Callable[[Any, float, Callable[[Any], None]], None]
"""Takes a request, its monotonic deadline, and the callback for the coordinator's reply."""
OnReplies = Callable[[list[Reply]], None]
KEYS_AT_ONCE = 128  # of one command or transaction, so that other connections get their turn
# A job's last attempt may begin at its deadline, and then has this share of `times.timeout_s`. So
# by default an error comes within 2.7 s. After 3 s, go-redis before 9.22 would resend the command.
LAST_ATTEMPT_SHARE = 0.35
LATE_SHARE = 0.5
PROGRESS_BYTES = 4 * MIB  # a command that has read this much more is large, not stuck
NO_TIME = -1.0
"""The time-out of steps that must fail at once, without effect."""
PAGE_KEYS = 1000
PAGE_PAUSE_S = 0.1

_log = logging.getLogger("dynamo_ray.redis")


def report_bug(error: Exception, where: str = "in a Redis command") -> None:
    """Log an unexpected error. An AssertionError also goes to the server's fail-stop handler."""
    _log.error("unexpected error %s", where, exc_info=error)
    if isinstance(error, AssertionError):  # server/fail_stop.py has set the loop's handler
        asyncio.get_running_loop().call_exception_handler({"message": where, "exception": error})


class Store:
    """Runs the reads and writes of all Redis connections, by doing the I/O for a `Scheduler`."""

    def __init__(self, ask: Ask, settings: Settings, wall_ms: Callable[[], int]) -> None:
        self._ask = ask
        self.wall_ms = wall_ms
        """Returns the cluster's time, by which owners that restart tell the age of a key."""
        self._times = settings.times
        self.timeout_s = settings.times.timeout_s
        self._scheduler = Scheduler(runtime.random_bytes(CLIENT_BYTES), settings.limits)
        self.on_limits = self._scheduler.on_limits
        self._loop = asyncio.get_running_loop()
        self.budgets = Budgets(runtime.thread_s, self._loop.call_soon)
        self._is_scheduled = self._is_closed = False
        self._timer: asyncio.TimerHandle | None = None
        self._wakes_at = math.inf

    def run(
        self, steps: Sequence[Step], budget: Budget, timeout_s: float, on_replies: OnReplies
    ) -> None:
        """Start single-key commands, in order per key. Call `on_replies` once all have finished."""
        if len(steps) == 1:
            self.add_job(Job(steps, budget, on_replies, runtime.monotonic() + timeout_s))
        elif steps:
            _Batch(self, steps, budget, timeout_s, on_replies).add_jobs()
        else:
            self._loop.call_soon(on_replies, [])

    def read_in_order(
        self,
        commands: Sequence[Sequence[Step]],
        budget: Budget,
        timeout_s: float,
        on_replies: OnReplies,
    ) -> None:
        """Like `run`, but for reads that keep their order, and see one moment for each command."""
        began, patience_s = runtime.monotonic(), LATE_SHARE * self.timeout_s
        reads = OrderedReads(commands, budget, patience_s, began)

        def begin_round() -> None:
            now = runtime.monotonic()
            left_s = timeout_s - min(now - began, patience_s)
            self.run(reads.next_round(now), budget, left_s, on_round)

        def on_round(results: list[Reply]) -> None:
            reads.on_round(results, runtime.monotonic())
            on_replies(reads.replies) if reads.is_done else begin_round()

        begin_round()

    async def results(self, steps: Sequence[Step]) -> list[Reply]:
        """Run single-key commands and return their replies. If any fail, raise the first error."""
        budget = Budget(self.budgets)
        future: asyncio.Future[list[Reply]] = self._loop.create_future()

        def on_replies(replies: list[Reply]) -> None:
            budget.release()  # also if the caller has been cancelled
            if not future.done():
                future.set_result(replies)

        self.run(steps, budget, self.timeout_s, on_replies)
        replies = await future
        for reply in replies:
            if isinstance(reply, CommandError):
                raise reply
        return replies

    async def pages(
        self,
        database: int | None,
        prefix: bytes = b"",
        after: bytes = b"",
        first_size: int = PAGE_KEYS,
        trace: ListingTrace | None = None,
        ttls: list[int] | None = None,
    ) -> AsyncIterator[tuple[Sequence[bytes], bytes | None]]:
        """List a database's keys whose names begin with `prefix`, in sorted pages.

        `database` is None for all databases. The keys are given as stored, with its prefix.
        Yields (keys, cursor). Pass the cursor as `after` to resume; it is None on the last page.
        Keys that hold dynamo_ray's internal data are left out. A page may be empty.
        `trace` is told what the pages show of the keys' history. `ttls` is set to the ms that each
        key of the current page has left, or 0.
        """
        prefix, size = PREFIXES[database or 0] + prefix, min(first_size, PAGE_KEYS)
        measure = NOTHING if ttls is None else TTLS
        while True:
            page = await self._page(ClientRange(prefix, after, size, 0, True, measure, True))
            keys = page.keys
            if not database:  # under the prefix of another database, all keys are its clients'
                keys = [key for key in keys if database is None or not database_of(key)]
                keys = await self._without_own(keys)
            if trace is not None:
                ballots = [row for row in page.ballots if database_of(row[0]) == database]
                trace.add(keys, [row for row in ballots if not is_own(row[0])])
            if ttls is not None:
                ttls[:] = map(dict(zip(page.keys, page.measures, strict=True)).__getitem__, keys)
            yield keys, None if page.last else page.end
            if page.last:
                return
            # Deleted keys count toward a page's size, and there may be many more of them.
            after, size = page.end, min(4 * size, PAGE_KEYS)
            is_past_databases = after > DATABASES_PREFIX + b"\xff"
            if after.startswith(SETS_PREFIX) and (database == 0 or is_past_databases):
                after = max(after, SETS_PREFIX + b"\xff")

    def add_job(self, job: Job) -> None:
        steps = job.steps
        self._scheduler.add(job, steps[0].writes or any([step.writes for step in steps]))
        if not self._is_scheduled:
            self._schedule()

    def add_plain(self, plain: PlainWrite) -> None:
        self._scheduler.add_plain(plain)
        if not self._is_scheduled:
            self._schedule()

    def wall_s(self) -> float:
        """Return the cluster's time, with the system clock's microseconds."""
        system_s, cluster_s = runtime.wall_s(), self.wall_ms() / 1000
        return system_s if abs(system_s - cluster_s) < TOLERANCE_S else cluster_s

    def has_timed_out(self, began: float, replies: list[Reply]) -> bool:
        """Return whether the commands started at `began` seem to have timed out in the cluster.

        True if any reply is a ClusterError and more than half of the time-out has passed.
        """
        is_late = runtime.monotonic() - began > LATE_SHARE * self.timeout_s
        return is_late and any(type(reply) is ClusterError for reply in replies)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._is_closed = True

    async def _without_own(self, keys: Sequence[bytes]) -> list[bytes]:
        keys = [key for key in keys if not is_own(key)]
        if steps := [Step(key, _key_if_own, (), False) for key in keys if may_be_own(key)]:
            own = set(await self.results(steps))
            return [key for key in keys if key not in own]
        return keys

    async def _page(self, request: ClientRange) -> RangeDone:
        retry_until = runtime.monotonic() + self.timeout_s
        while True:
            reply = await self._ask_for_page(request)
            if isinstance(reply, RangeDone):
                if not reply.incomplete:
                    return reply
                error, is_temporary = NO_MAJORITY, True
            else:
                failure = Failure(0, reply.code, 0, 0, reply.text)
                error, is_temporary = error_text(failure, False), may_retry(failure.code, False)
            if not is_temporary or runtime.monotonic() >= retry_until:
                raise CommandError(error)
            await asyncio.sleep(PAGE_PAUSE_S)

    def _ask_for_page(self, request: ClientRange) -> asyncio.Future[RangeDone | Refused]:
        future = self._loop.create_future()
        # The first listing after an idle period can take seconds.
        expires = runtime.monotonic() + self._times.timeout_max_s
        self._ask(request, expires, lambda got: None if future.done() else future.set_result(got))
        return future

    def _schedule(self) -> None:
        # The jobs of all connections that are ready in this iteration of the loop share requests.
        self._is_scheduled = True
        self._loop.call_soon(self._advance)

    def _advance(self) -> None:
        if self._is_closed:
            return
        self._is_scheduled = False
        scheduler, now = self._scheduler, runtime.monotonic()
        for request in scheduler.advance(now, self.wall_ms()):
            deadline = min([row.deadline for row in request.batch.rows])
            expires = min(deadline, now + self.timeout_s) + LAST_ATTEMPT_SHARE * self.timeout_s
            self._ask(request.message, expires, partial(self._on_reply, request))
        applied, scheduler.applied = scheduler.applied, []
        for sender, total in applied:
            try:
                sender.on_applied(total)
            except Exception as error:
                report_bug(error, "while answering a Redis command")
        finished, scheduler.finished = scheduler.finished, []
        for job in finished:
            job.end()
            try:
                if type(first := job.replies[0]) is InternalError:
                    report_bug(first.bug)
                job.to(job.replies)
            except Exception as error:  # the other connections must still get their replies
                report_bug(error, "while answering a Redis command")
        wakes_at = scheduler.wakes_at()
        if wakes_at is not None and wakes_at < self._wakes_at:
            if self._timer is not None:
                self._timer.cancel()
            self._wakes_at = wakes_at
            self._timer = self._loop.call_later(max(0.0, wakes_at - now), self._on_timer)

    def _on_timer(self) -> None:
        self._timer, self._wakes_at = None, math.inf
        if not self._is_scheduled:
            self._advance()

    def _on_reply(self, request: Request, reply: Any) -> None:
        self._scheduler.on_reply(request, reply, runtime.monotonic(), self.wall_ms())
        if not self._is_scheduled:
            self._schedule()


def _key_if_own(cell: Cell, words: Words) -> bytes | None:
    return cell.key if cell.is_own else None


class _Batch:
    """Runs a batch of single-key Redis commands, on at most KEYS_AT_ONCE keys at a time."""

    def __init__(
        self,
        store: Store,
        steps: Sequence[Step],
        budget: Budget,
        timeout_s: float,
        on_replies: OnReplies,
    ) -> None:
        self._store, self._steps, self._on_replies = store, steps, on_replies
        self._budget, self._timeout_s = budget, timeout_s
        indexes: dict[bytes, list[int]] = {}
        for at, step in enumerate(steps):
            indexes.setdefault(step.key, []).append(at)
        self._unsent = iter(indexes.values())
        self._replies: list[Reply] = [None] * len(steps)
        self._jobs: list[Job] = []
        self._began, self._open, self._progress_bytes = 0.0, 0, budget.held_bytes

    def add_jobs(self) -> None:
        if (excess := self._budget.excess) is not None:
            for at in chain.from_iterable(self._unsent):
                self._replies[at] = excess
        self._began, self._jobs = runtime.monotonic(), []
        deadline = self._began + self._timeout_s
        for indexes in islice(self._unsent, KEYS_AT_ONCE):
            steps = [self._steps[at] for at in indexes]
            self._jobs.append(Job(steps, self._budget, partial(self._on_job, indexes), deadline))
            self._store.add_job(self._jobs[-1])
        self._open = len(self._jobs)
        self._budget.grant(self._open)
        if not self._open:
            self._on_replies(self._replies)

    def _on_job(self, indexes: list[int], replies: list[Reply]) -> None:
        for at, reply in zip(indexes, replies, strict=True):
            self._replies[at] = reply
        if type(replies[0]) is ClusterError and self._store.has_timed_out(self._began, replies):
            self._timeout_s = NO_TIME  # or each group of keys would wait as long again
        elif self._budget.held_bytes > self._progress_bytes + PROGRESS_BYTES:
            self._progress_bytes, self._began = self._budget.held_bytes, runtime.monotonic()
            for job in self._jobs:
                job.deadline = max(job.deadline, self._began + self._timeout_s)
        self._open -= 1
        if not self._open:
            self.add_jobs()
