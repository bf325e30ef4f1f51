"""The `ui` command, which serves a cluster's live monitoring page until interrupted."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from contextlib import AsyncExitStack, suppress
from typing import TYPE_CHECKING

import typer

from dynamo_ray.errors import BadRequestError

from .. import render
from ..connect import connected
from ..options import Target, flag, option
from .metrics import PORT as METRICS_PORT
from .metrics import monitor_token, opener, parse_listen

if TYPE_CHECKING:
    from dynamo_ray.monitor.polling import Connector
    from dynamo_ray.monitor.site import Service

LOOPBACK = "127.0.0.1"
# Try a fixed range of ports first, so that a page's URL usually stays the same between runs.
PORT, PORTS = METRICS_PORT + 1, 10


async def ui(
    target: Target,
    listen: str | None = option(
        f"The address to listen on; by default localhost, at port {PORT} or the next free one. "
        "If other machines can reach the address, the URL includes an access token.",
        metavar="HOST:PORT",
    ),
    opens: bool = flag("Open the page in your browser.", "--open"),
) -> None:
    """Serve the cluster's dashboard, which is read-only, and print its URL."""
    place = parse_listen(listen) if listen is not None else None
    token = await monitor_token(target)  # the printed link contains it
    async with connected(target, members_only=True) as connection:
        name = connection.client.session.config.name
    ended = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    async with AsyncExitStack() as stack:
        service = await start_server(stack, opener(target), place, token)
        render.log(f"the dashboard of {name}, until you press Ctrl-C:")
        print(service.link, flush=True)
        if opens and not _open_in_browser(service.link):
            render.log("cannot open a browser here; open the URL above yourself")
        await ended.wait()


def _open_in_browser(link: str) -> bool:
    has_desktop = any(map(os.environ.get, ("DISPLAY", "WAYLAND_DISPLAY")))
    if sys.platform == "linux" and not has_desktop:  # a text browser would take over the terminal
        return False
    return typer.launch(link) == 0


async def start_server(
    stack: AsyncExitStack,
    connect: Connector,
    address: tuple[str, int] | None = None,
    token: str = "",
) -> Service:
    """Start the web server of the monitoring page. The server runs until `stack` is closed.

    It listens on `address` (host, port), by default on a free port of localhost.
    """
    from dynamo_ray.monitor.site import serve_site

    if address is not None:
        return await stack.enter_async_context(serve_site(connect, *address, token))
    for port in range(PORT, PORT + PORTS):
        with suppress(BadRequestError):  # the port is in use
            return await stack.enter_async_context(serve_site(connect, LOOPBACK, port, token))
    return await stack.enter_async_context(serve_site(connect, LOOPBACK, 0, token))
