"""Runs clients in a separate process. The arguments are `ray | address NAME PLACE`.

    ray      attach to Ray and find the cluster by name; one client embeds a coordinator
    address  connect with CHAOS_ADDRESSES and CHAOS_TOKEN, without Ray

The process prints "ready", works until stdin is closed, and pickles its history to stdout.
"""

import asyncio
import os
import pickle
import sys
from typing import Any

import dynamo_ray
from tests.system.chaos.recording import Recorder

FIRST_NUMBER = 50_000_000


async def connected(how: str, name: str) -> dict[str, Any]:
    """Connect the clients for mode `how` ("ray" or "address") and return them by label."""
    if how == "ray":
        by_itself = await dynamo_ray.connect_async(name, coordination="client")
        return {"itself": by_itself, "name": await dynamo_ray.connect_async(name)}
    where = os.environ["CHAOS_ADDRESSES"].split(",")
    token = os.environ["CHAOS_TOKEN"]
    return {"outside": await dynamo_ray.connect_async(address=where, token=token)}


async def work(how: str, name: str, place: str) -> Recorder:
    """Run the clients until stdin is closed, and return the recorder with their history."""
    recorder = Recorder(f"outside:{place}", FIRST_NUMBER, place)
    clients = await connected(how, name)
    working = asyncio.gather(*(recorder.run(one, who, own=1) for who, one in clients.items()))
    sys.stdout.buffer.write(b"ready\n")
    sys.stdout.buffer.flush()
    await asyncio.to_thread(sys.stdin.read)
    recorder.going = False
    await working
    return recorder


if __name__ == "__main__":
    sys.stdout.buffer.write(pickle.dumps(asyncio.run(work(*sys.argv[1:])).history))
    sys.stdout.buffer.flush()
    os._exit(0)  # skip Ray's shutdown, which waits for a GCS that may be dead
