"""Simulated clients that run prefix queries and record the pages for the checkers."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from dynamo_ray.client.ranges import _page
from dynamo_ray.core.messages.ranges import ClientRange, RangeDone
from dynamo_ray.errors import DynamoError
from dynamo_ray.sim.cluster import SimCluster
from dynamo_ray.sim.workloads.clients import Worker

PROBE_S = 10.0


@dataclass(slots=True)
class PageRequest:
    """A page request of a prefix query, and its reply. An `r` of 0 means the default quorum."""

    client: str
    prefix: bytes
    after: bytes
    limit: int
    r: int = 0
    exact: bool = False
    sent_at: int = 0
    """The time in µs at which the successful attempt was sent."""
    ended: int = 0
    done: RangeDone | None = None

    def covers(self, key: bytes) -> bool:
        """Return whether `key` matches the query's prefix and lies in this page's key range."""
        assert self.done is not None
        is_within = self.done.last or key <= self.done.end
        return key.startswith(self.prefix) and key > self.after and is_within


class PrefixWorkload:
    def __init__(self, cluster: SimCluster, keys: Sequence[bytes]) -> None:
        self._cluster, self._keys, self.plan = cluster, keys, cluster.plan
        self.pages: list[PageRequest] = []
        self.failures: list[str] = []
        """An error message for each final query that failed although all faults had ended."""
        self.clients: list[Worker] = []

    def begin(self) -> None:
        for i in range(self.plan.prefix_clients):
            worker = Worker(self._cluster, f"prefix{i + 1}")
            worker.is_embedded = i < self._cluster.plan.embedded
            self.clients.append(worker)
            worker.start(self._run(worker))

    async def _run(self, worker: Worker) -> None:
        following: PageRequest | None = None
        for _ in range(2 * self.plan.operations):
            await worker.think()
            page = following or self._first(worker)
            await self._read(worker, page)
            following = None
            if page.done is not None and not page.done.last:
                following = replace(page, after=page.done.end, done=None)

    async def _read(self, worker: Worker, page: PageRequest) -> None:
        self.pages.append(page)
        page.sent_at = worker.now_us
        request = ClientRange(page.prefix, page.after, page.limit, page.r, page.exact)
        session = worker.client.session
        try:
            page.done = await _page(session, request, worker.timeout_s, partial=False)
        except DynamoError:
            return
        page.ended = worker.now_us
        # The client may have retried, so use the send time of its last attempt.
        page.sent_at = self._cluster.requested_at.get(worker.name, page.sent_at)

    def final_check(self) -> None:
        """Check that a query for all keys succeeds once the faults have stopped."""
        if not self.clients:
            return
        reader = Worker(self._cluster, "prefix reader")
        reader.timeout_s = PROBE_S
        kinds = (False, True) if self.plan.exact_clients else (False,)
        pages = [PageRequest(reader.name, b"", b"", 1000, exact=exact) for exact in kinds]

        async def read() -> None:
            for page in pages:
                await self._read(reader, page)

        reader.start(read())
        self._cluster.run(2 * PROBE_S * len(pages), lambda: not reader.is_busy)
        for page in pages:
            if page.done is None:
                kind = "exact" if page.exact else "ordinary"
                self.failures.append(
                    f"a query for all {kind} keys failed after all faults had ended"
                )

    def _first(self, worker: Worker) -> PageRequest:
        rng, plan = worker.rng, self.plan
        is_exact = plan.exact_clients > 0 and rng.random() < 0.4
        letter = b"x" if is_exact else b"k"
        prefix = rng.choice((b"", letter, letter, rng.choice(self._keys)[:2]))
        r = rng.randint(1, plan.n) if rng.random() < plan.odd_quorums else 0
        return PageRequest(worker.name, prefix, b"", rng.choice((1, 2, 3, 1000)), r, is_exact)
