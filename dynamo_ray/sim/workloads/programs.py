"""Programs that use only the public client, and record their calls for sim/black_box/.

They run in the simulator and against real clusters, so they get the time from their caller.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from random import Random
from typing import Any

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.results import CONCURRENT
from dynamo_ray.errors import DynamoError
from dynamo_ray.sim.black_box.calls import OK, SECOND, Call, Change, Get, Lock
from dynamo_ray.sim.workloads.recorded_calls import RecordedCalls, outcome_of, ttl_us_of

BATCH_KEYS = 6
RETIRED_SHARE = 0.4
LOOK_S = 0.25  # how often a holder asks whether it still has its lock
Ttls = Sequence[float | None]


class Programs(RecordedCalls):
    """The programs of one run, on a cluster with N=3. They work until `is_over` is set.

    `think` waits between two calls. Each key is soon retired, which means that it is only read from
    then on, because a later write would cover up a value that has wrongly survived.
    """

    def __init__(
        self, now_us: Callable[[], int], think: Callable[[], Awaitable[None]], rng: Random
    ) -> None:
        super().__init__(now_us)
        self._think, self._rng = think, rng
        self.is_over = False
        self.sloppy_share = 0.2
        self._keys: list[bytes] = []
        self._in_use: list[bytes] = []

    def add_keys(self, prefix: str, number: int) -> None:
        self._in_use += [self._new_key(prefix.encode()) for _ in range(number)]

    async def overwrite(self, client: AsyncClient, who: str, ttls: Ttls = (None,)) -> None:
        """Put, delete and read keys without contexts, singly and in batches."""
        rng = self._rng
        while await self._goes_on():
            keys = rng.sample(self._in_use, rng.choice((1, 1, BATCH_KEYS)))
            strict, is_delete = self._is_strict(), rng.random() < 0.35
            await self.write(client, who, keys, strict, is_delete, ttl_s=rng.choice(ttls))
            self._retire(keys)
            if rng.random() < 0.5:
                keys = rng.sample(self._keys, len(keys))
            await self.read(client, who, keys, rng.choice((1, 2, 2, 2)), self._is_strict())

    async def update(self, client: AsyncClient, who: str, ttls: Ttls = (None,)) -> None:
        """Read keys, and put or delete them with fresh contexts, old ones, or `CONCURRENT`."""
        rng = self._rng
        while await self._goes_on():
            key = rng.choice(self._in_use)
            await self.read(client, who, [key], 2, self._is_strict())
            known = [CONCURRENT, *self.contexts.get(key, ())]
            context = known[-1] if rng.random() < 0.7 else rng.choice(known)
            strict, is_delete = self._is_strict(), rng.random() < 0.35
            await self.write(client, who, [key], strict, is_delete, context, rng.choice(ttls))
            self._retire([key])

    async def share(
        self, client: AsyncClient, who: str, key: bytes, ttl_s: float | None = None
    ) -> None:
        """Add items to a shared set, remove those that it shows, and sometimes delete its key."""
        rng = self._rng
        while await self._goes_on():
            shown = sorted(await self._read_set(client, who, key), key=repr)
            strict, chance = self._is_strict(), rng.random()
            shared = client.with_options(strict=strict).shared_set(key, ttl_s=ttl_s)
            change = Change(who, key, self._now_us(), strict=strict, ttl_us=ttl_us_of(ttl_s))
            self.calls.changes.append(change)
            with self._ending(change):
                if chance < 0.1:
                    change.removes = lambda _: True
                    await shared.delete_key()
                elif chance < 0.45 and shown:
                    item = rng.choice(shown)
                    change.removes = {item}.__contains__
                    await shared.discard(item)
                else:
                    change.adds = frozenset({item := next(self.numbers)})
                    await shared.add(item)

    async def compete(self, client: AsyncClient, who: str, key: bytes, ttl_s: float) -> None:
        """Take a lock again and again, and hold it for up to its lifetime."""
        while await self._goes_on():
            await self._hold(client, who, key, ttl_s, ttl_s * self._rng.random() ** 2)

    async def finish(self, client: AsyncClient, who: str) -> None:
        """Read everything from all owners, and write once more. Call it on a settled cluster."""
        # The first read brings the duplicates of resent puts together.
        for is_final in (False, True):
            await self.read(client, who, self._keys, 3, True, is_final)
            await asyncio.sleep(1)
        for key in dict.fromkeys(change.key for change in self.calls.changes):
            await self._read_set(client, who, key, is_final=True)
        for key, lock in {one.key: one for one in self.calls.locks}.items():
            await self._hold(client, who, key, 1, 0, wait_s=60, is_final=True)
            self.calls.others.append(call := Call(who, lock.key, self._now_us(), is_final=True))
            with self._ending(call):
                await client.exact.add(b"new " + key)
        await self.write(client, who, [self._new_key(b"last")], True, False, is_final=True)

    async def _read_set(
        self, client: AsyncClient, who: str, key: bytes, is_final: bool = False
    ) -> frozenset[Any]:
        get = Get(who, key, self._now_us(), r=3 if is_final else 2, is_final=is_final)
        self.calls.shared_reads.append(get)
        with self._ending(get):
            get.values = await client.with_options(r=get.r, strict=True).shared_set(key).read()
        return get.values

    async def _hold(
        self,
        client: AsyncClient,
        who: str,
        key: bytes,
        ttl_s: float,
        for_s: float,
        wait_s: float = 1,
        is_final: bool = False,
    ) -> None:
        self.calls.locks.append(call := Lock(who, key, self._now_us(), is_final=is_final))
        with suppress(DynamoError):
            async with client.exact.lock(key, ttl_s=ttl_s, wait_s=wait_s) as lock:
                call.ended, call.outcome, call.number = self._now_us(), OK, lock.version
                # The time is read first, because the program may be paused between the two.
                while (now := self._now_us()) and lock.is_held:
                    call.held_until = now
                    if now >= call.ended + for_s * SECOND or self.is_over:
                        break
                    await asyncio.sleep(LOOK_S)

    @contextmanager
    def _ending(self, call: Call) -> Iterator[None]:
        try:
            yield
            call.outcome = OK
        except DynamoError as error:
            call.outcome = outcome_of(error)
        call.ended = self._now_us()

    async def _goes_on(self) -> bool:
        await self._think()
        return not self.is_over

    def _is_strict(self) -> bool:
        return self._rng.random() >= self.sloppy_share

    def _new_key(self, prefix: bytes) -> bytes:
        self._keys.append(b"%b:%d" % (prefix, len(self._keys)))
        return self._keys[-1]

    def _retire(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            if key in self._in_use and self._rng.random() < RETIRED_SHARE:
                self._in_use[self._in_use.index(key)] = self._new_key(key.rpartition(b":")[0])
