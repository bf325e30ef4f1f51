"""Generates puts and gets: `python -m tests.system.machines.load SECONDS PREFIX WORKERS BYTES`.

It prints "ready", and each worker repeats put, get and a pause for SECONDS. When stdin is closed,
it reads back every acknowledged key and prints the results. That read waits for stdin because read
repair would otherwise distort the time that replicas take to converge.
"""

import asyncio
import json
import sys
import time
from typing import Any

import dynamo_ray

PAUSE_S = 0.01
PAGE = 500


class Load:
    """Runs puts and gets and collects their results.

    `took` has (start time, put latency, get latency) for each round, in seconds.
    """

    def __init__(self, client: Any, prefix: str, size: int) -> None:
        self.client, self.prefix, self.size = client, prefix, size
        self.acknowledged: list[str] = []
        self.failed: list[str] = []
        self.took: list[tuple[float, float, float]] = []
        self.gap_s = 0.0

    def value(self, key: str) -> bytes:
        """Return the value to store under `key`."""
        return key.encode().ljust(self.size, b".")

    async def work(self, worker: int, until: float) -> None:
        """Put and then get one new key after another, until the time `until`."""
        last, number = time.monotonic(), 0
        while (started := time.monotonic()) < until:
            key, number = f"{self.prefix}:{worker}:{number}", number + 1
            try:
                await self.client.put(key, self.value(key))
                middle = time.monotonic()
                found = await self.client.get(key)
                assert found.value == self.value(key), found
                self.acknowledged.append(key)
                self.took.append((started, middle - started, time.monotonic() - middle))
            except dynamo_ray.DynamoError as error:
                self.failed.append(f"{type(error).__name__}: {error}")
            now = time.monotonic()
            self.gap_s, last = max(self.gap_s, now - last), now
            await asyncio.sleep(PAUSE_S)

    async def lost(self) -> list[str]:
        """Return the acknowledged keys whose value is now missing or wrong."""
        found: list[str] = []
        for at in range(0, len(self.acknowledged), PAGE):
            keys = self.acknowledged[at : at + PAGE]
            read = await self.client.get_many(keys, timeout_s=10)
            found += [key for key in keys if read[key].value != self.value(key)]
        return found


async def main(seconds: float, prefix: str, workers: int, size: int) -> None:
    """Run the load and print its results as JSON."""
    async with await dynamo_ray.connect_async("carts") as client:
        load = Load(client, prefix, size)
        print("ready", flush=True)
        until = time.monotonic() + seconds
        await asyncio.gather(*(load.work(worker, until) for worker in range(workers)))
        await asyncio.to_thread(sys.stdin.read)
        lost = await load.lost()
    puts = len(load.acknowledged)
    result = {"puts": puts, "failed": load.failed, "gap_s": load.gap_s, "lost": lost}
    print(json.dumps({**result, "took": load.took}), flush=True)


if __name__ == "__main__":
    asyncio.run(main(float(sys.argv[1]), sys.argv[2], int(sys.argv[3]), int(sys.argv[4])))
