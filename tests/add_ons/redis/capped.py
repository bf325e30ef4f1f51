"""Serves a cluster in this process until the standard input ends, and prints its port and token."""

import asyncio
import sys
from pathlib import Path

from dynamo_ray.core.settings import Settings
from tests.add_ons.redis.harness import serving
from tests.support.loopback import run_for_real


async def serve() -> None:
    settings = Settings(redis_consistency=sys.argv[2])
    async with serving(Path(sys.argv[1]), coordinators=1, settings=settings) as cluster:
        print(cluster.ports["c1"], cluster.token, flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    run_for_real(serve())
