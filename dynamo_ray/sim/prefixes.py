"""Simulated clients that run prefix queries and record the result pages for sim/found.py."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from dynamo_ray.client.ranges import _page
from dynamo_ray.core.messages.ranges import ClientRange, RangeDone
from dynamo_ray.errors import DynamoError
from dynamo_ray.sim.clients import Program

if TYPE_CHECKING:
    from dynamo_ray.sim.cluster import Cluster

CALM_S = 10.0


@dataclass(slots=True)
class Page:
    """A page request of a prefix query, and its reply. An `r` of 0 means the default quorum."""

    client: str
    prefix: bytes
    after: bytes
    most: int
    r: int = 0
    exact: bool = False
    sent_at: int = 0
    """The time in µs at which the successful attempt was sent."""
    ended: int = 0
    done: RangeDone | None = None

    def follows(self, key: bytes) -> bool:
        """Return whether `key` matches the query's prefix and lies in this page's key range."""
        assert self.done is not None
        is_within = self.done.last or key <= self.done.end
        return key.startswith(self.prefix) and key > self.after and is_within


class PrefixWork:
    def __init__(self, cluster: Cluster, keys: Sequence[bytes]) -> None:
        self._cluster, self._keys, self.plan = cluster, keys, cluster.plan
        self.pages: list[Page] = []
        self.silent: list[str] = []
        """An error message for each final query that failed although all faults had ended."""
        self.clients: list[Program] = []

    def begin(self) -> None:
        for i in range(self.plan.prefix_clients):
            program = Program(self._cluster, f"prefix{i + 1}")
            program.coordinates = i < self._cluster.plan.embedded
            self.clients.append(program)
            program.start(self._run(program))

    async def _run(self, program: Program) -> None:
        following: Page | None = None
        for _ in range(2 * self.plan.operations):
            await program.rest()
            page = following or self._first(program)
            await self._read(program, page)
            following = None
            if page.done is not None and not page.done.last:
                following = replace(page, after=page.done.end, done=None)

    async def _read(self, program: Program, page: Page) -> None:
        self.pages.append(page)
        page.sent_at = program.now_us
        request = ClientRange(page.prefix, page.after, page.most, page.r, page.exact)
        session = program.client.session
        try:
            page.done = await _page(session, request, program.timeout_s, partial=False)
        except DynamoError:
            return
        page.ended = program.now_us
        # The client may have retried, so use the send time of its last attempt.
        page.sent_at = self._cluster.requested_at.get(program.name, page.sent_at)

    def look(self) -> None:
        """Check that a query for all keys succeeds once the faults have stopped."""
        if not self.clients:
            return
        reader = Program(self._cluster, "prefix reader")
        reader.timeout_s = CALM_S
        kinds = (False, True) if self.plan.exact_clients else (False,)
        pages = [Page(reader.name, b"", b"", 1000, exact=exact) for exact in kinds]

        async def read() -> None:
            for page in pages:
                await self._read(reader, page)

        reader.start(read())
        self._cluster.run(2 * CALM_S * len(pages), lambda: not reader.is_busy)
        for page in pages:
            if page.done is None:
                kind = "exact" if page.exact else "ordinary"
                self.silent.append(f"a query for all {kind} keys failed after all faults had ended")

    def _first(self, program: Program) -> Page:
        chance, plan = program.chance, self.plan
        is_exact = plan.exact_clients > 0 and chance.random() < 0.4
        letter = b"x" if is_exact else b"k"
        prefix = chance.choice((b"", letter, letter, chance.choice(self._keys)[:2]))
        r = chance.randint(1, plan.n) if chance.random() < plan.odd_quorums else 0
        return Page(program.name, prefix, b"", chance.choice((1, 2, 3, 1000)), r, is_exact)
