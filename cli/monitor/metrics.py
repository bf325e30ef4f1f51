"""The `metrics` command, which prints or serves a cluster's metrics for Prometheus."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from contextlib import closing, suppress
from importlib import resources
from typing import TYPE_CHECKING

from dynamo_ray.errors import ClusterNotFoundError

from .. import render
from ..connect import connect_args, connected
from ..escaping import escaped
from ..exits import UsageError
from ..options import Target, flag, option

if TYPE_CHECKING:
    from dynamo_ray.monitor.polling import Connector

# Prometheus reserves ports 9100 to 9999 for other exporters, and Ray uses 10001 to 19999.
PORT = 20006
TOKEN_VARIABLE = "DYNAMO_RAY_WATCH_TOKEN"
LOG_INTERVAL_S = 1.0
TIMEOUT_S = 2.5  # how long a one-time print waits for unresponsive members


async def metrics(
    target: Target,
    listen: str | None = option(
        f"Serve the metrics at this address until interrupted, such as localhost:{PORT}, or "
        f":{PORT} for all addresses. Clients on other machines need a token.",
        metavar="HOST:PORT",
    ),
    show_token: bool = flag("Print the token that clients on other machines need, and exit."),
    dashboard: bool = flag("Print a dashboard for Grafana, and exit."),
    alerts: bool = flag("Print alert rules for Prometheus, and exit."),
) -> None:
    """Print the cluster's metrics for Prometheus once, or serve them with --listen."""
    if sum((listen is not None, show_token, dashboard, alerts)) > 1:
        raise UsageError("pass only one of --listen, --show-token, --dashboard and --alerts")
    if dashboard:
        from dynamo_ray.monitor.dashboard import dashboard as build_dashboard

        render.show_json(build_dashboard())
    elif alerts:
        print(
            resources.files("dynamo_ray.monitor").joinpath("alerts.yml").read_text("utf-8"), end=""
        )
    elif show_token:
        print(await monitor_token(target))
    elif listen is not None:
        await _serve(target, *parse_listen(listen))
    else:
        await _print(target)


def parse_listen(address: str) -> tuple[str, int]:
    """Return the host and port of `--listen`. `:PORT` has the host "", for every address."""
    host, colon, port = address.strip().rpartition(":")
    if not (port.isascii() and port.isdigit() and int(port) < 65_536) or any(
        map(str.isspace, host)
    ):
        raise UsageError(f"invalid listen address {address!r}; expected HOST:PORT")
    return host.strip("[]") if colon else "127.0.0.1", int(port)


def opener(target: Target) -> Connector:
    """Return an async function that looks up the cluster's current address and connects to it."""
    from dynamo_ray.client.transport.session import Session
    from dynamo_ray.cluster.connecting import open_with_token

    async def opens() -> tuple[Session, str]:
        client, token = await open_with_token(connect_args(target), members_only=True)
        return client.session, token

    return opens


def token_from_env() -> str:
    token = os.environ.get(TOKEN_VARIABLE, "").strip()
    if token and not re.fullmatch(r"[A-Za-z0-9._~-]{16,}", token):
        raise UsageError(
            f"{TOKEN_VARIABLE} must have at least 16 characters, and may contain only letters, "
            "digits, '-', '.', '_' and '~'"
        )
    return token


async def _print(target: Target) -> None:
    from dynamo_ray.monitor.collecting import Collector
    from dynamo_ray.monitor.exposition import render_metrics

    async with connected(target, members_only=True) as connection:
        with closing(Collector(connection.client.session, connection.credentials)) as collector:
            print(escaped(render_metrics(await collector.poll(TIMEOUT_S))), end="")


async def monitor_token(target: Target) -> str:
    from dynamo_ray.cluster.connecting import open_with_token
    from dynamo_ray.monitor.access import token_for

    configured, arguments = token_from_env(), connect_args(target)
    if configured or arguments.token:
        return configured or token_for(arguments.token or "")
    client, token = await open_with_token(arguments, members_only=True)
    await client.close(0.2)
    return token_for(token)


async def _serve(target: Target, host: str, port: int) -> None:
    from dynamo_ray.monitor.site import serve_site

    with suppress(ClusterNotFoundError):
        connect_args(target)
    stopped = asyncio.Event()
    for signum in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signum, stopped.set)
    async with serve_site(opener(target), host, port, token_from_env()) as service:
        render.log(f"serving {service.address}metrics")
        if not service.access.is_open:
            render.log("clients need the token that `dynamo-ray metrics --show-token` prints")
        last_message = ""
        while not stopped.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(LOG_INTERVAL_S):
                    await stopped.wait()
            if service.poller.status_text != last_message:
                last_message = service.poller.status_text
                render.log(last_message)
