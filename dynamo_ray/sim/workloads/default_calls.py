"""A loader, an asyncio server and a session store, which pass no options to the public client.

They record their calls for sim/black_box/, and run in the simulator and against real clusters.
"""

import asyncio
from collections.abc import Sequence
from random import Random

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.sim.workloads.recorded_calls import RecordedCalls

RETIRED_SHARE = 0.6
RECENT_KEYS = 40


class DefaultCalls:
    """Each method makes one step of a program. Steps may run at the same time.

    A key has one writer at a time. Most are never written again once they have been replaced,
    because a later write would cover up a value that has wrongly survived.
    """

    def __init__(self, recorded: RecordedCalls, rng: Random, prefix: bytes) -> None:
        self._recorded, self._rng, self._prefix = recorded, rng, prefix
        self.keys: list[bytes] = []
        self._idle: list[bytes] = []  # those that may be written again, the latest last
        self._written: set[bytes] = set()

    async def load(self, client: AsyncClient, who: str, count: int) -> None:
        """Put or delete `count` keys in one call."""
        keys = self._take(count)
        await self._recorded.write(client, who, keys, is_delete=self._rng.random() < 0.2)
        await self._look(client, who, keys)
        self._release(keys)

    async def serve(self, client: AsyncClient, who: str, count: int) -> None:
        """Put or delete `count` keys at once, each in a call of its own."""
        keys, write = self._take(count), self._recorded.write
        await asyncio.gather(
            *(write(client, who, [key], is_delete=self._rng.random() < 0.2) for key in keys)
        )
        await self._look(client, who, keys)
        self._release(keys)

    async def keep_session(self, client: AsyncClient, who: str, ttls_s: Sequence[float]) -> None:
        """Update, overwrite or delete one key, or give a few keys a value with a lifetime."""
        recorded, chance = self._recorded, self._rng.random()
        if chance < 0.3:  # these are not released, because an update would keep their expiry
            keys = self._take(self._rng.choice((1, 8)))
            await recorded.write(client, who, keys, ttl_s=self._rng.choice(ttls_s))
            await self._look(client, who, keys)
            return
        keys, is_delete = self._take(1), self._rng.random() < 0.3
        if chance < 0.65:
            await recorded.rewrite(client, who, keys[0], is_delete)
        else:
            await recorded.write(client, who, keys, is_delete=is_delete)
        await self._look(client, who, keys)
        self._release(keys)

    async def _look(self, client: AsyncClient, who: str, keys: Sequence[bytes]) -> None:
        """Read some of `keys`, or of the recent ones. Read repair would mend all that is read."""
        among = self._rng.choice((keys, self.keys[-RECENT_KEYS:]))
        count = min(len(among), 1 + len(keys) // 8)
        await self._recorded.read(client, who, self._rng.sample(among, count))

    def _take(self, count: int) -> list[bytes]:
        """Return keys for one writer: mostly those that were written last, and some new ones."""
        old = min(len(self._idle), sum(self._rng.random() < 0.6 for _ in range(count)))
        keys = [
            self._idle.pop(-self._rng.randint(1, min(len(self._idle), RECENT_KEYS)))
            for _ in range(old)
        ]
        new = [b"%b%d" % (self._prefix, len(self.keys) + i) for i in range(count - old)]
        self.keys += new
        return keys + new

    def _release(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            if key not in self._written or self._rng.random() >= RETIRED_SHARE:
                self._idle.append(key)
        self._written.update(keys)
