"""Clients that read and write until stopped, and record every request with its result.

The record is a simulator `History` (sim/checkers/history.py), so the simulator's checkers can
verify it. Times are microseconds of this machine's monotonic clock, and are comparable between
processes. Every value is unique. Every put has a context, because only then does the reply show
which versions it replaced. If the preceding get failed, the put uses CONCURRENT and replaces
nothing.

There are three kinds of workers:

    own     one writer per key: put with the last context, then get
    strict  the same with strict reads and writes
    shared  several writers add elements to the same sets, and merge the siblings they find
"""

import asyncio
import time
from collections.abc import Iterator
from itertools import count
from typing import Any

from dynamo_ray import CONCURRENT
from dynamo_ray.errors import ClosedError, DynamoError, OperationTimeoutError
from dynamo_ray.sim.checkers.history import FAILED, OK, UNKNOWN, History, Read, Write
from dynamo_ray.sim.checkers.ordinary_keys import elements

PAUSE_S = 0.004
WRITES_A_KEY = 40
R = W = 2


def now_us() -> int:
    """Return the machine's monotonic time in microseconds."""
    return time.monotonic_ns() // 1000


class Recorder:
    """Runs client workers and records their history. Recorders with one `place` share set keys."""

    def __init__(self, name: str, first_number: int = 1, place: str = "") -> None:
        self.name = name
        self.place = place or name
        self.history = History()
        self.errors: list[tuple[int, str]] = []
        """(time, description) of each failed request."""
        self.going = True
        self._numbers: Iterator[int] = count(first_number)

    async def run(
        self, client: Any, who: str, own: int = 2, strict: int = 1, shared: int = 1
    ) -> None:
        """Run the given number of workers of each kind on `client` until `going` is false."""
        kinds = [*["own"] * own, *["strict"] * strict, *["shared"] * shared]
        await asyncio.gather(
            *(self._work(client, f"{who}.{i}", kind) for i, kind in enumerate(kinds))
        )

    async def _work(self, client: Any, who: str, kind: str) -> None:
        contexts: dict[bytes, bytes] = {}
        for turn in count():
            if not self.going:
                return
            place = self.place if kind == "shared" else f"{self.name}:{who}"
            key = f"{place}:{kind}:{turn % 3}:{turn // (3 * WRITES_A_KEY)}".encode()
            if kind == "shared":
                await self._add(client, who, key)
            else:
                await self._replace(client, who, key, contexts, kind == "strict")
            await asyncio.sleep(PAUSE_S)

    async def _replace(
        self, client: Any, who: str, key: bytes, contexts: dict[bytes, bytes], strict: bool
    ) -> None:
        context = contexts.pop(key, None)
        if context is None:
            found = await self.get(client, who, key, strict)
            context = CONCURRENT if found is None else found.context
        number = next(self._numbers)
        token = await self.put(client, who, key, b"%d" % number, number, context, strict)
        if token is not None:
            contexts[key] = token
        found = await self.get(client, who, key, strict)
        if found is not None:
            contexts[key] = found.context

    async def _add(self, client: Any, who: str, key: bytes) -> None:
        found = await self.get(client, who, key, False)
        self.history.styles[key] = "set"
        number = next(self._numbers)
        mine = b"%d" % number
        held = {mine}.union(*map(elements, found.values if found else ()))
        value = b"%d|%s|+%s" % (number, b",".join(sorted(held)), mine)
        context = found.context if found else CONCURRENT
        await self.put(client, who, key, value, number, context, False)

    async def get(self, client: Any, who: str, key: bytes, strict: bool) -> Any:
        """Read a key and record the read. Return the result, or None if the read failed."""
        read = Read(who, key, R, strict, now_us())
        self.history.reads.append(read)
        try:
            found = await client.get(key, r=R, strict=strict)
        except DynamoError as error:
            read.ended, read.outcome = now_us(), _outcome(error)
            self._note("strict get" if strict else "get", who, read.invoked, error)
            return None
        read.ended, read.outcome = now_us(), OK
        read.state, read.token, read.degraded = found._state, found.context, found.degraded
        read.values = found.values
        return found

    async def put(
        self,
        client: Any,
        who: str,
        key: bytes,
        value: bytes,
        number: int,
        context: bytes,
        strict: bool,
    ) -> bytes | None:
        """Write a key and record the write. Return the new context, or None if the write failed."""
        put_id = b"%d" % number  # a placeholder: the client does not expose its random put id
        write = Write(number, who, key, value, context, put_id, 0, W, strict, now_us())
        self.history.add_write(write)
        try:
            done = await client.put(key, value, context, w=W, strict=strict)
        except DynamoError as error:
            write.ended, write.outcome = now_us(), _outcome(error)
            self._note("strict put" if strict else "put", who, write.invoked, error)
            return None
        write.ended, write.outcome, write.token = now_us(), OK, done.context
        write.degraded = done.degraded
        return done.context

    def _note(self, what: str, who: str, invoked: int, error: DynamoError) -> None:
        took_s = (now_us() - invoked) / 1_000_000
        self.errors.append((now_us(), f"{what} of {who} after {took_s:.2f} s: {error}"))


def _outcome(error: DynamoError) -> str:
    if isinstance(error, ClosedError):
        return UNKNOWN
    return UNKNOWN if isinstance(error, OperationTimeoutError) and error.maybe_applied else FAILED
