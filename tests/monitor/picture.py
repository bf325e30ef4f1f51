"""Takes the README's screenshot of the live page. Run it on an idle machine:

    python -m tests.monitor.picture docs/operating/live-page.png

It puts load on an in-process cluster for a minute, kills a node and takes the screenshot twelve
seconds later. Needs Playwright and Chromium.
"""

import asyncio
import random
import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from dynamo_ray.client.async_client import AsyncClient
from dynamo_ray.client.transport.session import Session
from dynamo_ray.monitor.site import serve_site
from tests.monitor.browser import chromium
from tests.support.loopback import Loopback, run_for_real

CALM_S = 60.0
LONG_AWAY = re.compile(r"^for 1[2-9] s$")
SIZE = {"width": 1200, "height": 830}
PROGRAMS, PAUSE_S = 8, 0.04
KEYS = 1000


async def _use(client: AsyncClient) -> None:
    """Generate load forever: two reads per write, with random pauses."""
    while True:
        key = f"cart:{random.randrange(KEYS)}"
        await (client.put(key, bytes(200)) if random.random() < 1 / 3 else client.get(key))
        await asyncio.sleep(random.expovariate(1 / PAUSE_S))


@asynccontextmanager
async def _in_use(client: AsyncClient) -> AsyncIterator[None]:
    programs = [asyncio.ensure_future(_use(client)) for _ in range(PROGRAMS)]
    try:
        yield
    finally:
        for one in programs:
            one.cancel()
        await asyncio.gather(*programs, return_exceptions=True)


def _take(link: str, path: str) -> None:
    with chromium() as browser:
        page = browser.new_page(viewport=SIZE, color_scheme="light")
        page.goto(link)
        page.get_by_text(LONG_AWAY).wait_for(timeout=300_000)
        page.screenshot(path=path)


async def main(path: str) -> None:
    """Run the cluster, kill a node and save the screenshot to `path`."""
    with TemporaryDirectory() as folder:
        cluster = Loopback(Path(folder))
        cluster.config = replace(cluster.config, name="carts")

        async def opens() -> tuple[Session, str]:
            session = Session(cluster.addresses, cluster.credentials)
            await session.open(5.0, members_only=True)
            return session, cluster.token

        async with cluster, serve_site(opens, "127.0.0.1", 0) as served:
            async with _in_use(await cluster.connect()):
                taking = asyncio.ensure_future(asyncio.to_thread(_take, served.link, path))
                await asyncio.sleep(CALM_S)
                await cluster.kill_node("n2")
                await taking


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        run_for_real(main(sys.argv[1]))
