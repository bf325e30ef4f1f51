"""Runs a client of the installed release until stdin is closed: `python working.py WHO`.

It prints "ready", and finally a JSON report with the failed requests, the longest latency in
seconds and the last acknowledged value of each key.
"""

import asyncio
import json
import os
import sys
import time

import dynamo_ray

KEYS = 6
PAUSE_S = 0.02


async def write(
    client: dynamo_ray.AsyncClient, key: str, report: dict, ends: asyncio.Event
) -> None:
    """Write increasing numbers to `key` and read them back. A sloppy read may briefly be stale."""
    number, context = 0, None
    while not ends.is_set():
        number += 1
        started = time.monotonic()
        try:
            await client.put(key, b"%d" % number, context)
            found = await client.get(key)
            context = found.context
            report["late"] += b"%d" % number not in found.values
        except Exception as error:
            report["failed"].append(f"{key}: {type(error).__name__}: {error}")
        report["longest_s"] = max(report["longest_s"], time.monotonic() - started)
        report["requests"] += 2
        report["last"][key] = number
        await asyncio.sleep(PAUSE_S)


async def main(who: str) -> None:
    """Run the writers until stdin is closed, then print the report."""
    report = {"version": dynamo_ray.__version__, "failed": [], "longest_s": 0.0, "requests": 0}
    report |= {"last": {}, "late": 0}
    where, token = os.environ["ADDRESSES"].split(","), os.environ["TOKEN"]
    client = await dynamo_ray.connect_async(address=where, token=token)
    ends = asyncio.Event()
    working = [asyncio.create_task(write(client, f"{who}-{i}", report, ends)) for i in range(KEYS)]
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    ends.set()
    await asyncio.gather(*working)
    await client.close()
    print(json.dumps(report), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
