"""Use the asyncio client, as a web server would: concurrent requests are batched automatically.

    python examples/02_async.py

A server outside the Ray cluster does not need Ray. It connects with an address and a token: `await
dynamo_ray.connect_async(address="10.0.0.5:7400", token=...)`.
"""

import asyncio
import tempfile
import time

import dynamo_ray


async def visit(client: dynamo_ray.AsyncClient, visitor: int) -> None:
    """Handle one web request: read the visitor's last page, then store the new one."""
    key = f"last-page:{visitor % 500}"
    found = await client.get(key)
    before = found.values[0] if found.found else b"nothing"
    await client.put(key, b"page %d after %s" % (visitor, before.split(b" after ")[0]))


async def serve(addresses: list[str], token: str) -> None:
    """Connect to the cluster and handle 5,000 simulated web requests concurrently."""
    async with await dynamo_ray.connect_async(address=addresses, token=token) as client:
        started = time.perf_counter()
        await asyncio.gather(*(visit(client, visitor) for visitor in range(5000)))
        took_s = time.perf_counter() - started
        print(f"5,000 visits, a read and a write each, in {took_s:.2f} s")

        # `with_options` returns a copy of the client that shares its connections.
        quick = client.with_options(r=1, timeout_s=5)
        print("one answer is enough:", (await quick.get("last-page:7")).found)

        try:
            await client.get("x" * 2000)
        except dynamo_ray.KeyTooLargeError as error:
            print("errors are typed:    ", error)


def main() -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        dynamo_ray.start("visits", nodes=3, data_dir=folder) as cluster,
    ):
        asyncio.run(serve(cluster.addresses, cluster.token))


if __name__ == "__main__":
    main()
