"""Serves GET and HEAD with aiohttp, and adds limits on connections, sizes and waiting times."""

import asyncio
import errno
import socket
import zlib
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Any

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError, LineTooLong

from dynamo_ray.errors import BadRequestError

HEAD_S, WRITE_S = 5.0, 10.0
IDLE_S = 120.0  # longer than most pauses between two scrapes
LINE_BYTES, HEAD_BYTES = 16_384, 65_536
MAX_CONNECTIONS = 64
MIN_GZIP_BYTES = 1_000  # not worth compressing
# Security headers: forbid external resources, inline scripts, and framing by other pages.
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "connect-src 'self'; img-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
    "Vary": "Accept-Encoding",
    "Server": "dynamo-ray",  # instead of the versions of Python and aiohttp
}


def reply(body: bytes, kind: str, status: int = HTTPStatus.OK, **headers: str) -> web.Response:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return web.Response(body=body, status=status, headers={"Content-Type": kind} | HEADERS | named)


def text_reply(status: int, text: str, **headers: str) -> web.Response:
    body = f"{text}\n".encode(errors="backslashreplace")
    return reply(body, "text/plain; charset=utf-8", status, **headers)


class Server(web.Server):
    """An HTTP server that passes each request to the non-blocking handler `site`."""

    def __init__(self, site: Callable[[web.BaseRequest], web.Response]) -> None:
        super().__init__(self._serve)
        self._site = site
        self._open: dict[web.RequestHandler, asyncio.Transport] = {}  # least recently used first

    async def open(self, host: str, port: int) -> int:
        """Start listening and return the bound port. Raises BadRequestError if binding fails.

        The `host` "" stands for every address of IPv4, and of IPv6 if the machine has that.
        """
        loop = asyncio.get_running_loop()
        try:
            if host:
                self._listening = await loop.create_server(self, host, port)
            else:
                self._listening = await loop.create_server(self, sock=_on_every_address(port))
        except OSError as error:
            raise BadRequestError(bind_error(host, port, error)) from error
        return int(self._listening.sockets[0].getsockname()[1])

    async def close(self) -> None:
        self._listening.close()
        self._listening.abort_clients()
        await self.shutdown(WRITE_S)

    def __call__(self) -> web.RequestHandler:
        sizes: dict[str, Any] = {"max_line_size": LINE_BYTES, "max_field_size": LINE_BYTES}
        unread_body: dict[str, Any] = {"lingering_time": 0, "auto_decompress": False}
        loop = asyncio.get_running_loop()
        return _Connection(self, loop=loop, keepalive_timeout=IDLE_S, **sizes, **unread_body)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        transport.set_write_buffer_limits(0)  # `write_eof` then waits until all is sent
        idle = (one for one, its in self._open.items() if not its.get_write_buffer_size())
        if len(self._open) >= MAX_CONNECTIONS and (oldest := next(idle, None)):
            self._open.pop(oldest).abort()
        self._open[handler] = transport

    def connection_lost(self, handler: web.RequestHandler, exc: Any = None) -> None:
        super().connection_lost(handler, exc)
        self._open.pop(handler, None)

    async def _serve(self, request: web.BaseRequest) -> web.Response:
        connection, response = request.protocol, self._answer(request)
        assert isinstance(connection, _Connection) and isinstance(response.body, bytes)
        connection.has_request()
        accepted = request.headers.get("accept-encoding", "")
        if len(response.body) > MIN_GZIP_BYTES and _accepts_gzip(accepted):
            # aiohttp's own compression takes `gzip;q=0` for a yes, and has no fast level.
            response.body = zlib.compress(response.body, 1, wbits=16 + zlib.MAX_WBITS)
            response.headers["Content-Encoding"] = "gzip"
        if request.body_exists or len(self._open) > MAX_CONNECTIONS:
            response.force_close()
        if transport := self._open.pop(connection, None):
            self._open[connection] = transport
            deadline = asyncio.get_running_loop().call_later(WRITE_S, transport.abort)
            with suppress(ConnectionError):
                await response.prepare(request)
                await response.write_eof()
            deadline.cancel()
        return response

    def _answer(self, request: web.BaseRequest) -> web.Response:
        if len(self._open) > MAX_CONNECTIONS:
            return text_reply(HTTPStatus.SERVICE_UNAVAILABLE, "too many connections; try again")
        if request.method not in ("GET", "HEAD"):
            text = f"{request.method} is not supported, because this server is read-only; use GET"
            return text_reply(HTTPStatus.METHOD_NOT_ALLOWED, text, Allow="GET, HEAD")
        return self._site(request)


class _Connection(web.RequestHandler):
    """Limits the time and the bytes until a request is complete, and logs no client's mistake."""

    _received = 0

    def data_received(self, data: bytes) -> None:
        if data and not self._received:
            self._deadline = asyncio.get_running_loop().call_later(HEAD_S, self.force_close)
        self._received += len(data)
        if self._received > HEAD_BYTES:
            self.force_close()
        super().data_received(data)

    def has_request(self) -> None:
        self._received = 0
        self._deadline.cancel()

    def handle_error(
        self, request: web.BaseRequest, status: int = 500, exc: Any = None, message: Any = None
    ) -> web.StreamResponse:
        if not isinstance(exc, HttpProcessingError):
            return super().handle_error(request, status, exc, message)
        if isinstance(exc, LineTooLong):
            status = HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE
        response = text_reply(status, f"the request is refused: {message}", Connection="close")
        response.force_close()
        return response


def _on_every_address(port: int) -> socket.socket:
    # asyncio would open a socket for each family, and for port 0 give them different ports.
    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    return socket.create_server(("", port), family=family, dualstack_ipv6=has_ipv6)


def _accepts_gzip(accepted: str) -> bool:
    for one in accepted.lower().split(","):
        coding, _, weight = one.replace(" ", "").partition(";q=")
        if coding in ("gzip", "*"):
            with suppress(ValueError):
                return float(weight or 1) > 0
    return False


def bind_error(host: str, port: int, error: OSError) -> str:
    if error.errno == errno.EADDRINUSE:
        where = host or "this machine"
        return f"port {port} of {where} is in use by another program; choose another one"
    if error.errno == errno.EACCES:
        return f"only root may listen on port {port}; choose a port above 1023"
    if error.errno == errno.EADDRNOTAVAIL:
        return f"{host} is not an address of this machine; use :{port} for all its addresses"
    return f"cannot listen at {host}:{port}: {error.strerror or error}"
