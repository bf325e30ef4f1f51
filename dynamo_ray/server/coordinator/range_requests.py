"""Serves prefix queries (key listings) at a coordinator, using core/scan/ranging.py.

These queries bypass the state machine for gets and puts, but use the same connections to the nodes.
They are safe to retry, because they change no live data.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from dynamo_ray.core.messages.exact import ClientExact, ExactDone, Kind
from dynamo_ray.core.messages.messages import Code, Refused
from dynamo_ray.core.messages.ranges import (
    NOTHING,
    SIZES,
    TTLS,
    ClientRange,
    Range,
    Ranged,
    RangeDone,
)
from dynamo_ray.core.scan.partition_scan import EpochMismatch, FetchView, RequestPage
from dynamo_ray.core.scan.ranging import Answer, KeyPage, PrefixListing
from dynamo_ray.native.columns import shapes_of
from dynamo_ray.process import runtime
from dynamo_ray.server.member_requests import ask
from dynamo_ray.server.member_server import MemberServer

POLL_S = 0.01  # interval for checking whether the replies received so far suffice
MIN_PAUSE_S = 0.005  # time for a node to exchange views
SHARE = 0.7  # a query may use this share of the timeout; the rest is for sending the reply
MAX_KEYS = 1000
MAX_CONCURRENT = 4
MAX_SKIP_S = 0.2  # for dead keys, after which other listings get their turn
FULL = Refused(
    Code.OVERLOADED, "the coordinator is busy with other queries that list keys; try again later"
)
Pages = dict[bytes, Answer]  # by node
StartExact = Callable[[ClientExact, float, Callable[[Any], None]], None]


class RangeRequests:
    def __init__(self, server: MemberServer, start_exact: StartExact) -> None:
        self._server = server
        self._start_exact = start_exact
        self._semaphore = asyncio.Semaphore(MAX_CONCURRENT)

    def ask(self, message: ClientRange, expires: float, answer: Callable[[Any], None]) -> None:
        copies = self._server.settings.n
        if message.r > copies:
            text = f"r={message.r} is too large: a key has only {copies} copies; use r <= {copies}"
            answer(Refused(Code.BAD_REQUEST, text))
            return
        self._server.spawn(self._read_limited(message, expires, answer))

    async def _read_limited(
        self, message: ClientRange, expires: float, answer: Callable[[Any], None]
    ) -> None:
        # Limit the concurrency: if all queries ran at once, none would finish in time.
        try:
            async with asyncio.timeout(SHARE * max(0.0, expires - runtime.monotonic())):
                await self._semaphore.acquire()
        except TimeoutError:
            answer(FULL)
            return
        try:
            await self._read(message, expires, answer)
        finally:
            self._semaphore.release()

    async def _read(
        self, message: ClientRange, expires: float, answer: Callable[[Any], None]
    ) -> None:
        settings = self._server.settings
        now = runtime.monotonic()
        until = now + SHARE * (min(expires, now + settings.times.timeout_max_s) - now)
        needed = settings.n // 2 + 1 if message.exact else message.r or settings.r
        most = min(message.most, MAX_KEYS)
        if message.exact:  # the page's expired keys must fit into one get
            most = min(most, settings.limits.batch_keys)
        measure = message.measure if message.measure in (SIZES, TTLS) else NOTHING
        request = Range(message.prefix, message.after, most, message.exact, measure)
        machine, span = await self._list(request, needed, until)
        ballots: Sequence[Sequence[bytes]] = ()
        if message.with_ballots:
            span, ballots = machine.with_uncommitted(span), machine.ballots_of(span)
        if span.expired:
            span = machine.without_expired(span, await self._get(span.expired, expires))
        if not (span.keys or span.last or span.incomplete or message.exact):
            span = await self._skip_dead(request, span, needed, until)
        counts = needed, span.received, span.incomplete
        measures = machine.measures_of(span.keys)
        answer(RangeDone(span.keys, span.end, span.last, *counts, measures, ballots))

    async def _skip_dead(self, request: Range, span: KeyPage, needed: int, until: float) -> KeyPage:
        """Extend a page without keys over all following keys that are dead at every node."""
        wall_ms, now = self._server.time.wall_ms(), runtime.monotonic()
        ends_at = min(now + MAX_SKIP_S, (now + until) / 2)
        while not span.last and runtime.monotonic() < ends_at:
            skip = replace(request, after=span.end, measure=NOTHING, dead_at_ms=wall_ms)
            _, further = await self._list(skip, needed, until)
            if further.incomplete or (further.end == span.end and not further.last):
                break
            span = further
        return span

    async def _list(
        self, request: Range, needed: int, until: float
    ) -> tuple[PrefixListing, KeyPage]:
        server = self._server
        away, now_ms = server.detector.suspected, server.time.wall_ms()
        machine = PrefixListing(request, needed, now_ms, server.ring, away, shapes_of)
        effects: Sequence[Any] = machine.start()
        while not isinstance(effects[0], KeyPage):
            if runtime.monotonic() >= until:
                effects = machine.on_late()
            elif isinstance(effects[0], FetchView):
                for node in effects[0].nodes:
                    server.exchange(node)
                await runtime.sleep(max(MIN_PAUSE_S, effects[0].after_s))
                effects = machine.on_ring(server.ring, server.detector.suspected)
            else:
                pages = await self._pages(request, effects, until, machine.has_quorum)
                effects = machine.on_pages(pages)
        return machine, effects[0]

    def _get(self, keys: Sequence[bytes], expires: float) -> asyncio.Future[ExactDone | Refused]:
        reply: asyncio.Future[ExactDone | Refused] = asyncio.get_running_loop().create_future()
        now, count = runtime.monotonic(), len(keys)
        unset = [None] * count
        gets = ClientExact(list(keys), [Kind.GET] * count, unset, unset, [0] * count, [b""] * count)
        until = now + min(SHARE * (expires - now), self._server.settings.times.timeout_s)
        self._start_exact(gets, until, lambda got: None if reply.done() else reply.set_result(got))
        return reply

    async def _pages(
        self,
        request: Range,
        pages: Sequence[RequestPage],
        until: float,
        has_quorum: Callable[[Pages], bool],
    ) -> Pages:
        ends = {ask.node: self._send(request, ask, until) for ask in pages}
        waiting = set(ends.values())
        while waiting and runtime.monotonic() < until:
            _, waiting = await asyncio.wait(waiting, timeout=POLL_S)
            if waiting and has_quorum({n: end.result() for n, end in ends.items() if end.done()}):
                break
            suspected = self._server.detector.suspected
            waiting = {ends[n] for n in ends if ends[n] in waiting and n not in suspected}
        return {node: end.result() if end.done() else None for node, end in ends.items()}

    def _send(self, request: Range, page: RequestPage, until: float) -> asyncio.Future[Answer]:
        ended: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()

        def on_end(answer: Any) -> None:
            if isinstance(answer, Refused):
                answer = EpochMismatch() if answer.code == Code.OTHER_EPOCH else None
            elif not isinstance(answer, Ranged):
                answer = None
            if not ended.done():
                ended.set_result(answer)

        peer = self._server.peers.get(page.node)
        ask(peer, request, page.epoch, until - runtime.monotonic(), on_end)
        return ended
