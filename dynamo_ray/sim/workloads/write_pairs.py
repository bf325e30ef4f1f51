"""Writes new keys twice: without a context, and then in a way that the first must not replace.

No third write follows, so a value that a late attempt has replaced is missing in the end.
"""

import asyncio
from collections.abc import Sequence
from random import Random

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.results import CONCURRENT
from dynamo_ray.core.lateness import MAX_KEYS
from dynamo_ray.sim.workloads.recorded_calls import RecordedCalls

LARGE_SHARE = 0.03  # such a batch costs as much as several faults
SHORT_TTL_S, LONG_TTL_S = 0.3, 3600.0
LATER_WRITES = "concurrent", "concurrent", "older context", "update", "no context"


class WritePair:
    """Two writes of some keys. `prepare`, `first` and `later` follow one another."""

    def __init__(self, recorded: RecordedCalls, rng: Random, prefix: bytes) -> None:
        self._recorded, self._rng = recorded, rng
        count = rng.choice((1, 1, 1, 1, 2, 6))
        if rng.random() < LARGE_SHARE:
            count = MAX_KEYS + rng.randint(1, 16)
        self.keys = [b"%b:%d" % (prefix, i) for i in range(count)]
        self._later = rng.choice(LATER_WRITES)
        self._old: dict[bytes, bytes] = {}

    async def prepare(self, client: AsyncClient, who: str) -> None:
        """Give some keys a value before the fault, and keep its context."""
        if self._later == "older context" or self._rng.random() < 0.2:
            await self._recorded.write(client, who, self.keys)
            contexts = self._recorded.contexts
            self._old = {key: contexts[key][-1] for key in self.keys if key in contexts}

    async def first(self, client: AsyncClient, who: str) -> None:
        rng, write = self._rng, self._recorded.write
        is_delete, strict = rng.random() < 0.4, rng.random() < 0.1
        # An update would keep the expiry, which its record does not know.
        ttl_s = rng.choice(
            (None, None, LONG_TTL_S, None if self._later == "update" else SHORT_TTL_S)
        )
        await asyncio.gather(
            *(write(client, who, keys, strict, is_delete, ttl_s=ttl_s) for keys in self._calls())
        )

    async def later(self, client: AsyncClient, who: str) -> None:
        recorded, some = self._recorded, self.keys[:3]
        if self._later == "update":
            await asyncio.gather(*(recorded.rewrite(client, who, key, False) for key in some))
        elif self._later == "older context":
            known = [(key, self._old.get(key, CONCURRENT)) for key in some]
            await asyncio.gather(*(recorded.write(client, who, [k], context=c) for k, c in known))
        else:
            context = CONCURRENT if self._later == "concurrent" else None
            await recorded.write(client, who, self.keys, context=context)
        if self._rng.random() < 0.15:  # only sometimes, because read repair mends what is read
            await recorded.read(client, who, some)

    def _calls(self) -> Sequence[Sequence[bytes]]:
        """Return the keys as one batch, or each for a call that the client batches by itself."""
        return [self.keys] if self._rng.random() < 0.7 else [[key] for key in self.keys]
