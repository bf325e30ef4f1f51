"""The monitoring web site: the live page, Prometheus metrics and JSON status of one cluster.

It never exposes keys or values.
"""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from http import HTTPStatus
from pathlib import Path

from aiohttp.web import BaseRequest, Response

from dynamo_ray.monitor.access import Access, is_loopback, token_for
from dynamo_ray.monitor.exposition import CONTENT_TYPE, render_metrics
from dynamo_ray.monitor.http_server import Server, reply, text_reply
from dynamo_ray.monitor.polling import Connector, Poller
from dynamo_ray.monitor.samples import Sample
from dynamo_ray.monitor.summary import summary_json
from dynamo_ray.process.leftovers import is_leftover

STALE_S = 10.0
PAGE = Path(__file__).with_name("page")
CONTENT_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
PATH_HELP = {
    "/": "live view of the cluster, for a browser",
    "/metrics": "all metrics of the cluster, for Prometheus",
    "/status.json": "the output of `dynamo-ray status --json`",
    "/story.json": "the data behind the live view",
    "/healthz": "liveness check of this server; needs no token",
}


class Site:
    """Serves the monitoring pages from polled data, so viewers add no load to the cluster."""

    def __init__(self, poller: Poller, access: Access) -> None:
        self._poller = poller
        self._access = access
        self._metrics_cache: tuple[Sample, bytes] | None = None
        self._pages: dict[str, Callable[[BaseRequest], Response]] = {
            "/": self._front,
            "/metrics": self._metrics,
            "/status.json": self._status,
            "/story.json": self._summary,
        }
        self._files = _files()

    def __call__(self, request: BaseRequest) -> Response:
        if request.path == "/healthz":
            return text_reply(HTTPStatus.OK, "ok")
        refusal = self._access.refusal(request)
        if refusal is not None:
            return refusal
        if request.path in self._files:
            return reply(*self._files[request.path])
        page = self._pages.get(request.path)
        return (
            page(request) if page else text_reply(HTTPStatus.NOT_FOUND, "not here; " + _contents())
        )

    def _front(self, request: BaseRequest) -> Response:
        page = self._files.get("/page/index.html")
        return reply(*page) if page else text_reply(HTTPStatus.OK, _contents())

    def _metrics(self, request: BaseRequest) -> Response:
        sample = self._sample()
        if sample is None:
            return self._unavailable()
        if self._metrics_cache is None or self._metrics_cache[0] is not sample:
            self._metrics_cache = sample, render_metrics(sample).encode()
        return reply(self._metrics_cache[1], CONTENT_TYPE)

    def _status(self, request: BaseRequest) -> Response:
        sample = self._sample()
        if sample is None:
            return self._unavailable()
        status = {**sample.status.to_dict(), "partitions_by_copies_up": sample.copies_up}
        return reply(json.dumps(status).encode(), "application/json")

    def _summary(self, request: BaseRequest) -> Response:
        try:
            since = float(request.query.get("since") or 0)
        except ValueError:
            return text_reply(HTTPStatus.BAD_REQUEST, "`since` must be a Unix time in seconds")
        poller = self._poller
        found = summary_json(poller.history, since, request.query.get("ring", ""), poller.notes)
        is_old = poller.history.latest is not None and self._sample() is None
        found |= {"problem": poller.problem or "its last poll is old" * is_old}
        found |= {"is_blind": poller.is_blind or is_old, "ended": poller.ended}
        return reply(json.dumps(found).encode(), "application/json")

    def _sample(self) -> Sample | None:
        latest = self._poller.history.latest
        return latest if latest and time.time() - latest.at < STALE_S else None

    def _unavailable(self) -> Response:
        return text_reply(HTTPStatus.SERVICE_UNAVAILABLE, self._poller.status_text)


def _files() -> dict[str, tuple[bytes, str]]:
    """Load the live page's static files and their types, by URL path. No others are ever served."""
    return {
        f"/page/{file.name}": (file.read_bytes(), CONTENT_TYPES[file.suffix])
        for file in (PAGE.iterdir() if PAGE.is_dir() else ())
        if file.suffix in CONTENT_TYPES and not is_leftover(file.name)
    }


def _contents() -> str:
    lines = [f"{path:<14}{about}" for path, about in PATH_HELP.items()]
    return "\n".join(["available paths:", *lines])


@dataclass(frozen=True, slots=True)
class Service:
    poller: Poller
    host: str
    port: int
    access: Access

    @property
    def address(self) -> str:
        host = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(self.host, self.host)
        return f"http://{f'[{host}]' if ':' in host else host}:{self.port}/"

    @property
    def link(self) -> str:
        return self.address + ("" if self.access.is_open else f"?token={self.access.token}")


@asynccontextmanager
async def serve_site(
    connect: Connector, host: str, port: int, token: str = ""
) -> AsyncIterator[Service]:
    """Poll a cluster and serve its monitoring pages over HTTP while the context is open.

    Viewers authenticate with `token`, which by default is derived from the cluster's client token.
    Raises BadRequestError if the address cannot be bound.
    """
    access = Access(is_loopback(host), token)

    def on_open(cluster_token: str) -> None:
        access.token = token or token_for(cluster_token)

    poller = Poller(connect, on_open)
    server = Server(Site(poller, access))
    found = await server.open(host, port)
    running = asyncio.get_running_loop().create_task(poller.run())
    try:
        yield Service(poller, host, found, access)
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        await server.close()
