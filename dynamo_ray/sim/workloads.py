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

from __future__ import annotations

from random import Random

from dynamo_ray.core.versions.repeats import TIME_BYTES
from dynamo_ray.core.versions.version import values
from dynamo_ray.sim.checkers import elements
from dynamo_ray.sim.clients import Program
from dynamo_ray.sim.history import OK, Read, Write, decode
from dynamo_ray.sim.plan import Plan


class Workload:
    def __init__(self, plan: Plan, keys: list[bytes]) -> None:
        self.plan, self.keys = plan, keys
        self.styles = dict(zip(keys, plan.styles, strict=False))
        self._last = 0
        self._tokens: dict[tuple[str, bytes], list[bytes]] = {}

    async def run(self, program: Program) -> None:
        for _ in range(self.plan.operations):
            await program.rest()
            await self._next(program)

    async def _next(self, program: Program) -> None:
        chance = program.chance
        key = self.keys[0] if chance.random() < 0.6 else chance.choice(self.keys)
        style = self.styles.get(key, "mixed")
        if style in ("set", "cart"):
            await self._change_elements(program, key, style)
        elif style == "mixed" and chance.random() < self.plan.many_share and len(self.keys) > 1:
            await self._many(program)
        elif chance.random() < 0.3:
            await self._read(program, key)
        else:
            await self._write(program, key, style)

    def write(
        self, program: Program, key: bytes, value: bytes | None, context: bytes | None
    ) -> Write:
        self._last += 1
        chance, plan = program.chance, self.plan
        body = None if value is None else b"%d%b" % (self._last, value)
        ttl_ms = chance.randint(1, 3000) if body and chance.random() < plan.ttl_share else 0
        w = chance.randint(1, plan.n) if chance.random() < plan.odd_quorums else plan.w
        strict = chance.random() < plan.strict_share
        put_id = program.wall_ms.to_bytes(TIME_BYTES, "big") + chance.randbytes(10)
        return Write(self._last, program.name, key, body, context, put_id, ttl_ms, w, strict, 0)

    def read(self, program: Program, key: bytes) -> Read:
        chance, plan = program.chance, self.plan
        r = chance.randint(1, plan.n) if chance.random() < plan.odd_quorums else plan.r
        return Read(program.name, key, r, chance.random() < plan.strict_share, 0)

    async def _write(self, program: Program, key: bytes, style: str) -> None:
        chance = program.chance
        value = None if chance.random() < self.plan.delete_share else b""
        known = self._tokens.get((program.name, key), [])
        if style == "blind":
            context = None
        elif style == "concurrent" and chance.random() < 0.6:
            context = b""
        elif known and chance.random() < 0.4:
            context = known[-1] if chance.random() < 0.7 else chance.choice(known)
        elif chance.random() < self.plan.context_share:
            read = await self._read(program, key)
            if read.outcome != OK:
                return
            context = read.token
        else:
            context = b"" if chance.random() < 0.2 else None
        await self._put(program, self.write(program, key, value, context))

    async def _put(self, program: Program, *writes: Write) -> None:
        await program.put(writes)
        for write in writes:
            if write.token is not None:
                self._tokens.setdefault((program.name, write.key), []).append(write.token)

    async def _read(self, program: Program, key: bytes) -> Read:
        read = self.read(program, key)
        await program.get([read])
        if read.outcome == OK:
            self._tokens.setdefault((program.name, key), []).append(read.token)
        return read

    async def _change_elements(self, program: Program, key: bytes, style: str) -> None:
        read = await self._read(program, key)
        if read.outcome != OK:
            return
        held = seen_elements(read.state)
        if style == "cart" and held and program.chance.random() < 0.3:
            gone = program.chance.choice(sorted(held))
            held, change = held - {gone}, b"-" + gone
        else:
            one = b"e%d" % (self._last + 1)
            held, change = held | {one}, b"+" + one
        value = b"|" + b",".join(sorted(held)) + b"|" + change
        write = self.write(program, key, value, read.token)
        write.ttl_ms = 0
        await self._put(program, write)

    async def _many(self, program: Program) -> None:
        chance = program.chance
        mixed = [key for key in self.keys if self.styles.get(key, "mixed") == "mixed"]
        keys = chance.sample(mixed, chance.randint(1, len(mixed)))
        if chance.random() < 0.4:
            reads = [self.read(program, key) for key in keys]
            for read in reads:
                read.r, read.strict = reads[0].r, reads[0].strict
            await program.get(reads)
            return
        writes = [self.write(program, key, b"", None) for key in keys]
        for write in writes:
            write.w, write.strict = writes[0].w, writes[0].strict
        await self._put(program, *writes)


def seen_elements(state: bytes | None) -> set[bytes]:
    found: set[bytes] = set()
    for value in values(decode(state)) if state is not None else ():
        found |= elements(value)
    return found


def draw_keys(plan: Plan, chance: Random) -> list[bytes]:
    """Return random key names for a run. The first is the hot key, which most operations use."""
    return [b"k%d-%d" % (i, chance.randint(0, 99)) for i in range(plan.keys)]
