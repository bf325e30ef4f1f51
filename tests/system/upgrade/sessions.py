"""Runs a client that checks every read, until stdin is closed: `python sessions.py WHO`.

It creates, overwrites and deletes ordinary and exact keys, with and without TTLs. Each key has one
writer and all quorums are strict, so the right answer to every read is known. It prints "ready"
once it has stored some data, and a JSON report at the end.
"""

import asyncio
import json
import math
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import dynamo_ray

SHORT_S, LONG_S = 2.0, 3600.0  # one TTL ends during the test, and the other does not
ROUNDING_S = 0.01  # nodes count whole milliseconds
TIMEOUT_S = 10.0  # allows for a busy machine
REPAIR_S = 60.0
PAUSE_S = 0.02
TURNS_AT_EACH_END = 150


class Expected(NamedTuple):
    """A key's last write. Its TTL began at some time between the request and the reply."""

    value: bytes | None = None
    lives_until: float = math.inf
    gone_by: float = math.inf
    was_missed: bool = False  # whether a read has found no value since


class Sessions:
    """The only writer of a growing set of keys, which are all ordinary or all exact."""

    def __init__(self, space: Any, who: str, is_exact: bool) -> None:
        self.checked: Counter[str] = Counter()
        self._space, self._who, self._is_exact = space, who, is_exact
        self._chance = random.Random(who)
        self._keys: dict[str, Expected] = {}
        self._context: dict[str, bytes] = {}  # of the last read, as a keyword argument

    async def turn(self) -> None:
        """Check and change a new key, one whose TTL may still run, or one of any age."""
        chance, known = self._chance, list(self._keys)
        key = chance.choice(chance.choice([[], known[-10:], known]) or [f"{self._who}{len(known)}"])
        if await self._check(key) and chance.random() < 0.3:
            await self._space.delete(key, **self._context)
            self._keys[key] = Expected()
            return
        value, ttl_s = b"%d" % chance.getrandbits(48), chance.choice([None, SHORT_S, LONG_S])
        asked, life_s = time.time(), ttl_s or math.inf
        await self._space.put(key, value, ttl_s=ttl_s, **self._context)
        ends = asked + life_s - ROUNDING_S, time.time() + life_s + ROUNDING_S
        self._keys[key] = Expected(value, *ends)

    async def check_all(self) -> None:
        """Wait for the short TTLs to end, then check and count all keys."""
        await asyncio.sleep(SHORT_S + ROUNDING_S)
        deadline = time.monotonic() + TIMEOUT_S
        for key, expected in self._keys.items():
            while (is_live := await self._check(key)) and expected.gone_by < time.time():
                assert time.monotonic() < deadline, f"the lease {key} does not end"
                await asyncio.sleep(PAUSE_S)
            self.checked["live" if is_live else "expired" if expected.value else "deleted"] += 1

    async def _check(self, key: str) -> bool:
        """Assert that a read agrees with the key's last write; return whether it found a value."""
        # An overwritten put that was retried may show as a sibling until the key is repaired.
        deadline = time.monotonic() + (0 if self._is_exact else REPAIR_S)
        while (values := await self._read(key)) - {self._keys[key].value}:
            assert time.monotonic() < deadline, f"{key} holds {values}, not {self._keys[key]}"
            await asyncio.sleep(PAUSE_S)
        return bool(values)

    async def _read(self, key: str) -> set[bytes]:
        """Return the key's values. Assert that its last write is there for just its lifetime."""
        expected, asked = self._keys.get(key, Expected()), time.time()
        found = await self._space.get(key)
        values = ({found.value} if self._is_exact else set(found.values)) - {None}
        # Without a context, a delayed attempt of a put could overwrite a later value.
        self._context = {} if self._is_exact else {"context": found.context}
        if expected.value in values:
            # Restarted owners time an exact key's TTL anew, so it may end late, but only once.
            may_live = not expected.was_missed if self._is_exact else asked < expected.gone_by
            assert may_live, f"{key} is alive at {asked}: {expected}"
        else:
            may_lack = expected.value is None or time.time() > expected.lives_until
            assert may_lack, f"{key} is lost at {asked}: {expected}"
            self._keys[key] = expected._replace(was_missed=True)
        return values


async def main(who: str) -> None:
    """Run the load. A failed request or a wrong answer ends the process with a traceback."""
    where, token = os.environ["ADDRESSES"].split(","), os.environ["TOKEN"]
    client = await dynamo_ray.connect_async(
        address=where, token=token, strict=True, timeout_s=TIMEOUT_S
    )
    ordinary = Sessions(client, f"{who}:ordinary:", is_exact=False)
    exact = Sessions(client.exact, f"{who}:exact:", is_exact=True)
    added = 0

    async def add() -> None:
        nonlocal added
        added += 1
        total = await client.exact.add(f"counter of {who}", 1)
        assert total == added, f"addition {added} returned {total}"

    async def burst() -> None:
        for _ in range(TURNS_AT_EACH_END):
            await asyncio.gather(*(turn() for turn in turns))

    async def repeat(turn: Callable[[], Awaitable[None]]) -> None:
        while not closed.done():
            await turn()
            await asyncio.sleep(PAUSE_S)

    turns = ordinary.turn, exact.turn, add
    async with client:
        await burst()
        print("ready", flush=True)
        closed = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
        await asyncio.gather(*map(repeat, turns))
        await burst()
        await asyncio.gather(ordinary.check_all(), exact.check_all())
    report = {"ordinary": ordinary.checked, "exact": exact.checked}
    print(json.dumps(report | {"added_meanwhile": added - 2 * TURNS_AT_EACH_END}), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
