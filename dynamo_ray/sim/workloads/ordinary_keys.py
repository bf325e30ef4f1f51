"""Generates the random operations that simulated clients run on ordinary keys.

Every put writes a unique value of the form `number|elements|changes`. The number identifies the
write. For sets and carts, the other fields list all elements and those that the write added (+) or
removed (-). Each key is used in one of these styles:

    blind        reads, and puts and deletes without a context
    concurrent   mostly puts that add a sibling, and sometimes a read followed by a write
    set          read, merge the siblings, add one element, and write with the context
    cart         like set, but elements are also removed
    mixed        blind and concurrent puts, stale contexts, and multi-key requests
"""

import asyncio
from random import Random

from dynamo_ray.core.versions.duplicate_puts import TIME_BYTES
from dynamo_ray.core.versions.version import values
from dynamo_ray.sim.checkers.history import OK, Read, Write, decode
from dynamo_ray.sim.checkers.ordinary_keys import elements
from dynamo_ray.sim.plan import Plan
from dynamo_ray.sim.virtual.times import SECOND
from dynamo_ray.sim.workloads.clients import Worker

SESSION_BATCH, SESSION_TRIES = 2, 4


class Workload:
    def __init__(self, plan: Plan, keys: list[bytes]) -> None:
        self.plan, self.keys = plan, keys
        self.styles = dict(zip(keys, plan.styles, strict=False))
        self.session_keys = [b"session%d" % i for i in range(plan.sessions if plan.clients else 0)]
        self._last = 0
        self._tokens: dict[tuple[str, bytes], list[bytes]] = {}

    async def run(self, worker: Worker) -> None:
        for _ in range(self.plan.operations):
            await worker.think()
            await self._next(worker)

    async def run_sessions(self, worker: Worker) -> None:
        """Put each session's key, and later delete or overwrite it, with quorums that must meet.

        Nothing writes the key after that, so a value that wrongly survives is there in the end.
        """
        keys = self.session_keys
        batches = (keys[at : at + SESSION_BATCH] for at in range(0, len(keys), SESSION_BATCH))
        await asyncio.gather(*(self._sessions(worker, batch) for batch in batches))

    async def _sessions(self, worker: Worker, keys: list[bytes]) -> None:
        rng, span_s = worker.rng, self.plan.operations * worker.think_s + self.plan.suspect_s
        await asyncio.sleep(rng.random() * span_s)
        await self._insist(worker, keys, b"")
        await asyncio.sleep(rng.choice((0, 1, 2)) * rng.random() * span_s)
        await self._insist(worker, keys, rng.choice((None, b"")))

    async def _insist(self, worker: Worker, keys: list[bytes], value: bytes | None) -> None:
        for _ in range(SESSION_TRIES):
            writes = [self.write(worker, key, value, None) for key in keys]
            for write in writes:
                write.w, write.strict, write.ttl_ms = self.plan.n // 2 + 1, True, 0
            await worker.put(writes)
            if not (keys := [write.key for write in writes if write.outcome != OK]):
                return
            await asyncio.sleep(self.plan.down_us / SECOND / 3)

    async def _next(self, worker: Worker) -> None:
        rng = worker.rng
        key = self.keys[0] if rng.random() < 0.6 else rng.choice(self.keys)
        style = self.styles.get(key, "mixed")
        if style in ("set", "cart"):
            await self._change_elements(worker, key, style)
        elif style == "mixed" and rng.random() < self.plan.many_share and len(self.keys) > 1:
            await self._many(worker)
        elif rng.random() < 0.3:
            await self._read(worker, key)
        else:
            await self._write(worker, key, style)

    def write(
        self, worker: Worker, key: bytes, value: bytes | None, context: bytes | None
    ) -> Write:
        self._last += 1
        rng, plan = worker.rng, self.plan
        body = None if value is None else b"%d%b" % (self._last, value)
        ttl_ms = rng.randint(1, 3000) if body and rng.random() < plan.ttl_share else 0
        w = rng.randint(1, plan.n) if rng.random() < plan.odd_quorums else plan.w
        strict = rng.random() < plan.strict_share
        put_id = worker.wall_ms.to_bytes(TIME_BYTES, "big") + rng.randbytes(10)
        return Write(self._last, worker.name, key, body, context, put_id, ttl_ms, w, strict, 0)

    def read(self, worker: Worker, key: bytes) -> Read:
        rng, plan = worker.rng, self.plan
        r = rng.randint(1, plan.n) if rng.random() < plan.odd_quorums else plan.r
        return Read(worker.name, key, r, rng.random() < plan.strict_share, 0)

    async def _write(self, worker: Worker, key: bytes, style: str) -> None:
        rng = worker.rng
        value = None if rng.random() < self.plan.delete_share else b""
        known = self._tokens.get((worker.name, key), [])
        if style == "blind":
            context = None
        elif style == "concurrent" and rng.random() < 0.6:
            context = b""
        elif known and rng.random() < 0.4:
            context = known[-1] if rng.random() < 0.7 else rng.choice(known)
        elif rng.random() < self.plan.context_share:
            read = await self._read(worker, key)
            if read.outcome != OK:
                return
            context = read.token
        else:
            context = b"" if rng.random() < 0.2 else None
        await self._put(worker, self.write(worker, key, value, context))

    async def _put(self, worker: Worker, *writes: Write) -> None:
        await worker.put(writes)
        for write in writes:
            if write.token is not None:
                self._tokens.setdefault((worker.name, write.key), []).append(write.token)

    async def _read(self, worker: Worker, key: bytes) -> Read:
        read = self.read(worker, key)
        await worker.get([read])
        if read.outcome == OK:
            self._tokens.setdefault((worker.name, key), []).append(read.token)
        return read

    async def _change_elements(self, worker: Worker, key: bytes, style: str) -> None:
        read = await self._read(worker, key)
        if read.outcome != OK:
            return
        siblings = values(decode(read.state)) if read.state is not None else ()
        held = {one for sibling in siblings for one in elements(sibling)}
        if style == "cart" and held and worker.rng.random() < 0.3:
            gone = worker.rng.choice(sorted(held))
            held, change = held - {gone}, b"-" + gone
        else:
            one = b"e%d" % (self._last + 1)
            held, change = held | {one}, b"+" + one
        value = b"|" + b",".join(sorted(held)) + b"|" + change
        write = self.write(worker, key, value, read.token)
        write.ttl_ms = 0
        await self._put(worker, write)

    async def _many(self, worker: Worker) -> None:
        rng = worker.rng
        mixed = [key for key in self.keys if self.styles.get(key, "mixed") == "mixed"]
        keys = rng.sample(mixed, rng.randint(1, len(mixed)))
        if rng.random() < 0.4:
            reads = [self.read(worker, key) for key in keys]
            for read in reads:
                read.r, read.strict = reads[0].r, reads[0].strict
            await worker.get(reads)
            return
        writes = [self.write(worker, key, b"", None) for key in keys]
        for write in writes:
            write.w, write.strict = writes[0].w, writes[0].strict
        await self._put(worker, *writes)


def draw_keys(plan: Plan, rng: Random) -> list[bytes]:
    """Return random key names for a run. The first is the hot key, which most operations use."""
    return [b"k%d-%d" % (i, rng.randint(0, 99)) for i in range(plan.keys)]
